//! The input of a placement: nodes, policy and current rows.
//!
//! A plain value; the coordinator builds it from the cluster state. The result is in
//! [`outcome`](super::outcome), the bounds are computed in [`targets`](super).

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::rows::Rows;
use crate::config::PARTITIONS_MAX;
use crate::id::NodeId;

/// The maximum number of nodes that a placement accepts.
pub const PLACEMENT_NODES_MAX: usize = 65_534;
/// The largest replication factor that a placement accepts.
pub const PLACEMENT_FACTOR_MAX: u32 = 64;
/// The maximum number of indices that a table of rows may hold (current rows and hint alike).
pub const PLACEMENT_INDICES_MAX: usize = 1 << 24;
/// How many times the share of primaries of a node may be halved.
pub const RELUCTANCE_MAX: u8 = 3;
/// The largest tolerance, at which balance is ignored entirely.
pub const TOLERANCE_PERMILLE_MAX: u32 = 1_000;

/// Eligibility of a node for replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Availability {
    /// The node takes its share.
    #[default]
    Eligible,
    /// The node is being drained. It receives nothing, but it serves as a source of transfers and
    /// stays primary of its partitions until their moves are complete.
    Draining,
    /// The node is down and expected back. It keeps its replicas, up to its share, and receives new
    /// ones only if no other placement is within the bounds.
    Absent,
    /// The node is gone, and its data is lost.
    Excluded,
}

/// A node as the placement sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlacementNode {
    /// The node's id. It breaks ties, so the order of the list never matters.
    pub id: NodeId,
    /// The weight relative to other nodes. 0 is the same as [`Availability::Draining`].
    pub weight: u32,
    /// The failure domain. Nodes with the same string are in one zone, even if the string is empty.
    pub zone: Arc<str>,
    /// Whether the node may be given replicas.
    pub availability: Availability,
    /// Whether the node may be primary. Default true.
    pub may_be_primary: bool,
    /// How many times the node's share of primaries is halved, for a node that should be primary of
    /// few partitions. Other nodes take over the rest by their weights. At most [`RELUCTANCE_MAX`];
    /// a larger value is treated as that maximum. Default 0. The share of replicas stays the same.
    pub reluctance: u8,
    /// Whether the node gets a new replica only if no other node can take it. The caller of the
    /// strategy applies this to the result.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_nearly_full: bool,
    /// The rank of the node's zone, if that rank is the only reason why the node may not be
    /// primary: see `coordinator/primary_zones.rs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fallback_rank: Option<usize>,
}

impl PlacementNode {
    /// Returns an eligible node of weight 1 without a zone.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            weight: 1,
            zone: Arc::from(""),
            availability: Availability::Eligible,
            may_be_primary: true,
            reluctance: 0,
            is_nearly_full: false,
            fallback_rank: None,
        }
    }

    /// Sets the weight.
    #[must_use]
    pub const fn with_weight(mut self, weight: u32) -> Self {
        self.weight = weight;
        self
    }

    /// Sets the zone.
    #[must_use]
    pub fn with_zone(mut self, zone: impl Into<Arc<str>>) -> Self {
        self.zone = zone.into();
        self
    }

    /// Sets the availability.
    #[must_use]
    pub const fn with_availability(mut self, availability: Availability) -> Self {
        self.availability = availability;
        self
    }

    /// Sets whether the node may be primary.
    #[must_use]
    pub const fn with_may_be_primary(mut self, may_be_primary: bool) -> Self {
        self.may_be_primary = may_be_primary;
        self
    }

    /// Sets how many times the share of primaries is halved.
    #[must_use]
    pub const fn with_reluctance(mut self, reluctance: u8) -> Self {
        self.reluctance = reluctance;
        self
    }

    /// Returns the weight for sharing out primaries, in eighths of a unit of [`Self::weight`].
    #[must_use]
    pub(super) fn lead_weight(&self) -> u64 {
        u64::from(self.weight) << RELUCTANCE_MAX.saturating_sub(self.reluctance)
    }

    /// Returns whether the node has a share of the replicas, present or absent.
    #[must_use]
    pub fn is_eligible(&self) -> bool {
        matches!(
            self.availability,
            Availability::Eligible | Availability::Absent
        ) && self.weight > 0
    }

    /// Returns whether the node has a share but is absent, so that it receives no new replicas.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        self.availability == Availability::Absent && self.weight > 0
    }
}

/// Settings of the operator. The default is the strictest balance and spread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlacementPolicy {
    /// Treats all nodes as one zone.
    pub ignore_zones: bool,
    /// How many replicas of a partition one zone may hold. Default: as few as the zones allow. A
    /// smaller value is raised to the default; a larger one trades spread for balance.
    pub max_per_zone: Option<u32>,
    /// How far the load of a node may exceed its share by weight because of the zones, in permille
    /// of that share (1,500 allows 50 % more). The cap per zone is raised until no node exceeds
    /// this limit, or raising the cap no longer helps. Default: no limit. Ignored when
    /// `max_per_zone` is set.
    pub overload_limit_permille: Option<u32>,
    /// How far loads may differ from the fair share, in permille of the share, 0 to 1,000. Movement
    /// is minimal within this wider band. Default 0; 50 suits weights that are measured.
    pub tolerance_permille: u32,
    /// How many replicas may be copied before the next plan. Default: no limit.
    pub max_moves: Option<u32>,
    /// Changes which of several equally good placements is chosen. Must be the same wherever the
    /// same result is expected. Default 0.
    pub salt: u64,
    /// How many steps the solver may take before it returns the systematic layout instead. Default:
    /// enough for every cluster within the limits of this module.
    pub work_limit: Option<u64>,
    /// Keeps every member that takes data, regardless of balance: only missing replicas are added.
    /// The caller of the strategy applies this to the result, and drops the certificate if the rows
    /// change.
    pub keep_members: bool,
}

/// The complete input of a strategy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlacementInput {
    /// The number of partitions, 1 to [`PARTITIONS_MAX`].
    pub partition_count: u32,
    /// The number of replicas of each partition, 1 to [`PLACEMENT_FACTOR_MAX`].
    pub replication_factor: u32,
    /// The nodes. Rows refer to them by position.
    pub nodes: Vec<PlacementNode>,
    /// The current rows, primary first. Rows may be missing, short or long, and may contain a node
    /// twice or a node that does not exist: invalid entries are ignored.
    pub current: Rows,
    /// The partitions whose row and primary must not change. If the list is empty, no partition is
    /// frozen.
    pub frozen: Vec<bool>,
    /// The last complete placement, as a hint: a node that returns gets its old partitions back if
    /// that costs nothing. An empty table means no hint. The hint never changes the number of
    /// moves.
    pub home: Rows,
    /// Settings of the operator.
    pub policy: PlacementPolicy,
    /// While the cluster balances by load, the primary that each partition should have. The caller
    /// of the strategy applies it to the result. If the list is empty, the strategy chooses the
    /// primaries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferred: Vec<u16>,
}

impl PlacementInput {
    /// Returns an input without current rows.
    #[must_use]
    pub fn new(partition_count: u32, replication_factor: u32, nodes: Vec<PlacementNode>) -> Self {
        Self {
            partition_count,
            replication_factor,
            nodes,
            ..Self::default()
        }
    }

    /// Sets the current rows.
    #[must_use]
    pub fn with_current(mut self, current: Rows) -> Self {
        self.current = current;
        self
    }

    /// Sets the partitions whose row and primary must not change.
    #[must_use]
    pub fn with_frozen(mut self, frozen: Vec<bool>) -> Self {
        self.frozen = frozen;
        self
    }

    /// Sets the hint.
    #[must_use]
    pub fn with_home(mut self, home: Rows) -> Self {
        self.home = home;
        self
    }

    /// Sets the settings of the operator.
    #[must_use]
    pub fn with_policy(mut self, policy: PlacementPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Returns whether the row and the primary of `partition` must not change.
    #[must_use]
    pub fn is_frozen(&self, partition: usize) -> bool {
        self.frozen.get(partition).copied().unwrap_or(false)
    }

    /// Returns the same input with absent nodes counted as present.
    #[must_use]
    pub(crate) fn awaiting(&self) -> Self {
        let mut input = self.clone();
        for node in &mut input.nodes {
            if node.availability == Availability::Absent {
                node.availability = Availability::Eligible;
            }
        }
        input
    }

    /// Returns the same input without outages and pauses, to see what each node should hold in the
    /// long run. `held` are the partitions that are frozen only because of a pause.
    #[must_use]
    pub fn undisturbed(&self, held: impl IntoIterator<Item = usize>) -> Self {
        let mut input = self.awaiting();
        for partition in held {
            if let Some(frozen) = input.frozen.get_mut(partition) {
                *frozen = false;
            }
        }
        input
    }

    /// Checks every limit a strategy relies on.
    ///
    /// # Errors
    /// [`PlacementError`] naming the value that is beyond its limit.
    pub fn validate(&self) -> Result<(), PlacementError> {
        within(
            "partition_count",
            self.partition_count as usize,
            1,
            PARTITIONS_MAX as usize,
        )?;
        within(
            "replication_factor",
            self.replication_factor as usize,
            1,
            PLACEMENT_FACTOR_MAX as usize,
        )?;
        within("nodes", self.nodes.len(), 0, PLACEMENT_NODES_MAX)?;
        let partitions = self.partition_count as usize;
        within("current", self.current.len(), 0, partitions)?;
        within("home", self.home.len(), 0, partitions)?;
        within("frozen", self.frozen.len(), 0, partitions)?;
        within(
            "indices in current",
            self.current.total(),
            0,
            PLACEMENT_INDICES_MAX,
        )?;
        within(
            "indices in home",
            self.home.total(),
            0,
            PLACEMENT_INDICES_MAX,
        )?;
        within(
            "tolerance_permille",
            self.policy.tolerance_permille as usize,
            0,
            TOLERANCE_PERMILLE_MAX as usize,
        )?;
        let mut ids = BTreeSet::new();
        for node in &self.nodes {
            if !ids.insert(&node.id) {
                return Err(PlacementError::DuplicateNode {
                    id: node.id.clone(),
                });
            }
        }
        Ok(())
    }
}

fn within(field: &str, value: usize, least: usize, most: usize) -> Result<(), PlacementError> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    Err(PlacementError::OutOfRange {
        field: field.to_string(),
        value,
        least,
        most,
    })
}

/// Reason why a placement input was rejected. Nothing has changed; a retry with the same input
/// fails again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlacementError {
    /// A number or a length is beyond its limit.
    #[error("{field} is {value}, allowed is {least} to {most}")]
    OutOfRange {
        /// The name of the value or list.
        field: String,
        /// Its value, or its length for a list.
        value: usize,
        /// The minimum allowed.
        least: usize,
        /// The maximum allowed.
        most: usize,
    },
    /// Two nodes have the same id, so rows could not tell them apart.
    #[error("node {id} is listed twice")]
    DuplicateNode {
        /// The id listed twice.
        id: NodeId,
    },
}
