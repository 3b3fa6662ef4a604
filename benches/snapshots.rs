//! Measures the size of the cluster state as a record, and the time to encode and to decode it.
//!
//! The cluster has 4,096 partitions on 12 nodes. It is measured directly after the first placement,
//! and again after each node was down once.
//!
//! `cargo bench -p benches --bench snapshots`
#![allow(
    missing_docs,
    reason = "a benchmark, and criterion's macro emits undocumented items"
)]

use std::hint::black_box;

use clusterkit_base::codec;
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::event::PlanTrigger;
use clusterkit_core::id::{ClusterId, DiskId, LogIndex, NodeId, PartitionId, RaftId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};

const NODES: u8 = 12;
const PARTITIONS: u32 = 4_096;
const AT: UnixMillis = UnixMillis(1_767_607_200_000);

fn apply(state: &mut ClusterState, command: &Command) -> Applied {
    let next = LogIndex(state.applied().0 + 1);
    state.apply(next, command).expect("a command that fits")
}

fn spec(number: u8) -> NodeSpec {
    let id = NodeId::new(format!("node-{number}")).expect("a node id");
    let address = format!("10.0.0.{number}:8080");
    NodeSpec::new(id, DiskId::from_bytes([number; 16]), &address)
}

/// Returns a cluster whose partitions have just been placed.
fn placed() -> ClusterState {
    let mut state = ClusterState::new();
    let at = AT;
    let config = ClusterConfig {
        partition_count: PARTITIONS,
        ..ClusterConfig::default()
    };
    let cluster = ClusterId::from_bytes([7; 16]);
    let node = spec(1);
    let formed = Command::Bootstrap {
        cluster,
        config,
        node,
        at,
    };
    apply(&mut state, &formed);
    for number in 2..=NODES {
        let node = spec(number);
        let replaces = None;
        let joined = apply(&mut state, &Command::Join { node, replaces, at });
        let node = joined.node.expect("an id");
        apply(&mut state, &Command::Activate { node, at });
    }
    let ids: Vec<RaftId> = state.nodes().map(|node| node.raft_id).collect();
    let row = |partition: u32| -> Vec<RaftId> {
        let first = partition as usize;
        let row = (first..first + 3).map(|at| ids[at % ids.len()]);
        row.collect()
    };
    let targets = (0..PARTITIONS).map(|id| (PartitionId(id), row(id)));
    let plan = Command::Plan {
        base: state.epoch(),
        eligibility_changed_at: state.eligibility_changed_at(),
        trigger: PlanTrigger::Bootstrap,
        trigger_node: None,
        basis: state.plan_basis(),
        targets: targets.collect(),
        at,
        by: None,
    };
    apply(&mut state, &plan);
    state
}

/// Returns `state` after each node was down once and came back.
fn troubled(mut state: ClusterState) -> ClusterState {
    let at = AT;
    let ids: Vec<RaftId> = state.nodes().map(|node| node.raft_id).collect();
    for node in ids {
        let nodes = vec![node];
        let down = Command::MarkDown {
            nodes: nodes.clone(),
            promotions: Vec::new(),
            at,
        };
        apply(&mut state, &down);
        apply(&mut state, &Command::MarkUp { nodes, at });
    }
    state
}

fn snapshots(criterion: &mut Criterion) {
    let placed = placed();
    let troubled = troubled(placed.clone());
    for (name, state) in [("placed", placed), ("troubled", troubled)] {
        let bytes = codec::encode("state", &state).expect("plain data");
        let mut group = criterion.benchmark_group(format!("{name}, {} bytes", bytes.len()));
        group.sample_size(20);
        group.throughput(Throughput::Elements(u64::from(PARTITIONS)));
        group.bench_function("write", |bencher| {
            bencher.iter(|| black_box(codec::encode("state", &state).expect("plain data")));
        });
        group.bench_function("read", |bencher| {
            bencher.iter(|| {
                let read: ClusterState = codec::decode("state", &bytes).expect("a state");
                black_box(read)
            });
        });
        group.finish();
    }
}

criterion_group!(benches, snapshots);
criterion_main!(benches);
