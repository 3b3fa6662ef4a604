//! [`Metrics`]: what this crate adds to `GET /metrics` of its node. The manual's page "Monitoring"
//! lists it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit::cluster::Instant;
use clusterkit::id::NodeId;
use clusterkit::internal::DurationSeries;
use clusterkit::metrics::{Counters, DurationHistogram, Gauges, Metric};

use crate::error::Error;
use crate::machine::{DEFAULT, Machine};

/// The upper bounds of the buckets, in seconds.
pub(crate) const BOUNDS: &[f64] = &[
    0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// The upper bounds of the buckets for the lag of timers, in seconds.
const LAG_BOUNDS: &[f64] = &[0.01, 0.05, 0.25, 1.0, 5.0, 30.0, 300.0];

const REASONS: [&str; 6] = [
    "not_primary",
    "too_few_replicas",
    "busy",
    "too_large",
    "disk_full",
    "too_many_request_ids",
];

/// An fsync that takes this long is logged, because a primary waits no longer than this for a
/// replica.
const SLOW_FSYNC: Duration = Duration::from_millis(500);

/// The time between two warnings of the same kind.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Metrics {
    writes: DurationHistogram,
    /// The series of `writes` for the acknowledged writes.
    acknowledged: DurationSeries,
    refused: Counters,
    fsyncs: DurationHistogram,
    wal: Gauges,
    logs: Gauges,
    full: Gauges,
    damaged: Gauges,
    restoring: Gauges,
    lag: Gauges,
    applied: Counters,
    timers: Counters,
    timer_lag: DurationHistogram,
    repeats: Counters,
    ids: Gauges,
    ids_full: Gauges,
    feeds: Gauges,
    fsync_warning: Warning,
    ids_warning: Warning,
}

/// When a warning was last logged.
#[derive(Debug, Default)]
struct Warning(Mutex<Option<Instant>>);

impl Warning {
    /// Returns true at most once in [`WARN_INTERVAL`].
    fn take_turn(&self, now: Instant) -> bool {
        let mut logged_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = logged_at.is_none_or(|at| now.saturating_since(at) >= WARN_INTERVAL);
        if is_due {
            *logged_at = Some(now);
        }
        is_due
    }
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let help = "Time until a write was acknowledged, or ended with an unknown outcome";
        let writes = DurationHistogram::new("replica_write_duration", help, BOUNDS);
        let metrics = Self {
            acknowledged: writes.series(&[("result", "ok")]),
            writes: writes.with(&[("result", "unknown")]),
            refused: Counters::new("replica_writes_refused", "Writes that were not written"),
            fsyncs: DurationHistogram::new(
                "replica_wal_fsync_duration",
                "Time to write and fsync one record of the WAL",
                BOUNDS,
            )
            .with(&[]),
            wal: Gauges::new("replica_wal_bytes", "Size of the WAL"),
            logs: Gauges::new("replica_log_bytes", "Memory of the logs of the replicas"),
            full: Gauges::new("replica_disk_full", "1 while the disk takes only deletes"),
            damaged: Gauges::new(
                "replica_damaged_partitions",
                "Replicas on this node that are damaged",
            ),
            restoring: Gauges::new(
                "replica_restore_unfinished",
                "1 while a restore from a backup is unfinished",
            ),
            lag: Gauges::new(
                "replica_lag_entries",
                "Entries of the primaries on this node that a peer has not acknowledged",
            ),
            applied: Counters::new(
                "replica_operations_applied",
                "Operations that the replicas on this node have applied",
            ),
            timers: Counters::new(
                "replica_timers_fired",
                "Operations that timers have submitted",
            ),
            timer_lag: DurationHistogram::new(
                "replica_timer_lag",
                "Time by which a timer, or the first one of a batch, was overdue when it fired",
                LAG_BOUNDS,
            )
            .with(&[("state", DEFAULT)]),
            repeats: Counters::new(
                "replica_writes_repeated",
                "Writes whose request id was known",
            ),
            ids: Gauges::new("replica_request_ids_bytes", "Memory of the request ids"),
            ids_full: Gauges::new(
                "replica_request_ids_full",
                "1 while new request ids are refused",
            ),
            feeds: Gauges::new(
                "replica_feed_bytes",
                "Memory of the history of a change feed",
            ),
            fsync_warning: Warning::default(),
            ids_warning: Warning::default(),
        };
        for reason in REASONS {
            metrics.refused.add(&[("reason", reason)], 0);
        }
        metrics.repeats.add(&[], 0);
        metrics.set_wal(0);
        metrics.set_logs(0);
        metrics.set_full(false);
        metrics.set_damaged(0);
        metrics.set_restoring(false);
        metrics
    }

    pub(crate) fn all(&self) -> [Metric; 16] {
        [
            Metric::DurationHistogram(self.writes.clone()),
            Metric::Counters(self.refused.clone()),
            Metric::DurationHistogram(self.fsyncs.clone()),
            Metric::Gauges(self.wal.clone()),
            Metric::Gauges(self.logs.clone()),
            Metric::Gauges(self.full.clone()),
            Metric::Gauges(self.damaged.clone()),
            Metric::Gauges(self.restoring.clone()),
            Metric::Gauges(self.lag.clone()),
            Metric::Counters(self.applied.clone()),
            Metric::Counters(self.timers.clone()),
            Metric::DurationHistogram(self.timer_lag.clone()),
            Metric::Counters(self.repeats.clone()),
            Metric::Gauges(self.ids.clone()),
            Metric::Gauges(self.ids_full.clone()),
            Metric::Gauges(self.feeds.clone()),
        ]
    }

    /// Updates the metrics from the figures that `machine` counts itself.
    pub(crate) fn sample(&self, machine: &Machine) {
        let signed = |bytes: usize| bytes.try_into().unwrap_or(i64::MAX);
        self.ids.set(&[], signed(machine.ids.bytes()));
        let is_full = machine.ids.is_full() || machine.ids.has_too_many_sessions();
        self.ids_full.set(&[], is_full.into());
        for state in &machine.states {
            let labels = [("state", &*state.name)];
            self.applied
                .add(&labels, state.applied.swap(0, Ordering::Relaxed));
            self.timers.add(&labels, 0);
            let feed = state.history.as_ref().map_or(0, |history| history.bytes());
            self.feeds.set(&labels, signed(feed));
        }
    }

    pub(crate) fn record_timers(&self, state: &str, count: usize, lag: Duration) {
        self.timers.add(&[("state", state)], count as u64);
        self.timer_lag.record(&[("state", state)], lag);
    }

    pub(crate) fn warn_of_full_ids(&self, max_bytes: usize, now: Instant) {
        if self.ids_warning.take_turn(now) {
            tracing::warn!(
                max_bytes,
                "the request ids have reached their memory limit: new ids are refused until older \
                 ones expire"
            );
        }
    }

    pub(crate) fn record_repeat(&self) {
        self.repeats.add(&[], 1);
    }

    /// Records a write that ended after `took`, with or without an `error`.
    pub(crate) fn record_write(&self, error: Option<&Error>, took: Duration) {
        let reason = match error {
            None => return self.acknowledged.record(took),
            Some(Error::Unknown { .. }) => {
                return self.writes.record(&[("result", "unknown")], took);
            }
            Some(Error::NotPrimary { .. }) => "not_primary",
            Some(Error::TooFewCopies { .. }) => "too_few_replicas",
            Some(Error::Busy { .. } | Error::TooOld { .. }) => "busy",
            Some(Error::TooLarge { .. }) => "too_large",
            Some(Error::DiskFull { .. }) => "disk_full",
            Some(Error::TooManyRequestIds { .. }) => "too_many_request_ids",
            Some(_) => "other",
        };
        self.refused.add(&[("reason", reason)], 1);
    }

    /// Records a write to the WAL with its fsync, and warns if it was slow.
    pub(crate) fn record_fsync(&self, begun: Instant, now: Instant) {
        let took = now.saturating_since(begun);
        self.fsyncs.record(&[], took);
        if took >= SLOW_FSYNC && self.fsync_warning.take_turn(now) {
            tracing::warn!(?took, "slow WAL fsync: every write waits for the disk");
        }
    }

    pub(crate) fn set_wal(&self, bytes: u64) {
        self.wal.set(&[], bytes.try_into().unwrap_or(i64::MAX));
    }

    pub(crate) fn set_logs(&self, bytes: usize) {
        self.logs.set(&[], bytes.try_into().unwrap_or(i64::MAX));
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        self.full.set(&[], is_full.into());
    }

    pub(crate) fn set_damaged(&self, count: usize) {
        self.damaged.set(&[], count.try_into().unwrap_or(i64::MAX));
    }

    pub(crate) fn set_restoring(&self, is_unfinished: bool) {
        self.restoring.set(&[], is_unfinished.into());
    }

    /// Replaces the lags of the peers. `before` has the lags of the previous call.
    pub(crate) fn set_lags(&self, lags: &BTreeMap<NodeId, u64>, before: &BTreeMap<NodeId, u64>) {
        for peer in before.keys().filter(|peer| !lags.contains_key(*peer)) {
            self.lag.remove(&[("peer", peer.as_str())]);
        }
        for (peer, &lag) in lags {
            let lag = lag.try_into().unwrap_or(i64::MAX);
            self.lag.set(&[("peer", peer.as_str())], lag);
        }
    }
}
