//! [`Load`]: what an application adds to the measurements of its node, and [`Call`], which measures
//! one request.
//!
//! `telemetry/meter.rs` has the counters.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use clusterkit_core::id::PartitionId;
use clusterkit_core::time::Instant;

use crate::node::ClusterKit;
use crate::node::inner::Inner;
use crate::telemetry::meter::Counters;

/// Reports load and sizes that only the application knows. Returned by [`ClusterKit::load`].
///
/// Requests, errors, time and latency under [`guard`](ClusterKit::guard) are measured without it.
/// No method waits, and none sends anything: the leader collects the figures.
#[derive(Clone, Copy, Debug)]
pub struct Load<'a>(&'a ClusterKit);

impl ClusterKit {
    /// Returns the handle with which the application reports load and sizes.
    #[must_use]
    pub const fn load(&self) -> Load<'_> {
        Load(self)
    }
}

impl Load<'_> {
    /// Adds `units` to the load of `partition`: tokens, rows, bytes or whatever costs the
    /// application most. The balancer uses them with
    /// [`LoadMeasure::Units`](crate::load::LoadMeasure::Units).
    pub fn add(self, partition: PartitionId, units: u64) {
        if let Some(counters) = self.0.inner.balancer.meter.of(partition) {
            counters.units.fetch_add(units, Relaxed);
        }
    }

    /// Adds `units`, which may be 0, to the partition of `key`, and counts one use of the key in
    /// the search for hot keys. `OwnerLayer` counts its keys itself.
    pub fn add_key(self, key: &[u8], units: u64) {
        let partition = self.0.partition(key);
        self.add(partition, units);
        self.count_key(partition, key);
    }

    /// Counts one use of `key`, which belongs to `partition`, in the search for hot keys.
    pub fn count_key(self, partition: PartitionId, key: &[u8]) {
        self.0.inner.balancer.meter.add_key(partition, key);
    }

    /// Sets the size of this node's replica of `partition`. It is forgotten when the replica leaves
    /// the node.
    pub fn set_size(self, partition: PartitionId, bytes: u64) {
        self.0
            .inner
            .balancer
            .meter
            .stored()
            .sizes
            .insert(partition, bytes);
    }

    /// Sets how many bytes of replicas this node can hold. Once the node has used 90 % of that
    /// capacity, it gets no replica that another node has room for.
    pub fn set_capacity(self, bytes: u64) {
        self.0.inner.balancer.meter.stored().capacity = Some(bytes);
    }

    /// Returns the time between two samples.
    #[must_use]
    pub fn interval(self) -> Duration {
        self.0.inner.settings.load.interval
    }

    /// Counts the remaining `calls` of a batch that has so far been counted only once: as a
    /// request, or, if `is_on_any_replica` is set, as a read that any replica can serve.
    #[doc(hidden)] // for clusterkit-replica
    pub fn add_batched(self, partition: PartitionId, calls: usize, is_on_any_replica: bool) {
        if let Some(counters) = self
            .0
            .inner
            .balancer
            .meter
            .of(partition)
            .filter(|_| calls > 0)
        {
            let counter = if is_on_any_replica {
                &counters.reads
            } else {
                &counters.requests
            };
            counter.fetch_add(calls as u64, Relaxed);
        }
    }

    /// Counts a read that any replica can serve and that has taken `latency`, unless it is part of
    /// guarded work.
    pub fn add_read(self, partition: PartitionId, latency: Duration, is_error: bool) {
        let inner = &self.0.inner;
        let is_outermost = |_: &_| !inner.ownership.is_within_work(partition);
        if let Some(counters) = inner.balancer.meter.of(partition).filter(is_outermost) {
            counters.reads.fetch_add(1, Relaxed);
            counters.errors.fetch_add(is_error.into(), Relaxed);
            inner.balancer.meter.add_latency(latency);
        }
    }
}

/// Measures a piece of guarded work. If it is dropped before [`Self::succeed`], a request counts as
/// an error.
pub(super) struct Call<'a> {
    node: &'a Inner,
    /// `None` for work that is nested in other work, because the outer work is already measured.
    counters: Option<&'a Counters>,
    /// When the request arrived. `None` for a job.
    begun_at: Option<Instant>,
    /// The number of calls that the time of this call represents, because only a sample of the
    /// calls is timed. 0 if this call is not timed.
    weight: u64,
    has_succeeded: bool,
}

impl<'a> Call<'a> {
    /// Begins to measure a job, or a request that arrived at `begun_at`. Without a partition, it
    /// measures nothing.
    pub(super) fn begin(
        node: &'a Inner,
        partition: Option<PartitionId>,
        begun_at: Option<Instant>,
    ) -> Self {
        let counters = partition.and_then(|partition| node.balancer.meter.of(partition));
        let weight = counters.map_or(0, |counters| begun_at.map_or(1, |_| counters.begin()));
        Self {
            node,
            counters,
            begun_at,
            weight,
            has_succeeded: false,
        }
    }

    /// Runs one `poll` of the work, and counts its time.
    pub(super) fn timed<T>(&self, poll: impl FnOnce() -> T) -> T {
        let Some(counters) = self.counters.filter(|_| self.weight > 0) else {
            return poll();
        };
        let begun_at = self.node.clock.now();
        let polled = poll();
        let took = self.node.clock.now().saturating_since(begun_at);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(0);
        counters.busy_nanos.fetch_add(nanos * self.weight, Relaxed);
        polled
    }

    pub(super) fn succeed(mut self) {
        self.has_succeeded = true;
    }

    /// Ends the request at `now`, for a caller that has read the clock already.
    pub(super) fn end(mut self, now: Instant, is_error: bool) {
        self.has_succeeded = !is_error;
        self.record(|| now);
    }

    fn record(&mut self, now: impl FnOnce() -> Instant) {
        if let Some((counters, begun_at)) = self.counters.take().zip(self.begun_at) {
            let latency = now().saturating_since(begun_at);
            self.node.balancer.meter.add_latency(latency);
            if !self.has_succeeded {
                counters.errors.fetch_add(1, Relaxed);
            }
        }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let clock = &self.node.clock;
        self.record(|| clock.now());
    }
}
