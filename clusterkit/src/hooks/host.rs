//! The parts of the node that its hooks use, and the limits and counters of hooks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clusterkit_base::clock::Clock;
use clusterkit_core::hooks::DispatchCounts;
use tokio::runtime::Handle;

use super::copying::Copies;
use crate::rt::guards::Guards;
use crate::rt::supervisor::Supervisor;
use crate::telemetry::metrics::Measured;
use crate::telemetry::notices::Notices;

/// The limits of running hooks.
#[derive(Clone, Debug)]
pub(crate) struct HookSettings {
    /// How many hooks run at once. Default 50.
    pub(crate) at_once: usize,
    /// The maximum number of events that are queued for their hooks. Further events stay in the
    /// replicated state. Default 1,024.
    pub(crate) queue: usize,
    /// How long running hooks may continue after the shutdown has begun. Default 5 s.
    pub(crate) grace: Duration,
}

impl Default for HookSettings {
    fn default() -> Self {
        Self {
            at_once: 50,
            queue: 1_024,
            grace: Duration::from_secs(5),
        }
    }
}

/// Counters of the hooks on one node since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HookStats {
    /// Events that wait for their hook, or whose hook is running.
    pub queued: u64,
    /// Hooks that are running.
    pub running: u64,
    /// Calls that returned `Ok`.
    pub succeeded: u64,
    /// Calls that returned an error or timed out.
    pub failed: u64,
    /// Calls that panicked.
    pub panicked: u64,
    /// Stages that ended before their hook did.
    pub superseded: u64,
    /// Events in the ranges that `Subscriber::on_events_missed` reports. No hook was called for the
    /// events in these ranges that concern nodes or the cluster.
    pub missed: u64,
    /// Partitions whose hooks were called with the current state, because their events were
    /// dropped.
    pub recalled: u64,
}

/// The counters behind [`HookStats`].
#[derive(Debug, Default)]
pub(crate) struct HookCounters {
    pub(super) queued: AtomicU64,
    pub(super) running: AtomicU64,
    pub(super) succeeded: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) panicked: AtomicU64,
    pub(super) superseded: AtomicU64,
    pub(super) missed: AtomicU64,
    pub(super) recalled: AtomicU64,
}

impl HookCounters {
    pub(crate) fn figures(&self) -> HookStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        HookStats {
            queued: read(&self.queued),
            running: read(&self.running),
            succeeded: read(&self.succeeded),
            failed: read(&self.failed),
            panicked: read(&self.panicked),
            superseded: read(&self.superseded),
            missed: read(&self.missed),
            recalled: read(&self.recalled),
        }
    }

    /// Copies the counts that `HookOrder` keeps into these counters.
    pub(super) fn publish(&self, figures: DispatchCounts) {
        let write = |counter: &AtomicU64, value| counter.store(value, Ordering::Relaxed);
        write(&self.queued, figures.queued);
        write(&self.running, figures.running);
        write(&self.superseded, figures.superseded);
        write(&self.missed, figures.missed);
        write(&self.recalled, figures.recalled);
    }
}

/// The parts of the node that its hooks use.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    /// The runtime on which hooks run.
    pub(crate) program: Handle,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) counters: Arc<HookCounters>,
    /// The progress reports of copies.
    pub(crate) copies: Arc<Copies>,
    /// The work that has to end before another node takes over.
    pub(crate) guards: Arc<Guards>,
    pub(crate) measured: Arc<Measured>,
    pub(crate) notices: Arc<Notices>,
    pub(crate) supervisor: Arc<Supervisor>,
}
