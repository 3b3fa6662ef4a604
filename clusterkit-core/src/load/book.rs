//! [`LoadBook`]: the last samples of the whole cluster, on the leader.
//!
//! The book keeps load by partition, not by node. The load of a node is derived from the current
//! primaries, so a handover is reflected at once, and stale figures never cause the same handover
//! twice.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::report::{Counts, HotKey, Latencies, LoadReport};
use super::table::Table;
use super::{permille, scaled};
use crate::command::Command;
use crate::id::{PartitionId, RaftId};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// The number of samples on which the balancer decides.
pub(super) const WINDOW: usize = 12;

/// The number of samples from one round to the next.
pub(super) const ROUND_SAMPLES: usize = 4;

/// The number of samples whose totals are kept.
const HISTORY: usize = 60;

/// The high and low watermarks, in permille of a node's capacity. A node counts as nearly full from
/// when it reaches the first until it drops below the second.
const FULL: (u32, u32) = (900, 800);

/// What a leader knows of the load. Clones share the samples.
#[derive(Clone, Debug)]
pub struct LoadBook {
    pub(super) interval: Duration,
    /// The recent samples, the newest last.
    pub(super) samples: VecDeque<Arc<Sample>>,
    history: VecDeque<Point>,
    /// The last known size of the largest replica of each partition.
    sizes: Arc<BTreeMap<PartitionId, u64>>,
    /// The used bytes and the capacity of each node that has reported both.
    pub(super) disks: BTreeMap<RaftId, (u64, u64)>,
    /// The nodes that were shedding load in the last round.
    pub(super) shedding: BTreeSet<RaftId>,
    count: usize,
}

/// The rates of one interval.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) partitions: Vec<(PartitionId, Counts)>,
    /// The nodes that have reported.
    pub(super) nodes: BTreeMap<RaftId, NodeSample>,
}

#[derive(Debug)]
pub(super) struct NodeSample {
    pub(super) rates: Counts,
    pub(super) latencies: Latencies,
    pub(super) keys: Vec<HotKey>,
    pub(super) bytes: Option<u64>,
}

/// The totals of one sample.
#[derive(Clone, Debug)]
pub struct Point {
    /// When it was taken.
    pub at: UnixMillis,
    /// The rates of all nodes.
    pub rates: Counts,
    /// The latencies of all nodes.
    pub latencies: Latencies,
    /// The load of the busiest node, in permille of its share.
    pub imbalance: u32,
}

impl LoadBook {
    /// Creates the book of a new leader, which takes a sample after each `interval`.
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            samples: VecDeque::new(),
            history: VecDeque::new(),
            sizes: Arc::default(),
            disks: BTreeMap::new(),
            shedding: BTreeSet::new(),
            count: 0,
        }
    }

    /// Returns the time between two samples.
    #[must_use]
    pub const fn interval(&self) -> Duration {
        self.interval
    }

    /// Returns the totals of the last samples, the newest last.
    #[must_use]
    pub const fn history(&self) -> &VecDeque<Point> {
        &self.history
    }

    /// Returns the size of a replica of `partition`, if it is known.
    #[must_use]
    pub fn size(&self, partition: PartitionId) -> Option<u64> {
        self.sizes.get(&partition).copied()
    }

    /// Adds the sample of the nodes that have responded. Returns whether a round is due.
    pub fn add(
        &mut self,
        state: &ClusterState,
        reports: Vec<(RaftId, LoadReport)>,
        at: UnixMillis,
    ) -> bool {
        let mut partitions = BTreeMap::<_, Counts>::new();
        let mut nodes = BTreeMap::new();
        let mut sizes = BTreeMap::<_, u64>::new();
        for (node, report) in reports {
            let mut rates = Counts::default();
            let known = report.partitions.iter();
            for (id, counts) in known.filter(|entry| state.partition(entry.0).is_some()) {
                let rate = counts.scaled(1_000_000, report.interval_ms);
                partitions.entry(*id).or_default().add(&rate);
                rates.add(&rate);
            }
            let mut bytes = None;
            for &(id, size) in &report.sizes {
                bytes = Some(size.saturating_add(bytes.unwrap_or(0)));
                let largest = sizes.entry(id).or_default();
                *largest = size.max(*largest);
            }
            match report.capacity {
                Some(capacity) => self.disks.insert(node, (bytes.unwrap_or(0), capacity)),
                None => self.disks.remove(&node),
            };
            let sample = NodeSample {
                rates,
                latencies: report.latencies,
                keys: report.keys,
                bytes,
            };
            nodes.insert(node, sample);
        }
        // A missing report is not zero load: if the primary has not reported, the partition keeps
        // its previous rate.
        for &(id, rate) in self
            .samples
            .back()
            .iter()
            .flat_map(|sample| &sample.partitions)
        {
            let primary = state.partition(id).and_then(|partition| partition.primary);
            if primary.is_none_or(|primary| !nodes.contains_key(&primary)) {
                partitions.insert(id, rate);
            }
        }
        Arc::make_mut(&mut self.sizes).extend(sizes);
        self.disks.retain(|node, _| state.node(*node).is_some());
        let mut rates = Counts::default();
        let mut latencies = Latencies::default();
        for node in nodes.values() {
            rates.add(&node.rates);
            latencies.add(&node.latencies);
        }
        let partitions = partitions.into_iter().collect();
        push(
            &mut self.samples,
            Arc::new(Sample { partitions, nodes }),
            WINDOW,
        );
        let point = Point {
            at,
            rates,
            latencies,
            imbalance: Table::new(state, self, 1, at).imbalance(),
        };
        push(&mut self.history, point, HISTORY);
        self.count += 1;
        self.count.is_multiple_of(ROUND_SAMPLES)
    }

    /// Returns the command that records which nodes are nearly full, if that has changed.
    pub(super) fn full_disks(&self, state: &ClusterState, at: UnixMillis) -> Option<Command> {
        let newest = self.samples.back()?;
        let is_full = |node: &RaftId| match (self.disks.get(node), state.is_nearly_full(*node)) {
            (Some(&(used, capacity)), was_full) => {
                let mark = if was_full { FULL.1 } else { FULL.0 };
                used >= scaled(capacity, mark.into(), 1_000)
            }
            (None, was_full) => was_full && !newest.nodes.contains_key(node),
        };
        let members = || state.nodes().map(|node| node.raft_id);
        let nodes: Vec<RaftId> = members().filter(is_full).collect();
        let before = members().filter(|node| state.is_nearly_full(*node));
        if !before.eq(nodes.iter().copied()) {
            Some(Command::SetNearlyFull { nodes, at })
        } else {
            None
        }
    }

    /// Returns how full `node` would be with `more` additional bytes, in permille of its capacity.
    pub(super) fn fill(&self, node: RaftId, more: u64) -> Option<u32> {
        let &(used, capacity) = self.disks.get(&node)?;
        Some(permille(used.saturating_add(more), capacity))
    }
}

fn push<T>(ring: &mut VecDeque<T>, item: T, limit: usize) {
    if ring.len() == limit {
        ring.pop_front();
    }
    ring.push_back(item);
}
