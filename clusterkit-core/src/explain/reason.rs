//! [`Reason`]: one cause of a placement, together with its values.
//!
//! Applications match on the variant. The text is for operators and includes the same values.
//! `pair.rs` and `answer.rs` determine which reasons apply.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::cause::Cause;
use crate::id::{NodeId, PartitionId};
use crate::pause::Work;
use crate::placement::ShareBound;
use crate::text::escaped;

/// One cause of a placement. In JSON, the field `reason` names the variant, and the variant's
/// values are sibling fields.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reason", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the text of each variant explains its fields")]
pub enum Reason {
    /// The node takes no data at all.
    TakesNothing { node: NodeId, cause: Cause },
    /// The node is down. Its replicas are not replaced until the repair delay expires.
    AwaitsReturn { node: NodeId },
    /// The node is down and expected back, or nearly full: it keeps its replicas, and new replicas
    /// go to other nodes.
    NothingNew { node: NodeId },
    /// The number of replicas that the node should hold by its weight, and the number that it
    /// holds.
    Share {
        node: NodeId,
        weight: u32,
        weights: u64,
        replicas: u64,
        before: u32,
        after: u32,
        floor: u32,
        ceil: u32,
    },
    /// The shares are not whole numbers: this node holds one replica more than its floor.
    CeilUnit {
        node: NodeId,
        ceil: u32,
        holders: u32,
        kept: bool,
    },
    /// The shares are not whole numbers: this node holds its floor.
    FloorUnit {
        node: NodeId,
        floor: u32,
        holders: u32,
    },
    /// Something other than its weight determines the node's share.
    BoundShare {
        node: NodeId,
        by_weight: u32,
        floor: u32,
        ceil: u32,
        bound: ShareBound,
        zone: alloc::string::String,
        zone_nodes: u32,
        zone_least: u32,
        zone_most: u32,
    },
    /// Loads may differ from the shares by this many permille.
    Tolerance { permille: u32 },
    /// Pinned partitions stay on the node, regardless of balance.
    Pinned { node: NodeId, partitions: u32 },
    /// The number of partitions that the node is primary of, and the number that it should be
    /// primary of.
    Primaries {
        node: NodeId,
        before: u32,
        after: u32,
        floor: u32,
        ceil: u32,
    },
    /// The node may not be primary of any partition at the moment.
    MayNotBePrimary { node: NodeId },
    /// The node went down several times recently, so its share of primaries is halved this many
    /// times.
    FewerPrimaries { node: NodeId, halvings: u8 },
    /// Fewer nodes take data than the replication factor requires.
    UnderReplicated { wanted: u32, nodes: u32 },
    /// The cluster has fewer zones than replicas of a partition, so zones hold several replicas.
    ZoneCap { zones: u32, per_zone: u32 },
    /// The solver gave up: the placement is valid and balanced, but the plan may copy more than
    /// needed.
    Fallback,
    /// The node already had the replica, and keeping it costs nothing.
    KeptForFree {
        partition: PartitionId,
        node: NodeId,
        load: u32,
        floor: u32,
        ceil: u32,
    },
    /// The partition is pinned.
    PinnedRow { partition: PartitionId },
    /// The partition was placed for the first time.
    FirstPlacement { partition: PartitionId },
    /// The partition had too few replicas.
    MissingCopy {
        partition: PartitionId,
        had: u32,
        wanted: u32,
    },
    /// The partition had too many replicas.
    SurplusCopy {
        partition: PartitionId,
        had: u32,
        wanted: u32,
    },
    /// A member that held a replica no longer takes data.
    MemberMustGo {
        partition: PartitionId,
        gone: NodeId,
        cause: Cause,
    },
    /// The node held fewer replicas than its share, so it had to receive some.
    BelowShare {
        node: NodeId,
        before: u32,
        floor: u32,
        ceil: u32,
    },
    /// The node was within its share and had room for more replicas.
    RoomLeft {
        node: NodeId,
        before: u32,
        ceil: u32,
    },
    /// The node held more replicas than its share, so it had to drop some.
    AboveShare {
        node: NodeId,
        before: u32,
        floor: u32,
        ceil: u32,
    },
    /// The zone held more replicas of the partition than it may.
    ZoneCrowded {
        partition: PartitionId,
        zone: alloc::string::String,
        had: u32,
        most: u32,
    },
    /// The zone held fewer replicas of the partition than it must.
    ZoneMissing {
        partition: PartitionId,
        zone: alloc::string::String,
        had: u32,
        least: u32,
    },
    /// The move is part of a chain of moves that makes room on other nodes.
    Chain {
        partition: PartitionId,
        node: NodeId,
        moves: u32,
    },
    /// The partition is already fully replicated, so it needs no replica on this node.
    RowComplete { partition: PartitionId, copies: u32 },
    /// The node holds as many replicas as its share allows.
    NodeFull { node: NodeId, load: u32, ceil: u32 },
    /// The zone holds as many replicas of the partition as it may.
    ZoneFull {
        partition: PartitionId,
        zone: alloc::string::String,
        holds: u32,
        most: u32,
    },
    /// The certificate proves that a replica on this node would take more moves.
    WouldCost {
        partition: PartitionId,
        node: NodeId,
        extra: u32,
        minimum: u32,
    },
    /// A replica on this node might cost the same; a deterministic tie-break chose another node.
    Tie {
        partition: PartitionId,
        node: NodeId,
    },
    /// The primary stays.
    PrimaryKept {
        partition: PartitionId,
        node: NodeId,
    },
    /// The previous primary is not in the new replica set, or may no longer be primary.
    OrphanedPrimary {
        partition: PartitionId,
        old: Option<NodeId>,
        new: NodeId,
        in_sync: bool,
    },
    /// The primary changes to balance the number of primaries per node.
    PrimaryBalance {
        partition: PartitionId,
        old: NodeId,
        #[serde(rename = "old_led")]
        old_primaries: u32,
        old_ceil: u32,
        new: NodeId,
        #[serde(rename = "new_led")]
        new_primaries: u32,
        new_floor: u32,
    },
    /// No replica of the partition may be primary.
    WithoutPrimary { partition: PartitionId },
    /// The partition is moving: its current replicas serve it until the transfer is complete.
    InFlight { partition: PartitionId },
    /// The partition does not move, because an operator has paused this kind of work.
    Paused { partition: PartitionId, work: Work },
    /// An operator has paused this kind of work, so this many partitions do not move.
    WorkPaused { work: Work, partitions: u32 },
    /// The active plan moves the partition, but the move has not started yet.
    Waiting {
        partition: PartitionId,
        in_flight: u32,
        in_flight_limit: u32,
        per_node_limit: u32,
    },
}

impl fmt::Display for Reason {
    #[allow(
        clippy::too_many_lines,
        reason = "one sentence per reason, next to each other, so that they use the same words"
    )]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TakesNothing { node, cause } => {
                write!(f, "{node} takes no data: {cause}.")
            }
            Self::AwaitsReturn { node } => write!(
                f,
                "{node} is down. Its replicas are not replaced until the repair delay expires: a \
                 restart moves no data."
            ),
            Self::NothingNew { node } => write!(
                f,
                "{node} is down and expected back, or nearly full: it keeps its replicas, and new \
                 replicas go to other nodes."
            ),
            Self::Share {
                node,
                weight,
                weights,
                replicas,
                before,
                after,
                floor,
                ceil,
            } => {
                write!(f, "{node} holds {after} of {replicas} replicas")?;
                if before != after {
                    write!(f, " ({before} before)")?;
                }
                write!(f, "; with weight {weight} of {weights} its share is ")?;
                range(f, *floor, *ceil)?;
                f.write_str(".")
            }
            Self::CeilUnit {
                node,
                ceil,
                holders,
                kept,
            } => {
                write!(
                    f,
                    "The shares are not whole numbers, so {holders} nodes hold one replica more \
                     than their floor; {node} is one of them with {ceil}"
                )?;
                f.write_str(if *kept {
                    ", because it held that many before and keeping a replica costs nothing."
                } else {
                    "."
                })
            }
            Self::FloorUnit {
                node,
                floor,
                holders,
            } => write!(
                f,
                "The shares are not whole numbers; {node} holds its floor of {floor}, and \
                 {holders} other nodes hold one more than theirs."
            ),
            Self::BoundShare {
                node,
                by_weight,
                floor,
                ceil,
                bound,
                zone,
                zone_nodes,
                zone_least,
                zone_most,
            } => {
                write!(
                    f,
                    "By weight alone {node} would hold {by_weight} replicas, but "
                )?;
                match bound {
                    ShareBound::OnePerPartition => {
                        f.write_str("a node holds a partition at most once")?;
                    }
                    ShareBound::AsHeld => {
                        f.write_str("it is down, and receives nothing until it returns")?;
                    }
                    ShareBound::ZoneLeast => write!(
                        f,
                        "zone `{}` must hold at least {zone_least} replicas of every partition \
                         and has {zone_nodes} nodes to hold them",
                        escaped(zone)
                    )?,
                    ShareBound::ZoneMost => write!(
                        f,
                        "zone `{}` may hold at most {zone_most} replicas of a partition, shared \
                         by its {zone_nodes} nodes",
                        escaped(zone)
                    )?,
                    ShareBound::RestOfOthers => {
                        f.write_str("other nodes cannot take their share, so it takes the rest")?;
                    }
                    ShareBound::LeftByOthers => {
                        f.write_str("other nodes must take more than their share")?;
                    }
                    ShareBound::Weight => f.write_str("that is not a whole number")?,
                }
                f.write_str(", so its share is ")?;
                range(f, *floor, *ceil)?;
                f.write_str(".")
            }
            Self::Tolerance { permille } => write!(
                f,
                "Loads may differ from the shares by up to {permille} permille, so that fewer \
                 replicas move."
            ),
            Self::Pinned { node, partitions } => write!(
                f,
                "{partitions} pinned partitions stay on {node}, regardless of balance."
            ),
            Self::Primaries {
                node,
                before,
                after,
                floor,
                ceil,
            } => {
                write!(f, "{node} is primary of {after} partitions")?;
                if before != after {
                    write!(f, " ({before} before)")?;
                }
                f.write_str("; its share is ")?;
                range(f, *floor, *ceil)?;
                f.write_str(".")
            }
            Self::FewerPrimaries { node, halvings } => write!(
                f,
                "{node} went down several times recently, so its share of primaries is halved \
                 {halvings} times. The share recovers while the node stays up."
            ),
            Self::MayNotBePrimary { node } => write!(
                f,
                "{node} may not be primary now: it is down, unhealthy, about to stop or outside \
                 the best of primary_zones."
            ),
            Self::UnderReplicated { wanted, nodes } => write!(
                f,
                "The replication factor is {wanted}, but only {nodes} nodes take data, so every \
                 partition has {nodes} replicas."
            ),
            Self::ZoneCap { zones, per_zone } => write!(
                f,
                "There are {zones} zones, fewer than the replication factor, so one zone holds up \
                 to {per_zone} replicas of a partition."
            ),
            Self::Fallback => f.write_str(
                "The placement is the systematic layout, which is valid and balanced but may copy \
                 more than needed: the solver gave up or its result failed verification.",
            ),
            Self::KeptForFree {
                partition,
                node,
                load,
                floor,
                ceil,
            } => {
                write!(
                    f,
                    "{node} held partition {partition} already, and keeping a replica costs \
                     nothing; holding {load} is within its share of "
                )?;
                range(f, *floor, *ceil)?;
                f.write_str(".")
            }
            Self::PinnedRow { partition } => write!(
                f,
                "Partition {partition} is pinned: its members and its primary stay."
            ),
            Self::FirstPlacement { partition } => write!(
                f,
                "Partition {partition} had no members and was placed for the first time."
            ),
            Self::MissingCopy {
                partition,
                had,
                wanted,
            } => write!(
                f,
                "Partition {partition} had {had} replicas on nodes that take data, and should \
                 have {wanted}."
            ),
            Self::SurplusCopy {
                partition,
                had,
                wanted,
            } => write!(
                f,
                "Partition {partition} had {had} replicas, and should have {wanted}."
            ),
            Self::MemberMustGo {
                partition,
                gone,
                cause,
            } => write!(
                f,
                "{gone} held a replica of partition {partition} and must drop it: {cause}."
            ),
            Self::BelowShare {
                node,
                before,
                floor,
                ceil,
            } => {
                write!(f, "{node} held {before} replicas, and its share is ")?;
                range(f, *floor, *ceil)?;
                f.write_str(", so it had to receive some.")
            }
            Self::RoomLeft { node, before, ceil } => write!(
                f,
                "{node} held {before} replicas, and its share allows {ceil}, so it had room."
            ),
            Self::AboveShare {
                node,
                before,
                floor,
                ceil,
            } => {
                write!(f, "{node} held {before} replicas, and its share is ")?;
                range(f, *floor, *ceil)?;
                f.write_str(", so it had to drop some.")
            }
            Self::ZoneCrowded {
                partition,
                zone,
                had,
                most,
            } => write!(
                f,
                "Zone `{}` held {had} replicas of partition {partition} and may hold {most}.",
                escaped(zone)
            ),
            Self::ZoneMissing {
                partition,
                zone,
                had,
                least,
            } => write!(
                f,
                "Zone `{}` held {had} replicas of partition {partition} and must hold {least}.",
                escaped(zone)
            ),
            Self::Chain {
                partition,
                node,
                moves,
            } => write!(
                f,
                "The change of partition {partition} on {node} makes room for other moves: within \
                 the shares and zones, no placement needs fewer than {moves} moves in total."
            ),
            Self::RowComplete { partition, copies } => write!(
                f,
                "Partition {partition} already has all its {copies} replicas, so it needs none on \
                 another node."
            ),
            Self::NodeFull { node, load, ceil } => write!(
                f,
                "{node} holds {load} replicas, and its share is at most {ceil}."
            ),
            Self::ZoneFull {
                partition,
                zone,
                holds,
                most,
            } => write!(
                f,
                "Zone `{}` holds {holds} replicas of partition {partition} and may hold {most}.",
                escaped(zone)
            ),
            Self::WouldCost {
                partition,
                node,
                extra,
                minimum,
            } => write!(
                f,
                "With partition {partition} on {node}, any balanced placement would copy at least \
                 {extra} more than the {minimum} replicas of this plan; the certificate proves it."
            ),
            Self::Tie { partition, node } => write!(
                f,
                "Partition {partition} on {node} might cost the same: the certificate does not \
                 rule it out. A deterministic tie-break chooses between equal placements."
            ),
            Self::PrimaryKept { partition, node } => write!(
                f,
                "Partition {partition} keeps its primary {node}, which costs nothing."
            ),
            Self::OrphanedPrimary {
                partition,
                old,
                new,
                in_sync,
            } => {
                match old {
                    Some(old) => {
                        write!(f, "{old} can no longer be primary of partition {partition}")?
                    }
                    None => write!(f, "Partition {partition} had no primary")?,
                }
                write!(f, ", so {new} becomes primary")?;
                f.write_str(if *in_sync {
                    "; it already held a replica."
                } else {
                    " once its replica is in sync."
                })
            }
            Self::PrimaryBalance {
                partition,
                old,
                old_primaries,
                old_ceil,
                new,
                new_primaries,
                new_floor,
            } => write!(
                f,
                "{new} replaces {old} as primary of partition {partition} to balance the \
                 primaries: {old} was primary of {old_primaries} partitions (its share is at most \
                 {old_ceil}), {new} of {new_primaries} (its share is at least {new_floor})."
            ),
            Self::WithoutPrimary { partition } => write!(
                f,
                "No member of partition {partition} may be its primary at the moment."
            ),
            Self::InFlight { partition } => write!(
                f,
                "Partition {partition} is moving now: its current replicas serve until the \
                 transfer is complete."
            ),
            Self::Paused { partition, work } => write!(
                f,
                "Partition {partition} does not move: an operator has paused {work}."
            ),
            Self::WorkPaused { work, partitions } => write!(
                f,
                "An operator has paused {work}: {partitions} partitions do not move."
            ),
            Self::Waiting {
                partition,
                in_flight,
                in_flight_limit,
                per_node_limit,
            } => write!(
                f,
                "The active plan will move partition {partition} later: {in_flight} moves are in \
                 progress (at most {in_flight_limit}, and at most {per_node_limit} per node)."
            ),
        }
    }
}

fn range(f: &mut fmt::Formatter<'_>, floor: u32, ceil: u32) -> fmt::Result {
    if floor == ceil {
        write!(f, "{floor}")
    } else {
        write!(f, "{floor} to {ceil}")
    }
}
