//! The limits, call outcomes and statistics that [`HookOrder`](super::HookOrder) exchanges with its
//! driver.

use crate::id::Epoch;

/// The limits of the hooks of one node.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::exhaustive_structs, reason = "two limits")]
pub struct Limits {
    /// How many hooks run concurrently.
    pub at_once: usize,
    /// How many events wait for their hooks; further ones stay in the replicated state.
    pub queue: usize,
}

/// The outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver reports every end")]
pub enum End {
    /// The hook returned `Ok`.
    Done,
    /// The replica has caught up, and the primary of this epoch has admitted it.
    Admitted(Epoch),
    /// The hook has returned, and the application acknowledges later. The driver reports that as a
    /// second outcome of the same call.
    Later,
    /// The hook failed.
    Failed,
    /// The driver has dropped the call, as requested by
    /// [`HookOutput::Cancel`](super::HookOutput::Cancel).
    Cancelled,
}

/// Statistics of the hooks. Counters start with the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "the driver publishes every figure"
)]
pub struct DispatchCounts {
    /// The number of events that wait for their hook, or whose hook is running.
    pub queued: u64,
    /// The number of running hooks.
    pub running: u64,
    /// Stages that ended before their hook did.
    pub superseded: u64,
    /// Events in the ranges of [`EventsMissed`](super::EventsMissed).
    pub missed: u64,
    /// Partitions whose hooks were called with the current state, because their events were
    /// dropped.
    pub recalled: u64,
}
