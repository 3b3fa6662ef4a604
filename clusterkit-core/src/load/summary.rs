//! [`Summary`]: the load of the last minute, for operators. `book.rs` has the samples.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::book::{LoadBook, ROUND_SAMPLES};
use super::obstacle::Obstacle;
use super::report::{Counts, HotKey, Latencies};
use super::round::Round;
use super::table::Table;
use super::{permille, scaled};
use crate::collections::SharedSort as _;
use crate::id::{PartitionId, RaftId};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// Below this load of the whole cluster, no node counts as hot: one request a second.
const RATE_MIN: u64 = 1_000;

/// The load of a cluster. Rates are per 1,000 seconds.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The load of the busiest node, in permille of its share. 0 without load.
    pub imbalance: u32,
    /// The least imbalance that any placement can have.
    pub bound: u32,
    /// The rates of all nodes.
    pub rates: Counts,
    /// The latencies of all nodes.
    pub latencies: Latencies,
    /// Every node.
    pub nodes: Vec<NodeSummary>,
    /// Every partition, the hottest first.
    pub partitions: Vec<PartitionLoad>,
    /// The hottest keys, the hottest first.
    pub keys: Vec<KeyLoad>,
}

/// The load of a node.
#[derive(Clone, Debug)]
pub struct NodeSummary {
    /// The node.
    pub node: RaftId,
    /// The load of the partitions of which the node is currently primary, in permille of its share.
    pub load: u32,
    /// The number of its primaries.
    pub primaries: usize,
    /// The rates that the node has measured. `None` if it has not reported.
    pub rates: Option<Counts>,
    /// The latencies that it has measured.
    pub latencies: Latencies,
    /// The size of its replicas.
    pub bytes: Option<u64>,
    /// How many bytes of replicas it can hold.
    pub capacity: Option<u64>,
    /// The reason why the node stays hot. `None` if it is not hot.
    pub obstacle: Option<Obstacle>,
}

/// The load of a partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionLoad {
    /// The partition.
    pub partition: PartitionId,
    /// Its share of the cluster's load, in millionths.
    pub share: u64,
    /// Its rates on all nodes.
    pub rates: Counts,
}

/// The load of a key.
#[derive(Clone, Copy, Debug)]
pub struct KeyLoad {
    /// The key.
    pub key: HotKey,
    /// The node that has seen it.
    pub node: RaftId,
    /// Its share of the cluster's load, in permille, if all requests of that node cost the same.
    pub share: u32,
}

impl Summary {
    /// Summarises the last samples. `round` is the balancer's next round; if it is `None`, no node
    /// has an obstacle.
    #[must_use]
    pub fn new(
        state: &ClusterState,
        book: &LoadBook,
        round: Option<&Round>,
        at: UnixMillis,
    ) -> Self {
        let table = Table::new(state, book, ROUND_SAMPLES, at);
        let samples = || book.samples.iter().rev().take(ROUND_SAMPLES);
        let mut sums = BTreeMap::<PartitionId, Counts>::new();
        for (id, rates) in samples().flat_map(|sample| &sample.partitions) {
            sums.entry(*id).or_default().add(rates);
        }
        let count = samples().len() as u64;
        let measure = state.balancing().measure;
        let load = |rates: &Counts| rates.load(measure).0 + rates.load(measure).1;
        let partition = |(id, _)| {
            let rates = sums.get(&id).copied().unwrap_or_default().scaled(1, count);
            PartitionLoad {
                partition: id,
                share: scaled(load(&rates), 1_000_000, table.rate).min(1_000_000),
                rates,
            }
        };
        let mut partitions: Vec<_> = state.partitions_by_id().map(partition).collect();
        partitions.order_by_key(|partition| Reverse((partition.share, partition.rates.served())));

        let mut keys = Vec::new();
        let newest = book
            .samples
            .back()
            .into_iter()
            .flat_map(|sample| &sample.nodes);
        let all = newest.clone().map(|entry| load(&entry.1.rates)).sum();
        for (&node, sample) in newest {
            let is_here = |key: &&HotKey| {
                state
                    .partition(key.partition)
                    .is_some_and(|partition| partition.primary == Some(node))
            };
            keys.extend(sample.keys.iter().filter(is_here).map(|&key| KeyLoad {
                key,
                node,
                share: permille(scaled(load(&sample.rates), key.share.into(), 1_000), all),
            }));
        }
        keys.retain(|key| key.share > 0);
        keys.order_by_key(|key| Reverse(key.share));

        let limit = state.balancing().hot_limit();
        let obstacle = |node: usize| {
            let holder = &table.nodes[node];
            let round = round?;
            if table.load(node) <= limit || table.rate < RATE_MIN {
                return None;
            }
            let mean = |partition: &PartitionId| table.partitions[partition.index()].mean;
            let hottest = holder.primaries.iter().copied().max_by_key(mean);
            let Some(hottest) =
                hottest.filter(|partition| table.of_share(node, mean(partition)) > limit)
            else {
                return Some(round.nodes.get(&holder.id)?.obstacle);
            };
            let key = keys
                .iter()
                .find(|key_load| key_load.key.partition == hottest);
            let key = key.map_or(0, |key_load| {
                scaled(holder.load.mean, key_load.key.share.into(), 1_000)
            });
            Some(if table.of_share(node, key) > limit {
                Obstacle::HotKey(hottest)
            } else {
                Obstacle::HotPartition(hottest)
            })
        };
        let mut total = Counts::default();
        let mut all_latencies = Latencies::default();
        let mut nodes = Vec::new();
        for (index, holder) in table.nodes.iter().enumerate() {
            let own: Vec<_> = samples()
                .filter_map(|sample| sample.nodes.get(&holder.id))
                .collect();
            let mut rates = Counts::default();
            let mut latencies = Latencies::default();
            for sample in &own {
                rates.add(&sample.rates);
                latencies.add(&sample.latencies);
            }
            let rates = rates.scaled(1, own.len() as u64);
            total.add(&rates);
            all_latencies.add(&latencies);
            nodes.push(NodeSummary {
                node: holder.id,
                load: table.load(index),
                primaries: holder.primaries.len(),
                rates: (!own.is_empty()).then_some(rates),
                latencies,
                bytes: own.first().and_then(|sample| sample.bytes),
                capacity: book.disks.get(&holder.id).map(|disk| disk.1),
                obstacle: obstacle(index),
            });
        }
        Self {
            imbalance: table.imbalance(),
            bound: table.bound(),
            rates: total,
            latencies: all_latencies,
            nodes,
            partitions,
            keys,
        }
    }
}
