//! Input and output of running one seed at one level.

use std::time::Duration;

use crate::{FaultSchedule, SeedOutcome, Trace};

/// How to run one seed. By default everything is drawn from the seed.
#[derive(Clone, Debug, Default)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built with struct update syntax from the default"
)]
pub struct RunOptions {
    /// Number of nodes at the start, instead of the number drawn from the seed.
    pub nodes: Option<u32>,
    /// Number of virtual hours over which the faults are spread, instead of less than a minute.
    /// Only at the core level. Clocks, leases and heartbeats then have the settings of a wide-area
    /// cluster.
    pub hours: Option<u32>,
    /// Faults to inject, instead of those drawn from the seed.
    pub faults: Option<FaultSchedule>,
    /// Whether the trace keeps its lines.
    pub trace: bool,
}

/// The result of running one seed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SeedReport {
    /// The summary of the run.
    pub outcome: SeedOutcome,
    /// The faults that were injected.
    pub faults: FaultSchedule,
    /// The trace. It has lines if [`RunOptions::trace`] asked for them.
    pub trace: Trace,
}

impl SeedReport {
    /// Returns the report of a run.
    #[must_use]
    pub const fn new(outcome: SeedOutcome, faults: FaultSchedule, trace: Trace) -> Self {
        Self {
            outcome,
            faults,
            trace,
        }
    }
}

/// Returns `time` in nanoseconds, the unit of traces and clocks.
pub fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
