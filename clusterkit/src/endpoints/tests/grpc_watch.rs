//! The gRPC method `Watch`. `grpc.rs` has the other methods.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::command::{Command, Expected};
use clusterkit_core::id::{Epoch, RaftId};
use clusterkit_core::topology::TopologyRow;
use fastrand::Rng;
use prost::Message;
use tonic::{Code, Status, Streaming};

use super::fixture::{Cluster, NOW};
use super::grpc_client::proto::watch_response::Update;
use super::grpc_client::{GrpcClient, next, proto};
use super::topologies::{built, first, mutate};
use crate::member::local::Phase;
use crate::security::access::Access;

type Watch = Streaming<proto::WatchResponse>;

async fn open(grpc: &GrpcClient, after_epoch: u64) -> Result<Watch, Status> {
    let request = proto::WatchRequest { after_epoch };
    grpc.open("Watch", request).await
}

/// Skips keep-alives.
async fn update(watch: &mut Watch) -> Result<Update, Status> {
    loop {
        if let Some(update) = next(watch).await?.unwrap().update {
            return Ok(update);
        }
    }
}

/// Applies `update` as the `.proto` describes it.
fn apply(topology: &mut proto::Topology, update: Update) {
    let delta = match update {
        Update::Topology(whole) => return *topology = whole,
        Update::Delta(delta) => delta,
    };
    assert_eq!(delta.cluster, topology.cluster);
    assert_eq!(delta.base_epoch, topology.epoch);
    topology.epoch = delta.epoch;
    let nodes = topology.nodes.drain(..).chain(delta.nodes);
    let mut nodes = BTreeMap::from_iter(nodes.map(|node| (node.raft_id, node)));
    nodes.retain(|id, _| !delta.removed.contains(id));
    topology.nodes = nodes.into_values().collect();
    for row in delta.rows {
        let at = row.partition as usize;
        topology.rows[at] = row;
    }
}

fn parsed(row: &proto::Row) -> TopologyRow {
    let ids = |ids: &[u64]| ids.iter().copied().map(RaftId).collect();
    TopologyRow {
        primary: row.primary.map(RaftId),
        replicas: ids(&row.replicas),
        behind: ids(&row.behind),
        joining: ids(&row.joining),
        epoch: Epoch(row.epoch),
    }
}

#[tokio::test]
async fn the_updates_of_a_random_history_add_up_to_get_topology() {
    let mut deltas = 0;
    for seed in 0..4 {
        let served = Cluster::default().serve().await;
        let mut rng = Rng::with_seed(seed);
        let mut parts = first();
        served.node.control.show(built(&parts));
        let grpc = served.grpc().await;
        let mut watch = open(&grpc, 0).await.unwrap();
        let mut client = proto::Topology::default();
        for _ in 0..100 {
            for _ in 0..rng.u8(1..=3) {
                mutate(&mut parts, &mut rng);
                parts.generation += u64::from(rng.u8(..50) == 0);
                served.node.control.show(built(&parts));
            }
            while client.epoch < parts.epoch.0 {
                let update = update(&mut watch).await.unwrap();
                deltas += usize::from(matches!(update, Update::Delta(_)));
                apply(&mut client, update);
            }
            let whole: proto::GetTopologyResponse = grpc.call("GetTopology", ()).await.unwrap();
            assert_eq!(whole.topology.as_ref(), Some(&client), "seed {seed}");
            let rows = Vec::from_iter(client.rows.iter().map(parsed));
            assert_eq!(rows, built(&parts).parts().rows, "seed {seed}");
            assert_eq!(client.generation, parts.generation);
        }
    }
    assert!((350..396).contains(&deltas), "{deltas}");
}

#[tokio::test]
async fn a_failover_costs_at_most_128_bytes_per_moved_partition() {
    let cluster = Cluster {
        nodes: 8,
        partitions: 1_024,
        ..Cluster::default()
    };
    let served = cluster.serve().await;
    let grpc = served.grpc().await;
    let control = &served.node.control;
    let mut watch = open(&grpc, control.view_epoch()).await.unwrap();
    let down = Command::MarkDown {
        nodes: vec![control.some_follower()],
        promotions: Vec::new(),
        at: NOW,
    };
    control.apply(&down).unwrap();
    let Update::Delta(delta) = update(&mut watch).await.unwrap() else {
        panic!("a client with the current epoch got the whole topology");
    };
    assert_eq!(delta.nodes[0].status(), proto::NodeStatus::Down);
    let bytes = delta.encoded_len();
    let rows = delta.rows.len();
    assert!((128..=384).contains(&rows), "{rows}");
    assert!(bytes <= 128 * rows, "{bytes} bytes for {rows} rows");
}

#[tokio::test]
async fn a_client_that_does_not_read_skips_epochs() {
    let served = Cluster::default().serve().await;
    let mut parts = first();
    served.node.control.show(built(&parts));
    let stuck = served.grpc().await;
    let reading = served.grpc().await;
    let mut stuck_watch = open(&stuck, 1).await.unwrap();
    let mut reading_watch = open(&reading, 1).await.unwrap();
    let mut client = proto::Topology::default();
    // A new name forces the server to send the whole topology, so the update for each epoch has 256
    // KiB.
    for epoch in 2..=100 {
        parts.epoch = Epoch(epoch);
        parts.name = "n".repeat(256 << 10) + &epoch.to_string();
        served.node.control.show(built(&parts));
        apply(&mut client, update(&mut reading_watch).await.unwrap());
        assert_eq!(client.epoch, epoch);
    }
    let mut client = proto::Topology::default();
    let mut received = 0;
    while client.epoch < 100 {
        apply(&mut client, update(&mut stuck_watch).await.unwrap());
        received += 1;
    }
    // The client's flow-control window of 2 MiB holds 8 updates. The server buffered at most 3
    // more, and then sent the newest topology.
    assert!(received <= 12, "{received}");
}

#[tokio::test]
async fn a_watch_sends_keep_alives_and_ends_with_the_reason() {
    let mut cluster = Cluster::default();
    cluster.limits.keep_alive_interval = Duration::from_millis(20);
    cluster.limits.watchers = 1;
    let served = cluster.serve().await;
    let grpc = served.grpc().await;
    let node = &served.node;
    let epoch = node.control.view_epoch();

    let mut watch = open(&grpc, epoch).await.unwrap();
    let refused = open(&grpc, epoch).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    // Commands that leave the topology unchanged do not postpone the keep-alive.
    let writes = async {
        loop {
            let write = Command::write_data("k".into(), Some([1].into()), Expected::Any);
            node.control.apply(&write).unwrap();
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        message = next(&mut watch) => assert_eq!(message.unwrap().unwrap().update, None),
        () = writes => {}
    }

    *node.access.lock().unwrap() = Access::Unauthenticated("revoked".into());
    let revoked = update(&mut watch).await.unwrap_err();
    assert_eq!(revoked.code(), Code::Unauthenticated);
    *node.access.lock().unwrap() = Access::Open;

    let mut watch = open(&grpc, epoch).await.unwrap();
    node.inner.local.phase.send_replace(Phase::Left);
    let removed = update(&mut watch).await.unwrap_err();
    assert_eq!(removed.code(), Code::Unavailable);
    assert!(removed.message().contains("no longer a member"));
    node.inner.local.phase.send_replace(Phase::Member);

    let mut watch = open(&grpc, epoch).await.unwrap();
    assert!(served.server.shutdown(Duration::from_secs(30)).await);
    let stopped = update(&mut watch).await.unwrap_err();
    assert_eq!(stopped.code(), Code::Unavailable);
    assert_eq!(stopped.message(), "this node is shutting down");
}
