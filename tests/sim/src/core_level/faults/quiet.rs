//! [`Quiet`]: the final phase of a run, after the last fault.

use std::time::Duration;

/// Progress of the final phase of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quiet {
    /// End of the last fault.
    pub(crate) begins: Duration,
    /// The time within which the cluster must settle.
    pub(crate) limit: Duration,
    /// When the cluster had settled, and the length of the log at that time.
    pub(crate) settled: Option<(Duration, u64)>,
    pub(crate) over: bool,
}

impl Quiet {
    pub(crate) const fn new(begins: Duration, limit: Duration) -> Self {
        Self {
            begins,
            limit,
            settled: None,
            over: false,
        }
    }

    pub(crate) const fn is_over(&self) -> bool {
        self.over
    }

    pub(crate) fn has_begun(&self, now: Duration) -> bool {
        now >= self.begins
    }

    pub(crate) const fn begins(&self) -> Duration {
        self.begins
    }
}
