//! gRPC on the port of a real node. The tests of `clusterkit-http` cover the details of each
//! method.

use std::assert_matches;
use std::sync::Arc;

use clusterkit::Options;
use clusterkit::admin::{Grant, Permission};
use clusterkit::net::TcpNetwork;
use clusterkit_tls::TlsNetwork;
use tonic::Code;
use tonic_health::pb::HealthCheckResponse;
use tonic_health::pb::health_check_response::ServingStatus;

use crate::grpc_client::proto::locate_request::Target;
use crate::grpc_client::proto::watch_response::Update;
use crate::grpc_client::{GrpcClient, next, proto};
use crate::support::Nodes;

const CHECK: &str = "/grpc.health.v1.Health/Check";

fn put(key: &str) -> proto::PutDataRequest {
    proto::PutDataRequest {
        key: key.into(),
        value: "value".into(),
        expected_version: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_node_serves_grpc_only_if_it_is_switched_on() {
    let mut cluster = Nodes::none();
    let on = |options: Options| options.partitions(8).grpc(true);
    cluster.add("node-1", on).await.unwrap();
    let node = cluster.nodes[0].clone();
    let grpc = GrpcClient::connect(&TcpNetwork::default(), node.address()).await;
    let watch = grpc.open::<proto::WatchResponse>("Watch", ()).await;
    let mut watch = watch.unwrap();
    let first = next(&mut watch).await.unwrap().unwrap().update;
    assert_matches!(first, Some(Update::Topology(_)));

    cluster
        .add("node-2", |options| options.partitions(8))
        .await
        .unwrap();
    cluster.settled().await;
    loop {
        let nodes = match next(&mut watch).await.unwrap().unwrap().update {
            Some(Update::Topology(topology)) => topology.nodes,
            Some(Update::Delta(delta)) => delta.nodes,
            None => continue,
        };
        if nodes.iter().any(|node| node.id == "node-2") {
            break;
        }
    }
    let target = Some(Target::Key("user:7".into()));
    let located = grpc.call::<proto::LocateResponse>("Locate", proto::LocateRequest { target });
    let located = located.await.unwrap();
    assert_eq!(located.partition, node.partition(b"user:7").0);
    grpc.call::<()>("PutData", put("k")).await.unwrap();
    assert!(node.get_data("k").is_some());

    let off = GrpcClient::connect(&TcpNetwork::default(), cluster.nodes[1].address()).await;
    let unserved = off.call::<()>(CHECK, ()).await.unwrap_err();
    assert!(unserved.message().contains("503"), "{unserved}");

    cluster.stop().await;
    let ended = loop {
        if let Err(status) = next(&mut watch).await.map(Option::unwrap) {
            break status;
        }
    };
    assert_eq!(ended.code(), Code::Unavailable, "{ended}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secured_node_serves_what_the_token_allows() {
    let mut cluster = Nodes::none();
    let secured = |options: Options| options.partitions(8).secure().plain_reads().grpc(true);
    cluster.add("node-1", secured).await.unwrap();
    cluster.settled().await;
    let node = &cluster.nodes[0];

    let plain = GrpcClient::connect(&TcpNetwork::default(), node.address()).await;
    let health: HealthCheckResponse = plain.call(CHECK, ()).await.unwrap();
    assert_eq!(health.status(), ServingStatus::Serving);
    let refused = plain.call::<()>("GetTopology", ()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);

    let admin = node.admin();
    let token = admin.create_token(Grant::Use(Permission::Read), "reader");
    let token = token.await.unwrap();
    let network = TlsNetwork::with_token(Arc::new(TcpNetwork::default()), &token).unwrap();
    let grpc = GrpcClient::connect(&network, node.address()).await;
    let status: proto::GetStatusResponse = grpc.call("GetStatus", ()).await.unwrap();
    assert_eq!(status.nodes.unwrap().total, 1);
    let refused = grpc.call::<()>("PutData", put("k")).await.unwrap_err();
    let message = "the request needs `data`; this token has `read`";
    assert_eq!(refused.message(), message);

    admin.revoke_token("reader").await.unwrap();
    node.read_barrier().await.unwrap();
    let refused = grpc.call::<()>("GetStatus", ()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    cluster.stop().await;
}
