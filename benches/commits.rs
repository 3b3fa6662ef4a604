//! Measures the time of a commit with and without observers: in one process, in memory, over
//! channels.
//!
//! All nodes share the cores of one machine, so observers slow down the others by applying the log.
//! Compare the results only with each other. There are always three voters and two standbys.
//!
//! `cargo bench -p benches --bench commits`
#![allow(
    missing_docs,
    reason = "a benchmark, and criterion's macro emits undocumented items"
)]

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::storage::MemoryStorage;
use clusterkit_core::command::{Command, Expected};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::ControlPlane;
use clusterkit_core::id::{ClusterId, DiskId, NodeId, RaftId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::time::UnixMillis;
use clusterkit_raft::channel::ChannelNetwork;
use clusterkit_raft::{RaftControlPlane, RaftOptions};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use futures_util::future::join_all;
use tokio::runtime::Runtime;

/// The number of Raft members: the voters and the standbys.
const IN_LOG: usize = 5;

/// Number of concurrent proposals in the second measurement.
const WRITERS: u64 = 16;

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

struct Cluster {
    network: ChannelNetwork,
    nodes: Vec<RaftControlPlane>,
}

fn disk(number: usize) -> DiskId {
    DiskId::from_bytes([u8::try_from(number).unwrap_or(u8::MAX); 16])
}

fn spec(number: usize) -> NodeSpec {
    let id = NodeId::new(format!("n{number}")).expect("a node id");
    NodeSpec::new(id, disk(number), &format!("n{number}:1"))
}

impl Cluster {
    async fn of(observers: usize) -> Self {
        let mut cluster = Self {
            network: ChannelNetwork::new(),
            nodes: Vec::new(),
        };
        cluster.open(1, RaftId::BOOTSTRAP).await;
        let formed = cluster.nodes[0].initialize(ClusterConfig::default(), spec(1), UnixMillis(1));
        formed.await.expect("a cluster");
        for number in 2..=IN_LOG + observers {
            let join = Command::Join {
                node: spec(number),
                replaces: None,
                at: UnixMillis(1),
            };
            let joined = cluster.nodes[0].propose(join).await.expect("a leader");
            let node = joined.node.expect("an id");
            cluster.open(number, node).await;
            let at = UnixMillis(1);
            let active = Command::Activate { node, at };
            cluster.nodes[0].propose(active).await.expect("a leader");
        }
        let leader = &cluster.nodes[0];
        let mut view = leader.view();
        while (leader.stats().voters.len(), leader.stats().learners.len()) != (3, 2) {
            view = leader.changed(view.version).await;
        }
        cluster
    }

    async fn open(&mut self, number: usize, id: RaftId) {
        let address = format!("n{number}:1");
        let mut options = RaftOptions::new(CLUSTER, id, disk(number), &address);
        options.max_voters = 3;
        options.seeds = vec![String::from("n1:1")];
        let transport = Arc::new(self.network.transport(&address));
        let storage = Arc::new(MemoryStorage::new());
        let node = RaftControlPlane::open(storage, transport, options).await;
        let node = node.expect("an empty storage");
        self.network.listen(address, Arc::new(node.clone()));
        self.nodes.push(node);
    }

    async fn commit(&self, writers: u64) {
        let puts = (0..writers).map(|key| {
            self.nodes[0].propose(Command::SetData {
                key: key.to_string(),
                value: Arc::from(&b"some bytes that the members of this cluster must agree"[..]),
                expected: Expected::Any,
                by: None,
            })
        });
        for put in join_all(puts).await {
            black_box(put.expect("a leader"));
        }
    }
}

fn commits(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    for observers in [0, 20, 50] {
        let cluster = runtime.block_on(Cluster::of(observers));
        let mut group = criterion.benchmark_group(format!("{observers} observers"));
        group.warm_up_time(Duration::from_secs(1));
        group.measurement_time(Duration::from_secs(5));
        group.sample_size(20);
        for writers in [1, WRITERS] {
            group.throughput(Throughput::Elements(writers));
            group.bench_function(format!("{writers} at once"), |bencher| {
                bencher.iter(|| runtime.block_on(cluster.commit(writers)));
            });
        }
        group.finish();
        runtime.block_on(join_all(cluster.nodes.iter().map(ControlPlane::shutdown)));
    }
}

criterion_group!(benches, commits);
criterion_main!(benches);
