//! [`Table`]: the load of every partition and node in the last samples, on one scale. `round.rs`
//! changes it step by step.

use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::book::{LoadBook, WINDOW};
use super::{permille, scaled};
use crate::collections::SharedSort as _;
use crate::id::{PartitionId, RaftId};
use crate::placement::RELUCTANCE_MAX;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// Every sample is scaled to this total, so that a change of the overall rate moves nothing.
const TOTAL: u64 = 1 << 40;

/// A load in each sample, and their mean. Samples that do not exist are zero.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Series {
    pub(super) samples: [u64; WINDOW],
    pub(super) mean: u64,
}

impl Series {
    pub(super) fn add(&mut self, other: &Self) {
        self.mean += other.mean;
        let pairs = self.samples.iter_mut().zip(other.samples);
        pairs.for_each(|(own, other)| *own += other);
    }

    fn remove(&mut self, other: &Self) {
        self.mean -= other.mean;
        let pairs = self.samples.iter_mut().zip(other.samples);
        pairs.for_each(|(own, other)| *own -= other);
    }
}

#[derive(Debug)]
pub(super) struct Holder {
    pub(super) id: RaftId,
    pub(super) load: Series,
    /// The node's weight, or 0 if the node may not be primary.
    pub(super) weight: u64,
    /// Whether it has reported in every sample.
    pub(super) is_measured: bool,
    pub(super) primaries: Vec<PartitionId>,
}

/// The loads of one round.
#[derive(Debug)]
pub(super) struct Table {
    /// The nodes, sorted by id.
    pub(super) nodes: Vec<Holder>,
    pub(super) partitions: Vec<Series>,
    /// The mean load of the cluster before scaling, per 1,000 seconds.
    pub(super) rate: u64,
    /// The sum of the mean loads, and the sum of the weights.
    total: (u64, u64),
    /// The same sums as `total`, but without the partitions that overload a node by themselves, and
    /// without one node for each of those partitions.
    level: (u64, u64),
}

impl Table {
    /// Reads the last `length` samples of `book`.
    pub(super) fn new(
        state: &ClusterState,
        book: &LoadBook,
        length: usize,
        at: UnixMillis,
    ) -> Self {
        let measure = state.balancing().measure;
        let samples = || book.samples.iter().rev().take(length);
        let holder = |id: RaftId, weight: u32| Holder {
            id,
            load: Series::default(),
            weight: u64::from(weight) << (RELUCTANCE_MAX - state.primary_share_halvings(id, at)),
            is_measured: samples().all(|sample| sample.nodes.contains_key(&id)),
            primaries: Vec::new(),
        };
        let best_rank = state.best_zone_rank(at);
        let nodes = state.nodes().map(|node| {
            let is_fit = node.takes_data()
                && state.may_be_primary(node.raft_id)
                && state.zone_rank(node.raft_id, at) <= best_rank;
            holder(node.raft_id, if is_fit { node.weight } else { 0 })
        });
        let mut nodes: Vec<Holder> = nodes.collect();
        let mut partitions = vec![Series::default(); state.partitions().len()];
        let count = samples().len() as u64;
        let mut rate = 0;
        for (number, sample) in samples().enumerate() {
            let moving = || {
                sample
                    .partitions
                    .iter()
                    .map(|entry| (entry.0, entry.1.load(measure).0))
            };
            let staying = |id| {
                sample
                    .nodes
                    .get(&id)
                    .map_or(0, |node| node.rates.load(measure).1)
            };
            let sum = moving()
                .map(|entry| entry.1)
                .chain(nodes.iter().map(|node| staying(node.id)));
            let sum: u64 = sum.sum();
            rate += sum / count;
            let set = |series: &mut Series, load: u64| {
                series.samples[number] = scaled(load, TOTAL, sum);
                series.mean += series.samples[number] / count;
            };
            moving().for_each(|(id, load)| set(&mut partitions[id.index()], load));
            for node in &mut nodes {
                set(&mut node.load, staying(node.id));
            }
        }
        let mut table = Self {
            nodes,
            partitions,
            rate,
            total: (0, 0),
            level: (0, 0),
        };
        for (id, partition) in state.partitions_by_id() {
            if let Some(node) = partition
                .primary
                .and_then(|primary| table.position(primary))
            {
                table.nodes[node].load.add(&table.partitions[id.index()]);
                table.nodes[node].primaries.push(id);
            }
        }
        let sums = |(load, weight), node: &Holder| (load + node.load.mean, weight + node.weight);
        table.total = table.nodes.iter().fold((0, 0), sums);
        table.level = table.level_without_giants();
        table
    }

    fn level_without_giants(&self) -> (u64, u64) {
        let largest_first = |mut values: Vec<u64>| {
            values.order_by_key(|value| Reverse(*value));
            values
        };
        let loads = largest_first(self.partitions.iter().map(|series| series.mean).collect());
        let weights = largest_first(self.nodes.iter().map(|node| node.weight).collect());
        let (mut load, mut weight) = self.total;
        for (hottest, strongest) in loads.into_iter().zip(weights) {
            if strongest == weight || hottest <= scaled(load, strongest, weight) {
                break;
            }
            load = load.saturating_sub(hottest);
            weight -= strongest;
        }
        (load, weight)
    }

    pub(super) fn position(&self, node: RaftId) -> Option<usize> {
        self.nodes
            .binary_search_by_key(&node, |holder| holder.id)
            .ok()
    }

    /// Returns `load` in permille of the share of `node`. For a node without a share, the average
    /// share is used.
    pub(super) fn of_share(&self, node: usize, load: u64) -> u32 {
        let share = match self.nodes[node].weight {
            0 => self.total.0 / self.nodes.len() as u64,
            weight => scaled(self.total.0, weight, self.total.1),
        };
        permille(load, share)
    }

    /// Returns the load of `node`, in permille of its share.
    pub(super) fn load(&self, node: usize) -> u32 {
        self.of_share(node, self.nodes[node].load.mean)
    }

    /// Returns the load that `node` has when the cluster is balanced. It is never 0.
    pub(super) fn level(&self, node: usize) -> u64 {
        // If one partition has nearly all the load, the rest is not worth balancing.
        let load = self.level.0.max(TOTAL / 16);
        scaled(load, self.nodes[node].weight, self.level.1).max(1)
    }

    /// Returns the load of the busiest node, in permille of its share.
    pub(super) fn imbalance(&self) -> u32 {
        (0..self.nodes.len())
            .map(|node| self.load(node))
            .max()
            .unwrap_or(0)
    }

    /// Returns the lowest imbalance that any placement can have. It is set by the mean load or by
    /// the hottest partition, whichever gives more.
    pub(super) fn bound(&self) -> u32 {
        let hottest = self
            .partitions
            .iter()
            .map(|series| series.mean)
            .max()
            .unwrap_or(0);
        let strongest = (0..self.nodes.len()).max_by_key(|node| self.nodes[*node].weight);
        strongest
            .map_or(0, |node| self.of_share(node, hottest))
            .max(1_000)
    }

    /// Makes `to` the primary of `partition` instead of `from`.
    pub(super) fn hand_over(&mut self, partition: PartitionId, from: usize, to: usize) {
        let load = &self.partitions[partition.index()];
        self.nodes[from].load.remove(load);
        self.nodes[from]
            .primaries
            .retain(|other| *other != partition);
        self.nodes[to].load.add(load);
        self.nodes[to].primaries.push(partition);
    }
}
