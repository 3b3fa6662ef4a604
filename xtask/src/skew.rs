//! [`Skew`]: a load on `kv` whose keys initially all have the same primary. `dev`, the scenarios
//! and the benchmark let the cluster balance it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::harness::Cluster;
use crate::kv::Records;

/// The number of hot keys, each in a different partition. With six nodes and 256 partitions, every
/// node has at least this many primaries.
const KEYS: usize = 42;

/// The time between two writes of a key, and their timeout.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(30);

/// The ratio of the busiest node's load to the mean load at which the cluster counts as balanced.
pub const BALANCED: f64 = 1.15;
const BALANCE_TIMEOUT: Duration = Duration::from_secs(180);

/// The variables with which nodes balance within seconds.
pub const OPTIONS: [(&str, &str); 2] = [
    ("CLUSTERKIT_LOAD_INTERVAL_MS", "1000"),
    ("CLUSTERKIT_HOT_KEY_NAMES", "true"),
];

/// Writers that each write one key at a constant rate. Dropping this value stops them.
pub struct Skew {
    records: Arc<Records>,
    keys: Vec<String>,
    is_over: Arc<AtomicBool>,
    writers: JoinSet<anyhow::Result<(String, u64)>>,
}

impl Skew {
    /// Starts to write keys whose primary is `node`.
    pub fn start(records: &Arc<Records>, node: &str) -> Self {
        let mut partitions = BTreeSet::new();
        let is_new_there = |key: &String| {
            let (partition, primary) = records.locate(key);
            primary.as_deref() == Some(node) && partitions.insert(partition)
        };
        let keys = (0..100_000).map(|number| format!("tenant-{number}"));
        let keys: Vec<String> = keys.filter(is_new_there).take(KEYS).collect();
        let is_over = Arc::<AtomicBool>::default();
        let mut writers = JoinSet::new();
        for key in keys.clone() {
            let records = Arc::clone(records);
            let is_over = Arc::clone(&is_over);
            writers.spawn(async move {
                tokio::time::sleep(WRITE_INTERVAL.mul_f64(fastrand::f64())).await;
                let mut ticks = tokio::time::interval(WRITE_INTERVAL);
                let mut written = 0_u64;
                ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                while !is_over.load(Ordering::Relaxed) {
                    ticks.tick().await;
                    written += 1;
                    records.put(&key, &written.to_be_bytes(), TIMEOUT).await?;
                }
                Ok((key, written))
            });
        }
        Self {
            records: Arc::clone(records),
            keys,
            is_over,
            writers,
        }
    }

    /// Returns the ratio of the busiest node's load to the mean load of `nodes` nodes. It is
    /// computed from the topology alone.
    pub fn imbalance(&self, nodes: usize) -> f64 {
        let mut keys = BTreeMap::<_, usize>::new();
        for key in &self.keys {
            *keys.entry(self.records.locate(key).1).or_default() += 1;
        }
        (keys.into_values().max().unwrap_or(0) * nodes) as f64 / self.keys.len() as f64
    }

    /// Turns balancing on, and waits until it has spread the keys.
    pub async fn balance(&self, cluster: &mut Cluster) -> anyhow::Result<()> {
        cluster.set_balancing("primaries").await?;
        let is_balanced = async |cluster: &Cluster| {
            let imbalance = self.imbalance(cluster.up().len());
            ensure!(imbalance <= BALANCED, "the imbalance is {imbalance:.2}");
            Ok(())
        };
        let waiting = cluster.wait_until("a balanced load", BALANCE_TIMEOUT, is_balanced);
        waiting.await.map(drop)
    }

    /// Stops the writers. Checks that no write has failed, and that each key has its last value.
    /// Returns the number of writes.
    pub async fn finish(mut self) -> anyhow::Result<u64> {
        self.is_over.store(true, Ordering::Relaxed);
        let mut writes = 0;
        while let Some(ended) = self.writers.join_next().await {
            let (key, written) = ended??;
            let found = self.records.get(&key, TIMEOUT).await?;
            ensure!(
                found.as_deref() == Some(&written.to_be_bytes()[..]),
                "`{key}` is {found:?} after {written} writes"
            );
            writes += written;
        }
        Ok(writes)
    }
}
