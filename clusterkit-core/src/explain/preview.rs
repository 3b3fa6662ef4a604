//! [`Preview`]: a dry run, which lists the changes that a plan would make.
//!
//! A preview is computed from a [`PlanRecord`] alone. To apply one, a node computes the plan again
//! on the current state and compares the [`PreviewId`].

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use super::loads::Loads;
use super::{ExplainError, PlanRecord};
use crate::config::ConfigError;
use crate::id::{Epoch, NodeId, PartitionId};
use crate::pause::Work;

/// The maximum number of nodes for which a preview lists [`Limit::MovesPerNode`].
pub const LIMITS_NAMED_MAX: usize = 16;

/// Changes that a plan would make.
#[doc(alias = "dry run")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Preview {
    /// The id under which exactly this plan can be applied.
    pub id: PreviewId,
    /// The epoch the plan was computed on.
    pub epoch: Epoch,
    /// The number of replicas that the plan copies.
    pub moves: u32,
    /// The fewest moves that any placement within the same bounds needs, proven by the
    /// certificate; `None` without a valid certificate.
    pub minimum: Option<u32>,
    /// Every replica that is added or dropped, by partition.
    pub transfers: Vec<Transfer>,
    /// Every primary that changes, by partition.
    pub primary_changes: Vec<PrimaryChange>,
    /// Replicas and primaries of every node before and after the plan, in order of joining.
    pub nodes: Vec<NodeLoad>,
    /// The limits that apply: without them the plan would be different, or done sooner.
    pub limits: Vec<Limit>,
}

/// One replica that is added, one that is dropped, or both.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Transfer {
    /// The partition.
    pub partition: PartitionId,
    /// The node that drops its replica; `None` if a replica is only added. An additional replica is
    /// copied from any in-sync replica.
    pub from: Option<NodeId>,
    /// The node that receives a replica; `None` if a replica is only dropped.
    pub to: Option<NodeId>,
}

/// A partition whose primary changes.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PrimaryChange {
    /// The partition.
    pub partition: PartitionId,
    /// The primary before the plan.
    pub from: Option<NodeId>,
    /// The primary after the plan.
    pub to: Option<NodeId>,
}

/// Replicas and primaries of a node before and after the plan. A move in progress counts as done.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeLoad {
    /// The node.
    pub node: NodeId,
    /// Its zone, empty when it has none.
    pub zone: String,
    /// Its weight.
    pub weight: u32,
    /// The replicas it holds before the plan, primaries included.
    pub replicas_before: u32,
    /// The replicas it holds after the plan, primaries included.
    pub replicas_after: u32,
    /// The fewest replicas it should hold; 0 for a node that takes no data.
    pub replicas_floor: u32,
    /// The most replicas it should hold; 0 for a node that takes no data.
    pub replicas_ceil: u32,
    /// The number of partitions it is primary of before the plan.
    pub primaries_before: u32,
    /// The number of partitions it is primary of after the plan.
    pub primaries_after: u32,
    /// The fewest partitions it should be primary of.
    pub primaries_floor: u32,
    /// The most partitions it should be primary of.
    pub primaries_ceil: u32,
}

/// A limit that applies to a plan. In JSON, the field `limit` names the variant, and the variant's
/// values are sibling fields.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "limit", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the text of each variant explains its fields")]
pub enum Limit {
    /// No node takes data.
    Unavailable,
    /// Fewer nodes take data than the replication factor requires.
    UnderReplicated { wanted: u32, nodes: u32 },
    /// The cluster has fewer zones than replicas of a partition.
    ZoneCap { zones: u32, per_zone: u32 },
    /// Some node is above its share by weight, because of zones or because a node holds a partition
    /// at most once.
    Overloaded,
    /// Some partitions have no member that may be primary.
    WithoutPrimary { partitions: u32 },
    /// Some nodes have more or fewer primaries than their share, because the replica placement
    /// leaves no choice.
    PrimaryBounds { partitions: u32 },
    /// More partitions change their members than may move at once.
    MovesInFlight { partitions: u32, at_most: u32 },
    /// A node has to receive more replicas than it may receive concurrently.
    MovesPerNode {
        node: NodeId,
        copies: u32,
        at_most: u32,
    },
    /// The solver gave up: the placement is valid and balanced, but the plan may copy more than
    /// needed.
    Fallback,
    /// An operator has paused this kind of work, so some partitions do not move.
    Paused { work: Work, partitions: u32 },
}

/// Id of a preview: the epoch it was computed on and a digest of the plan.
///
/// Every node that computes the same plan on the same epoch gets the same id, so a preview can be
/// applied through any node. The text form is `EPOCH-DIGEST`; the digest has 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[allow(
    clippy::exhaustive_structs,
    reason = "an id is exactly an epoch and a digest"
)]
pub struct PreviewId {
    /// The epoch the plan was computed on.
    pub epoch: Epoch,
    /// The digest of the plan's basis and rows.
    pub digest: u64,
}

impl PlanRecord {
    /// Returns the id under which exactly this plan can be applied.
    #[must_use]
    pub fn preview_id(&self) -> PreviewId {
        let mut text: Vec<u8> = Vec::new();
        text.extend(self.basis.to_be_bytes());
        for row in self.placement.rows.iter() {
            for &node in row {
                let member = self
                    .nodes
                    .get(usize::from(node))
                    .map(|recorded| recorded.member.0);
                text.extend(member.unwrap_or(u64::MAX).to_be_bytes());
            }
            text.extend(0_u64.to_be_bytes());
        }
        PreviewId {
            epoch: self.epoch,
            digest: xxhash_rust::xxh3::xxh3_64(&text),
        }
    }

    /// Returns the changes that the plan would make.
    ///
    /// # Errors
    /// [`ExplainError::Input`] when the record exceeds a limit of placement.
    pub fn preview(&self) -> Result<Preview, ExplainError> {
        let loads = Loads::new(self)?;
        let mut transfers = Vec::new();
        let mut primary_changes = Vec::new();
        for row in 0..self.placement.rows.len() {
            self.add_transfers(row, &mut transfers);
            let before = &self.input.current;
            let after = &self.placement.rows;
            let from = before.primary(row);
            let to = after.primary(row);
            if from != to {
                primary_changes.push(PrimaryChange {
                    partition: PartitionId::from_index(row),
                    from: from.and_then(|node| self.named(node)),
                    to: to.and_then(|node| self.named(node)),
                });
            }
        }
        let limits = self.limits(&loads, &transfers);
        Ok(Preview {
            id: self.preview_id(),
            epoch: self.epoch,
            moves: self.placement.moves,
            minimum: self.verify().ok().map(|verdict| verdict.moves),
            transfers,
            primary_changes,
            nodes: self.loads(&loads),
            limits,
        })
    }

    fn named(&self, node: u16) -> Option<NodeId> {
        let node = self.input.nodes.get(usize::from(node))?;
        Some(node.id.clone())
    }

    /// Pairs each added replica with a dropped one: first within a zone, then in order.
    fn add_transfers(&self, row: usize, transfers: &mut Vec<Transfer>) {
        let before = &self.input.current;
        let after = &self.placement.rows;
        let comes = after
            .members(row)
            .filter(|&node| !before.contains(row, node));
        let mut goes: Vec<u16> = before
            .members(row)
            .filter(|&node| !after.contains(row, node))
            .collect();
        let zone = |node: u16| {
            self.input
                .nodes
                .get(usize::from(node))
                .map(|member| &member.zone)
        };
        let partition = PartitionId::from_index(row);
        for to in comes {
            let near = goes.iter().position(|&from| zone(from) == zone(to));
            let from = match near {
                Some(at) => Some(goes.remove(at)),
                None if goes.is_empty() => None,
                None => Some(goes.remove(0)),
            };
            transfers.push(Transfer {
                partition,
                from: from.and_then(|node| self.named(node)),
                to: self.named(to),
            });
        }
        transfers.extend(goes.into_iter().map(|from| Transfer {
            partition,
            from: self.named(from),
            to: None,
        }));
    }

    fn loads(&self, loads: &Loads<'_>) -> Vec<NodeLoad> {
        let load = |(at, node): (usize, &crate::placement::PlacementNode)| {
            let share = loads.fair.nodes[at].unwrap_or_default();
            NodeLoad {
                node: node.id.clone(),
                zone: String::from(&*node.zone),
                weight: node.weight,
                replicas_before: loads.before[at],
                replicas_after: loads.after[at],
                replicas_floor: share.floor,
                replicas_ceil: share.ceil,
                primaries_before: loads.led_before[at],
                primaries_after: loads.led_after[at],
                primaries_floor: share.primaries_floor,
                primaries_ceil: share.primaries_ceil,
            }
        };
        self.input.nodes.iter().enumerate().map(load).collect()
    }

    fn limits(&self, loads: &Loads<'_>, transfers: &[Transfer]) -> Vec<Limit> {
        let flags = &self.placement.flags;
        let shares = &loads.shares;
        let mut limits = Vec::new();
        if shares.factor == 0 {
            limits.push(Limit::Unavailable);
        } else if shares.factor < self.input.replication_factor {
            limits.push(Limit::UnderReplicated {
                wanted: self.input.replication_factor,
                nodes: shares.factor,
            });
        }
        if shares.zones > 1 && shares.per_zone > 1 {
            limits.push(Limit::ZoneCap {
                zones: shares.zones,
                per_zone: shares.per_zone,
            });
        }
        if flags.overloaded {
            limits.push(Limit::Overloaded);
        }
        if flags.without_primary > 0 {
            let partitions = flags.without_primary;
            limits.push(Limit::WithoutPrimary { partitions });
        }
        if self.placement.stats.primary_violation > 0 {
            let partitions = self.placement.stats.primary_violation;
            limits.push(Limit::PrimaryBounds { partitions });
        }
        if flags.fallback {
            limits.push(Limit::Fallback);
        }
        let paused = self.paused_work();
        limits.extend(paused.map(|(work, partitions)| Limit::Paused { work, partitions }));
        // The first placement copies no data, so limits on copies do not apply.
        if self.input.current.total() > 0 {
            self.pace(transfers, &mut limits);
        }
        limits
    }

    /// Adds the limits on how many copies are made at once.
    fn pace(&self, transfers: &[Transfer], limits: &mut Vec<Limit>) {
        let mut copies: BTreeMap<&NodeId, u32> = BTreeMap::new();
        let mut moving = Vec::new();
        for transfer in transfers {
            if let Some(to) = &transfer.to {
                *copies.entry(to).or_default() += 1;
                moving.push(transfer.partition);
            }
        }
        moving.dedup();
        let partitions = u32::try_from(moving.len()).unwrap_or(u32::MAX);
        if partitions > self.moves_in_flight {
            let at_most = self.moves_in_flight;
            limits.push(Limit::MovesInFlight {
                partitions,
                at_most,
            });
        }
        let at_most = self.moves_per_node;
        let crowded = copies.into_iter().filter(|&(_, copies)| copies > at_most);
        limits.extend(
            crowded
                .take(LIMITS_NAMED_MAX)
                .map(|(node, copies)| Limit::MovesPerNode {
                    node: node.clone(),
                    copies,
                    at_most,
                }),
        );
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unavailable => f.write_str("No node takes data."),
            Self::UnderReplicated { wanted, nodes } => write!(
                f,
                "The replication factor is {wanted}, but only {nodes} nodes take data."
            ),
            Self::ZoneCap { zones, per_zone } => write!(
                f,
                "There are {zones} zones, so one zone holds up to {per_zone} replicas of a \
                 partition."
            ),
            Self::Overloaded => f.write_str(
                "Some node holds more than its share by weight, because of zones or because a \
                 node holds a partition at most once.",
            ),
            Self::WithoutPrimary { partitions } => {
                write!(
                    f,
                    "{partitions} partitions have no member that may be primary."
                )
            }
            Self::PrimaryBounds { partitions } => write!(
                f,
                "{partitions} primaries are above or below the shares of their nodes, because the \
                 replica placement leaves no choice."
            ),
            Self::MovesInFlight {
                partitions,
                at_most,
            } => write!(
                f,
                "{partitions} partitions are copied, at most {at_most} of them at once."
            ),
            Self::MovesPerNode {
                node,
                copies,
                at_most,
            } => write!(
                f,
                "{node} receives {copies} replicas, at most {at_most} at once."
            ),
            Self::Fallback => f.write_str(
                "The placement is the systematic layout, which may copy more than needed.",
            ),
            Self::Paused { work, partitions } => write!(
                f,
                "An operator has paused {work}: {partitions} partitions do not move."
            ),
        }
    }
}

impl fmt::Display for PreviewId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.epoch, self.digest)
    }
}

impl FromStr for PreviewId {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let refused = || ConfigError::new("preview", text, "an id of a preview, EPOCH-DIGEST");
        let (epoch, digest) = text.split_once('-').ok_or_else(refused)?;
        let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if digest.len() != 16 || !digits(digest) || !digits(epoch) {
            return Err(refused());
        }
        Ok(Self {
            epoch: Epoch(epoch.parse().map_err(|_| refused())?),
            digest: u64::from_str_radix(digest, 16).map_err(|_| refused())?,
        })
    }
}

impl Serialize for PreviewId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PreviewId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl fmt::Display for Preview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let minimum = match self.minimum {
            Some(minimum) => format!("minimum {minimum}"),
            None => String::from("minimum not proven"),
        };
        write!(
            f,
            "moves {}, {minimum}; {} primaries change",
            self.moves,
            self.primary_changes.len()
        )
    }
}
