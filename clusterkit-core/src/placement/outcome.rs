//! The result of a placement: rows, flags, certificate and statistics.
//!
//! [`verify`](super) checks the certificate without trusting the strategy.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::input::PlacementInput;
use super::rows::Rows;

/// Cost of a primary change in the units of [`Certificate::primary_prices`]. A new primary that
/// holds no data yet costs one unit more if another member holds the data.
pub const PRIMARY_CHANGE_COST: i64 = 1 << 20;
/// Cost of each primary above or below a node's share, in the same units: more than any number of
/// changes.
pub const PRIMARY_VIOLATION_COST: i64 = 1 << 42;

/// The result of a strategy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Placement {
    /// The target: one row per partition, primary first.
    pub rows: Rows,
    /// The rows to move to now, if `max_moves` does not allow all moves to the target; otherwise
    /// `None`. Moving there and planning again needs no more moves in total.
    pub stage: Option<Rows>,
    /// Goals that could not be met.
    pub flags: PlacementFlags,
    /// The number of replicas to copy to reach `rows`.
    pub moves: u32,
    /// The number of partitions whose primary in `rows` is not the current one.
    pub primary_changes: u32,
    /// The proof that no better placement exists; it can be checked without the solver. `None` from
    /// strategies that do not guarantee it, and from the systematic layout.
    pub certificate: Option<Certificate>,
    /// Statistics of the search.
    pub stats: PlacementStats,
}

impl Placement {
    /// Wraps `rows` and counts the changes against `input`.
    #[must_use]
    pub fn new(input: &PlacementInput, rows: Rows) -> Self {
        let (moves, primary_changes) = changes(input, &rows);
        Self {
            rows,
            moves,
            primary_changes,
            ..Self::default()
        }
    }
}

/// Counts the replicas to be copied and the primaries that change from `input.current` to `rows`.
///
/// A member that `input.current` already has needs no move, regardless of the node's availability.
#[must_use]
pub fn changes(input: &PlacementInput, rows: &Rows) -> (u32, u32) {
    let mut moves = 0;
    let mut changed = 0;
    for partition in 0..rows.len() {
        for node in rows.members(partition) {
            moves += u32::from(!input.current.contains(partition, node));
        }
        let primary = rows.primary(partition);
        changed += u32::from(primary.is_some() && primary != input.current.primary(partition));
    }
    (moves, changed)
}

/// Goals that a placement could not meet, and the limits that prevented it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlacementFlags {
    /// Fewer nodes are eligible than the replication factor: every partition has one replica on
    /// each of them.
    pub under_replicated: bool,
    /// No node is eligible: all rows are empty.
    pub unavailable: bool,
    /// The cluster has fewer zones than replicas of a partition, so zones hold several of them.
    pub zone_cap: bool,
    /// How many replicas of a partition one zone may hold in this placement.
    pub per_zone: u32,
    /// A node's load exceeds its share by weight because of zones, the replica cap, or nodes that
    /// are absent (by more than `overload_limit`, when that is set).
    pub overloaded: bool,
    /// The work budget ran out or a check failed: the rows are the systematic layout, which is
    /// valid and balanced but may copy more than needed.
    pub fallback: bool,
    /// The number of partitions that have members but no primary, because no member may be primary.
    pub without_primary: u32,
}

/// Proof of a placement: prices at which no valid placement can be cheaper.
///
/// Node vectors follow the order of [`PlacementInput::nodes`]. See [`verify`](super::verify()) for
/// the inequalities.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Certificate {
    /// The price of one replica per node, in moves: what the solver would pay to raise the load of
    /// the node by one.
    pub replica_prices: Vec<i32>,
    /// The price per node of being primary of one partition, in the units of
    /// [`PRIMARY_CHANGE_COST`].
    pub primary_prices: Vec<i64>,
    /// The number of replicas of one partition that a zone may hold, as applied.
    pub per_zone: u32,
    /// The water level of the fair shares: load per unit of weight as numerator and denominator.
    pub level: (u128, u128),
    /// Whether absent nodes count as present, so that new replicas may wait for their return. The
    /// certificate does not prove that the present nodes could not have taken these replicas.
    pub awaits: bool,
    /// The zones that are at one of their bounds, and whose shares therefore have their own water
    /// level. Each entry has a node of the zone and that level.
    pub zone_levels: Vec<(u16, (u128, u128))>,
}

/// Statistics of one search. All zero for strategies that do not search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlacementStats {
    /// A lower bound for the number of moves, derived only from the replica counts.
    pub moves_bound: u32,
    /// A lower bound for the number of primary changes, derived only from the primary counts. Valid
    /// if every node can be primary of its share.
    pub primary_bound: u32,
    /// Primaries above or below the shares because frozen rows or limits leave no choice.
    pub primary_violation: u32,
    /// Replicas placed by the direct passes.
    pub direct: u32,
    /// Rounds of the exact search.
    pub rounds: u32,
    /// Augmenting paths found in those rounds.
    pub paths: u32,
    /// The longest distance of a path, in moves.
    pub longest: u32,
    /// How often the search was repeated with other tie-breaks for fewer primary changes.
    pub attempts: u32,
    /// Rounds of the exact search for primaries.
    pub primary_rounds: u32,
    /// Steps taken, as counted against the work limit.
    pub work: u64,
}
