//! The metrics about load: each node's totals from its `meter`, and what the leader knows of the
//! balance.
//!
//! No metric has a label for a partition or a key.

use std::sync::{Mutex, PoisonError};

use crate::telemetry::families::{Counters, Gauges, Metric};
use crate::telemetry::meter::Meter;

/// What this node has found and done as the leader.
#[derive(Debug)]
pub(crate) struct LoadMetrics {
    /// The load of the busiest node and its lower bound, in permille. `None` unless this node is
    /// the leader.
    imbalance: Mutex<Option<(u32, u32)>>,
    steps: Counters,
}

impl Default for LoadMetrics {
    fn default() -> Self {
        let help = "Steps that the balancer has taken while this node was the leader";
        let metrics = Self {
            imbalance: Mutex::default(),
            steps: Counters::new("load_steps", help),
        };
        metrics.count_steps(0, 0);
        metrics
    }
}

impl LoadMetrics {
    pub(crate) fn set_imbalance(&self, imbalance: Option<(u32, u32)>) {
        *self
            .imbalance
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = imbalance;
    }

    pub(crate) fn count_steps(&self, handovers: usize, swaps: usize) {
        self.steps.add(&[("kind", "handover")], handovers as u64);
        self.steps.add(&[("kind", "swap")], swaps as u64);
    }

    /// Returns the current values. A gauge whose value is not known has no series.
    pub(crate) fn all(&self, meter: &Meter) -> Vec<Metric> {
        let counter = |name, help, value| {
            let counter = Counters::new(name, help);
            counter.add(&[], value);
            Metric::Counters(counter)
        };
        let gauge = |name, help, value: Option<u64>| {
            let gauge = Gauges::new(name, help);
            value.inspect(|current| gauge.set(&[], i64::try_from(*current).unwrap_or(i64::MAX)));
            Metric::Gauges(gauge)
        };
        let (totals, latencies) = meter.totals();
        let latency = |permille| u64::try_from(latencies.quantile(permille)?.as_micros()).ok();
        let imbalance = *self
            .imbalance
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let stored = meter.stored();
        vec![
            counter(
                "load_requests",
                "Requests of the application that this node has served",
                totals.served(),
            ),
            counter(
                "load_errors",
                "Those of them that have failed or were abandoned",
                totals.errors,
            ),
            counter(
                "load_units",
                "Units that the application has reported",
                totals.units,
            ),
            counter(
                "load_busy_microseconds",
                "Time for which requests and jobs have occupied a thread",
                totals.busy_micros,
            ),
            gauge(
                "load_latency_p50_microseconds",
                "The median latency in the last sample",
                latency(500),
            ),
            gauge(
                "load_latency_p99_microseconds",
                "The 99th percentile of the latency in the last sample",
                latency(990),
            ),
            gauge(
                "load_stored_bytes",
                "The size of this node's replicas",
                stored.sizes.values().copied().reduce(u64::saturating_add),
            ),
            gauge(
                "load_capacity_bytes",
                "How many bytes of replicas this node can hold",
                stored.capacity,
            ),
            gauge(
                "load_imbalance_permille",
                "On the leader: the load of the busiest node over its share",
                imbalance.map(|imbalance| imbalance.0.into()),
            ),
            gauge(
                "load_imbalance_bound_permille",
                "On the leader: the least imbalance that any placement can have",
                imbalance.map(|imbalance| imbalance.1.into()),
            ),
            Metric::Counters(self.steps.clone()),
        ]
    }
}
