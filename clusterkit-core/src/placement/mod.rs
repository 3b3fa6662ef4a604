//! Placement: computes which nodes hold each partition and which one is its primary.
//!
//! A *row* is the replica set of one partition, the primary first. A *move* copies one replica to a
//! node.
//!
//! [`MinimalMove`] finds, for any current rows, a placement that is valid, exactly balanced within
//! the zones and weights, and reached with the fewest moves possible. Its [`Certificate`] proves
//! this and is checked by [`verify`](verify()). The modules, in the order of the work: `problem`
//! cleans the input, `targets` computes fair shares, `flow` places replicas, `primary` chooses
//! primaries, `certificate` collects the prices.
//!
//! [`Rendezvous`] and [`Ring`] are stateless and guarantee less; they exist because many engineers
//! know them.
//!
//! This module moves no data: its result is a target. The cluster state and the coordinator execute
//! a plan step by step.

mod answer;
mod budget;
mod certificate;
#[allow(
    clippy::cast_possible_truncation,
    reason = "`PlacementInput::validate` bounds nodes by u16 and partitions times row length by \
              u32"
)]
mod flow;
mod hashed;
mod input;
#[allow(
    clippy::cast_possible_truncation,
    reason = "`PlacementInput::validate` bounds nodes by u16 and partitions times row length by \
              u32"
)]
mod lists;
mod minimal;
mod mix;
mod order;
mod outcome;
#[allow(
    clippy::cast_possible_truncation,
    reason = "`PlacementInput::validate` bounds nodes by u16 and partitions times row length by \
              u32"
)]
mod primary;
mod problem;
mod rendezvous;
mod ring;
mod rows;
mod shares;
mod stage;
mod systematic;
mod targets;
mod verify;

pub use input::{
    Availability, PLACEMENT_FACTOR_MAX, PLACEMENT_INDICES_MAX, PLACEMENT_NODES_MAX, PlacementError,
    PlacementInput, PlacementNode, PlacementPolicy, RELUCTANCE_MAX, TOLERANCE_PERMILLE_MAX,
};
pub use minimal::MinimalMove;
pub use order::{PlanStep, StepKind, plan_steps};
pub use outcome::{
    Certificate, PRIMARY_CHANGE_COST, PRIMARY_VIOLATION_COST, Placement, PlacementFlags,
    PlacementStats, changes,
};
pub use rendezvous::Rendezvous;
pub use ring::Ring;
pub use rows::{NO_NODE, Rows};
pub use shares::{NodeShare, ShareBound, Shares, shares};
pub use verify::{Verified, VerifyError, verify};

/// Decides which nodes hold each partition, and which one is its primary.
///
/// Implementations are pure: equal inputs give equal placements on every machine, and the order of
/// [`PlacementInput::nodes`] does not matter. They run on the leader of the control plane only; the
/// leader proposes the result to Raft as explicit rows.
pub trait PlacementStrategy: Send + Sync + core::fmt::Debug {
    /// Returns the name for configuration, logs and documents.
    fn name(&self) -> &'static str;

    /// Computes a placement for `input`.
    ///
    /// # Errors
    /// [`PlacementError`] when the input is beyond a limit. A goal that cannot be met is not an
    /// error: it is reported in [`Placement::flags`].
    fn place(&self, input: &PlacementInput) -> Result<Placement, PlacementError>;

    /// Replaces exactly the primaries that are not live (`live[node]`, by position in
    /// [`PlacementInput::nodes`]) and keeps the members of all rows and all other primaries.
    ///
    /// A row without a live member that may be primary gets no primary. Positions beyond `live` are
    /// not live. The leader calls this while it marks nodes down, so it must be quick.
    ///
    /// # Errors
    /// [`PlacementError`] when the input is beyond a limit.
    fn failover(&self, input: &PlacementInput, live: &[bool]) -> Result<Placement, PlacementError> {
        input.validate()?;
        Ok(primary::failover(input, live))
    }
}
