//! The gRPC services, called by tonic. `grpc_watch.rs` has the method `Watch`.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use clusterkit_base::net::TcpNetwork;
use clusterkit_base::transport::RpcKind;
use clusterkit_core::config::DATA_VALUE_MAX_BYTES;
use clusterkit_core::id::{RaftId, TokenId};
use clusterkit_core::security::{Permission, Principal};
use clusterkit_http::api::v1::{LocateDocument, StatusDocument};
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_http::tower::TowerHandler;
use clusterkit_http::{Method, headers};
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc::unbounded_channel;
use tonic::{Code, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use super::fixture::{CLUSTER, Cluster, Served};
use super::grpc_client::proto::locate_request::Target;
use super::grpc_client::{GrpcClient, next, proto};
use crate::security::access::Access;

const CHECK: &str = "/grpc.health.v1.Health/Check";
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
const REFLECTION: [&str; 2] = [
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

impl Served {
    pub(crate) async fn grpc(&self) -> GrpcClient {
        GrpcClient::connect(&TcpNetwork::default(), &self.address).await
    }
}

fn trailer<'a>(status: &'a Status, name: &str) -> &'a str {
    let value = status.metadata().get(name);
    value.map_or("", |value| value.to_str().unwrap())
}

fn peer_headers() -> Vec<(&'static str, String)> {
    vec![
        (headers::WIRE, "1".into()),
        (headers::CLUSTER, CLUSTER.to_string()),
        (headers::FROM, "2".into()),
    ]
}

#[tokio::test]
async fn each_method_and_caller_gets_the_same_verdict_as_over_http() {
    let served = Cluster::default().serve().await;
    let mut grpc = served.grpc().await;
    let http = HttpClient::default();
    grpc.metadata = peer_headers();
    // An authorised request fails because this key is too long, and so changes nothing.
    let long_key = "k".repeat(513);
    let data = format!("/v1/data/{long_key}");
    let mut methods = Vec::from_iter(
        [
            ("GetTopology", Method::Get, "/v1/topology"),
            ("Watch", Method::Get, "/v1/watch"),
            ("Locate", Method::Get, "/v1/locate"),
            ("GetStatus", Method::Get, "/v1/status"),
            ("GetData", Method::Get, &data),
            ("PutData", Method::Put, &data),
            ("DeleteData", Method::Delete, &data),
            ("ListData", Method::Get, "/v1/data"),
            (CHECK, Method::Get, "/v1/ready"),
            (HEALTH_WATCH, Method::Get, "/v1/ready"),
            (REFLECTION[0], Method::Get, "/v1/topology"),
            (REFLECTION[1], Method::Get, "/v1/topology"),
        ]
        .map(|(rpc, method, path)| (rpc.to_owned(), method, path.to_owned())),
    );
    methods.extend(RpcKind::ALL.iter().map(|kind| {
        let rpc = format!("/clusterkit.v1.Peer/{kind:?}");
        (rpc, Method::Post, format!("/peer/v1/{kind}"))
    }));
    let token = TokenId::from_bytes([1; 32]);
    let principals = [
        Principal::Member(RaftId(2)),
        Principal::Member(RaftId(3)),
        Principal::Newer(RaftId(2)),
        Principal::Former(RaftId(2)),
        Principal::Joining(token),
        Principal::Client(Permission::Read, token),
        Principal::Client(Permission::Data, token),
        Principal::Client(Permission::Operate, token),
    ];
    let others = [
        Access::Open,
        Access::Plain { may_read: false },
        Access::Plain { may_read: true },
        Access::Anonymous { may_read: false },
        Access::Anonymous { may_read: true },
        Access::Unauthenticated("revoked".into()),
        Access::Later("too new".into()),
    ];
    let mut seen = Vec::new();
    for access in principals.map(Access::Known).into_iter().chain(others) {
        *served.node.access.lock().unwrap() = access.clone();
        for (rpc, method, path) in &methods {
            let mut request = HttpRequest::new(*method, path).header("accept", "application/json");
            for (name, value) in peer_headers() {
                request = request.header(name, value);
            }
            let response = http.send(&served.address, request).await.unwrap();
            let expected = response
                .problem()
                .map_or("", |problem| problem.code.as_str());

            let mut message = proto::GetDataRequest::default();
            if rpc.ends_with("Data") {
                message.key.clone_from(&long_key);
            }
            let opened = grpc.open::<()>(rpc, message).await;
            let status = opened.err().unwrap_or_else(|| Status::ok(""));
            let code = trailer(&status, headers::CODE);
            assert_eq!(code, expected, "{rpc} by {access:?}: {status}");
            seen.push((response.status(), i32::from(status.code())));
        }
    }
    seen.sort_unstable();
    seen.dedup();
    let statuses = [
        (200, Code::Ok),
        (400, Code::InvalidArgument),
        (401, Code::Unauthenticated),
        (403, Code::PermissionDenied),
        (503, Code::Unavailable),
    ];
    assert_eq!(seen, statuses.map(|(http, grpc)| (http, i32::from(grpc))));
}

#[tokio::test]
async fn topology_locate_and_status_agree_with_their_documents() {
    let served = Cluster::default().serve().await;
    let grpc = served.grpc().await;
    let http = HttpClient::default();
    let epoch = served.node.control.view_epoch();
    let get = async |known_epoch| {
        let request = proto::GetTopologyRequest { known_epoch };
        let response = grpc.call::<proto::GetTopologyResponse>("GetTopology", request);
        response.await.unwrap().topology
    };
    assert_eq!(get(epoch).await, None);
    let topology = get(0).await.unwrap();
    assert_eq!(topology.cluster, CLUSTER.to_string());
    assert_eq!((topology.epoch, topology.replication_factor), (epoch, 3));
    let hash = proto::Hash {
        algorithm: "md5".into(),
        encoding: "big_endian_uint32".into(),
        reduce: "modulo".into(),
        seed: 0,
        partition_count: 4,
    };
    assert_eq!(topology.hash, Some(hash));
    let node = &topology.nodes[1];
    assert_eq!((&*node.id, &*node.address), ("node-2", "127.0.0.1:8081"));
    assert_eq!(node.services["kv"], "127.0.0.1:9081");
    assert_eq!(node.status(), proto::NodeStatus::Active);

    let locate = |target| {
        grpc.call::<proto::LocateResponse>(
            "Locate",
            proto::LocateRequest {
                target: Some(target),
            },
        )
    };
    for (target, query) in [
        (Target::Key("zoë".into()), "key=zo%C3%AB"),
        (Target::KeyBytes(vec![0xff, 0].into()), "key=%FF%00"),
        (Target::Partition(3), "partition=3"),
    ] {
        let request = HttpRequest::get(format!("/v1/locate?{query}"));
        let expected: LocateDocument = http.json(&served.address, request).await.unwrap();
        let located = locate(target).await.unwrap();
        assert_eq!(located.partition, expected.partition.0);
        let holders = located
            .holders
            .iter()
            .map(|holder| (&*holder.node, &holder.role));
        let expected = expected.holders.iter();
        assert!(holders.eq(expected.map(|holder| (holder.node.as_str(), &holder.role))));
    }
    let refused = locate(Target::Partition(4)).await.unwrap_err();
    let message = "partition is `4`, must be a whole number from 0 to 3";
    assert_eq!(refused.message(), message);
    assert_eq!(trailer(&refused, headers::EPOCH), epoch.to_string());

    let request = HttpRequest::get("/v1/status");
    let expected: StatusDocument = http.json(&served.address, request).await.unwrap();
    let status: proto::GetStatusResponse = grpc.call("GetStatus", ()).await.unwrap();
    assert_eq!((status.state, status.text), (expected.state, expected.text));
    assert_eq!(status.quorum.unwrap().voters, expected.quorum.voters);
    assert_eq!(status.partitions.unwrap().full, 4);

    let unknown = grpc.call::<()>("Rebalance", ()).await.unwrap_err();
    assert_eq!(unknown.code(), Code::Unimplemented);
    assert_eq!(served.api.error_count(), 2);
    let metrics = http.send(&served.address, HttpRequest::get("/metrics"));
    let metrics = String::from_utf8(metrics.await.unwrap().into_body().into()).unwrap();
    let line = r#"_count{endpoint="/clusterkit.v1.Cluster/Locate",status="4xx"} 1"#;
    assert!(metrics.contains(line), "{metrics}");
}

#[tokio::test]
async fn custom_data_is_written_conditionally_and_within_its_limits() {
    let served = Cluster::default().serve().await;
    let grpc = served.grpc().await;
    let put = async |key: &str, size: usize, expected_version| {
        let request = proto::PutDataRequest {
            key: key.into(),
            value: vec![7; size].into(),
            expected_version,
        };
        let written = grpc.call::<proto::PutDataResponse>("PutData", request);
        written
            .await
            .map(|response| response.version)
            .map_err(|status| status.code())
    };
    let get = |key: &str| {
        let key = key.into();
        let consistent = true;
        grpc.call::<proto::GetDataResponse>("GetData", proto::GetDataRequest { key, consistent })
    };
    let delete = async |key: &str, expected_version| {
        let request = proto::DeleteDataRequest {
            key: key.into(),
            expected_version,
        };
        let deleted = grpc.call::<()>("DeleteData", request).await;
        deleted.map_err(|status| status.code())
    };
    let first = put("a/1", 1, Some(0)).await.unwrap();
    assert_eq!(put("a/1", 1, Some(0)).await, Err(Code::FailedPrecondition));
    let version = put("a/1", 2, Some(first)).await.unwrap();
    let value = Bytes::from_static(&[7, 7]);
    let read = get("a/1").await.unwrap();
    assert_eq!(read, proto::GetDataResponse { value, version });

    put("a/2", DATA_VALUE_MAX_BYTES, None).await.unwrap();
    // The method refuses the first size, the server the second.
    for size in [DATA_VALUE_MAX_BYTES + 1, DATA_VALUE_MAX_BYTES * 2] {
        assert_eq!(put("a/3", size, None).await, Err(Code::ResourceExhausted));
    }
    put("b", 0, None).await.unwrap();
    let list = async |after: &str, limit| {
        let request = proto::ListDataRequest {
            prefix: "a/".into(),
            after: after.into(),
            limit,
        };
        let page = grpc.call::<proto::ListDataResponse>("ListData", request);
        let page = page.await.map_err(|status| status.code())?;
        let keys = Vec::from_iter(page.entries.into_iter().map(|entry| entry.key));
        Ok((keys.join(" "), page.has_more))
    };
    assert_eq!(list("", 0).await, Ok(("a/1 a/2".into(), false)));
    assert_eq!(list("", 1).await, Ok(("a/1".into(), true)));
    assert_eq!(list("a/1", 1).await, Ok(("a/2".into(), false)));
    assert_eq!(list("", 4_097).await, Err(Code::InvalidArgument));

    let stale = delete("a/1", Some(first)).await;
    assert_eq!(stale, Err(Code::FailedPrecondition));
    assert_eq!(delete("a/1", Some(version)).await, Ok(()));
    assert_eq!(delete("a/1", None).await, Err(Code::NotFound));
    let missing = get("ü\r\n%41").await.unwrap_err();
    assert_eq!(missing.message(), "there is no value under `ü\r\n%41`");
    served.node.lead(None);
    assert_eq!(put("b", 1, None).await, Err(Code::Unavailable));
}

#[tokio::test]
async fn compression_and_other_content_types_are_refused_as_the_protocol_requires() {
    let served = Cluster::default().serve().await;
    let send = async |kind: &str| {
        let request =
            HttpRequest::post("/clusterkit.v1.Cluster/GetStatus").header("content-type", kind);
        let compressed = request
            .header("grpc-encoding", "gzip")
            .body(&b"\x01\0\0\0\0"[..]);
        HttpClient::default()
            .send(&served.address, compressed)
            .await
            .unwrap()
    };
    let refused = send("application/grpc").await;
    let fields = ["grpc-status", "grpc-accept-encoding"].map(|name| refused.header(name));
    assert_eq!(fields, [Some("12"), Some("identity")]);
    for kind in ["application/json", "application/grpc-web"] {
        assert_eq!(send(kind).await.status(), 415, "{kind}");
    }
}

#[tokio::test]
async fn health_follows_the_readiness_of_the_node() {
    let served = Cluster::default().serve().await;
    let grpc = served.grpc().await;
    let about = |service: &str| HealthCheckRequest {
        service: service.into(),
    };
    let check = async |service| {
        let checked = grpc
            .call::<HealthCheckResponse>(CHECK, about(service))
            .await;
        checked
            .map(|response| response.status())
            .map_err(|status| status.code())
    };
    assert_eq!(check("other").await, Err(Code::NotFound));
    let watch = grpc.open::<HealthCheckResponse>(HEALTH_WATCH, about(""));
    let mut watch = watch.await.unwrap();
    for (leader, expected) in [
        (Some(1), ServingStatus::Serving),
        (None, ServingStatus::NotServing),
    ] {
        served.node.lead(leader);
        assert_eq!(check("clusterkit.v1.Cluster").await, Ok(expected));
        while next(&mut watch).await.unwrap().unwrap().status() != expected {}
    }
    assert_eq!(served.api.watcher_count(), 0);
}

#[tokio::test]
async fn reflection_responds_while_its_request_is_open() {
    let served = Cluster::default().serve().await;
    let grpc = served.grpc().await;
    // Both versions have the same messages.
    for method in REFLECTION {
        let (sender, mut requests) = unbounded_channel();
        let requests = stream::poll_fn(move |context| requests.poll_recv(context));
        let requests = requests.map(|request| ServerReflectionRequest {
            host: String::new(),
            message_request: Some(request),
        });
        let responses = grpc.exchange::<ServerReflectionResponse>(method, requests);
        let mut responses = responses.await.unwrap();
        let mut send = async |request| {
            sender.send(request).unwrap();
            let response = next(&mut responses).await.unwrap().unwrap();
            response.message_response.unwrap()
        };
        let listed = send(MessageRequest::ListServices(String::new())).await;
        let MessageResponse::ListServicesResponse(listed) = listed else {
            panic!("{listed:?}");
        };
        assert_eq!(listed.service[0].name, "clusterkit.v1.Cluster");
        let peer = RpcKind::ALL.iter();
        let peer = peer.map(|kind| format!("clusterkit.v1.Peer.{kind:?}"));
        for symbol in listed
            .service
            .into_iter()
            .map(|service| service.name)
            .chain(peer)
        {
            let file = send(MessageRequest::FileContainingSymbol(symbol)).await;
            assert_matches!(file, MessageResponse::FileDescriptorResponse(_));
        }
        drop(sender);
        assert_eq!(next(&mut responses).await.unwrap(), None);
    }
}

#[tokio::test]
async fn with_grpc_off_only_the_service_peer_is_the_nodes() {
    let cluster = Cluster {
        grpc: false,
        ..Cluster::default()
    };
    let served = cluster.serve().await;
    let mut grpc = served.grpc().await;
    let reflection = grpc.exchange::<()>(REFLECTION[0], stream::pending::<()>());
    let unserved = next(&mut reflection.await.unwrap()).await.unwrap_err();
    assert!(unserved.message().contains("503"), "{unserved}");
    let off = grpc.call::<()>("GetTopology", ()).await.unwrap_err();
    assert_eq!(off.code(), Code::Unimplemented);

    let (reporter, health) = tonic_health::server::health_reporter();
    let serving = tonic_health::ServingStatus::Serving;
    reporter.set_service_status("shop", serving).await;
    served
        .node
        .inner
        .program
        .store(Some(Arc::new(Arc::new(TowerHandler::new(health, 100)))));
    let service = "shop".into();
    let checked = grpc.call::<HealthCheckResponse>(CHECK, HealthCheckRequest { service });
    assert_eq!(checked.await.unwrap().status(), ServingStatus::Serving);
    let status = grpc.call::<()>("GetStatus", ()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);

    let vote = "/clusterkit.v1.Peer/PreVote";
    let body = Bytes::from(vec![9; 3 << 20]);
    let message = proto::PeerMessage { body };
    let refused = grpc.call::<()>(vote, message.clone()).await.unwrap_err();
    assert_eq!(trailer(&refused, headers::CODE), "wire_mismatch");
    assert_eq!(served.node.peers.0.load(Ordering::SeqCst), 0);
    grpc.metadata = peer_headers();
    let echoed: proto::PeerMessage = grpc.call(vote, message.clone()).await.unwrap();
    assert!(echoed == message);
}
