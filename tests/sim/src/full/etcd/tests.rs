//! Sends the same calls to the model and to a real etcd, and compares the responses.

#[path = "../../../../etcd_server.rs"]
mod etcd_server;

use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::net::{Destination, Expect, TcpNetwork};
use clusterkit_http::http2::Http2Connection;
use clusterkit_sim::Rng;
use etcd_server::EtcdServer;
use futures_util::{StreamExt, stream};
use hyper::http::uri::PathAndQuery;
use tokio::sync::watch;
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::messages::{
    COMPARE_MOD, COMPARE_VALUE, Compare, DeleteRangeRequest, Event, NO_DELETE, PutRequest,
    RangeRequest, RequestOp, SORT_BY_MOD, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use super::server::Server;
use super::site::{Routes, listen};
use super::store::Store;

const KEYS: [&str; 6] = ["/a", "/a/1", "/a/2", "/a/3", "/b/1", "/b/2"];

/// A connection to the model or to etcd.
struct Client(Grpc<Http2Connection>);

impl Client {
    async fn connect(port: u16) -> Self {
        let to = Destination {
            host: "127.0.0.1",
            port,
            expect: Expect::Any,
        };
        let connection = Http2Connection::open(&*TcpNetwork::shared(), &to).await;
        Self(Grpc::new(connection.unwrap()))
    }

    async fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse, (Code, String)> {
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
        let response = self
            .0
            .unary(request(txn.clone()), path, ProstCodec::default());
        let refusal = |status: Status| (status.code(), status.message().to_owned());
        response
            .await
            .map(tonic::Response::into_inner)
            .map_err(refusal)
    }

    async fn watch(&mut self, watch: &WatchCreateRequest) -> Streaming<WatchResponse> {
        let create_request = Some(watch.clone());
        let requests = stream::iter([WatchRequest { create_request }]).chain(stream::pending());
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let response = self
            .0
            .streaming(request(requests), path, ProstCodec::default());
        let mut responses: Streaming<WatchResponse> = response.await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        responses
    }
}

fn request<M>(message: M) -> Request<M> {
    let mut request = Request::new(message);
    let value = AsciiMetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", value);
    request
}

fn put(key: &'static str, value: impl Into<Bytes>) -> RequestOp {
    let key = key.into();
    let value = value.into();
    RequestOp {
        put: Some(PutRequest { key, value }),
        ..RequestOp::default()
    }
}

fn only(operation: RequestOp) -> TxnRequest {
    TxnRequest {
        success: vec![operation],
        ..TxnRequest::default()
    }
}

fn draw_range(rng: &mut Rng) -> (Bytes, Bytes) {
    let key = KEYS[rng.index(KEYS.len())];
    let (start, end) = [(key, ""), (key, ""), ("/a/", "/a0"), ("/a/2", "/b/2")][rng.index(4)];
    (start.into(), end.into())
}

/// Draws reads around one write. etcd refuses a transaction that changes a key twice.
fn draw_operations(rng: &mut Rng, revision: u64) -> Vec<RequestOp> {
    let mut operations = vec![RequestOp::default(); 3];
    for at in [0, 2] {
        let (key, range_end) = draw_range(rng);
        let is_sorted = rng.chance(500);
        operations[at].range = Some(RangeRequest {
            key,
            range_end,
            limit: rng.below(3).cast_signed(),
            sort_order: is_sorted.into(),
            sort_target: if is_sorted { SORT_BY_MOD } else { 0 },
            min_mod_revision: revision.saturating_sub(rng.below(30)).cast_signed(),
        });
    }
    if rng.chance(750) {
        operations[1] = put(KEYS[rng.index(KEYS.len())], rng.below(3).to_string());
    } else {
        let (key, range_end) = draw_range(rng);
        let prev_kv = rng.chance(500);
        operations[1].delete_range = Some(DeleteRangeRequest {
            key,
            range_end,
            prev_kv,
        });
    }
    operations
}

fn draw_txn(rng: &mut Rng, revision: u64) -> TxnRequest {
    let compare = (0..rng.below(3)).map(|_| {
        let is_value = rng.chance(500);
        let recent = revision.saturating_sub(rng.below(6)) * rng.below(2);
        Compare {
            result: rng.below(4).try_into().unwrap(),
            target: if is_value { COMPARE_VALUE } else { COMPARE_MOD },
            key: KEYS[rng.index(KEYS.len())].into(),
            mod_revision: (!is_value).then_some(recent.cast_signed()),
            value: is_value.then(|| rng.below(3).to_string().into()),
        }
    });
    TxnRequest {
        compare: compare.collect(),
        success: draw_operations(rng, revision),
        failure: draw_operations(rng, revision),
    }
}

/// Returns the events of a watch up to `revision`, or the revision of the compaction that has ended
/// it.
async fn events(mut responses: Streaming<WatchResponse>, revision: i64) -> Result<Vec<Event>, i64> {
    let mut events = Vec::<Event>::new();
    while events
        .last()
        .and_then(|event| event.kv.as_ref())
        .is_none_or(|entry| entry.mod_revision < revision)
    {
        let response = responses.message().await.unwrap().unwrap();
        if response.canceled {
            return Err(response.compact_revision);
        }
        events.extend(response.events);
    }
    Ok(events)
}

/// The model and etcd.
struct Pair([Client; 2]);

impl Pair {
    async fn connect(model: u16, etcd: &EtcdServer) -> Self {
        Self([
            Client::connect(model).await,
            Client::connect(etcd.port(0)).await,
        ])
    }

    /// Returns the revision after `txn`.
    async fn txn(&mut self, txn: &TxnRequest) -> Option<i64> {
        let [model, etcd] = &mut self.0;
        let response = etcd.txn(txn).await;
        assert_eq!(model.txn(txn).await, response, "{txn:?}");
        Some(response.ok()?.header?.revision)
    }

    /// Compares the results of transactions, and the events of watches. The watches are created
    /// before the transactions, and start at the revisions `starts`.
    async fn exercise(&mut self, rng: &mut Rng, starts: &[i64]) -> i64 {
        let mut watches = Vec::new();
        for (&start_revision, filters) in starts
            .iter()
            .flat_map(|start| [(start, vec![]), (start, vec![NO_DELETE])])
        {
            let watch = WatchCreateRequest {
                key: "/a/".into(),
                range_end: "/a0".into(),
                start_revision,
                filters,
            };
            watches.push((self.0[0].watch(&watch).await, self.0[1].watch(&watch).await));
        }
        let mut revision = 0;
        for _ in 0..100 {
            revision = self
                .txn(&draw_txn(rng, revision))
                .await
                .unwrap()
                .cast_unsigned();
        }
        let last = self.txn(&only(put("/a/1", "last"))).await.unwrap();
        for (model, etcd) in watches {
            assert_eq!(events(model, last).await, events(etcd, last).await);
        }
        last
    }
}

async fn compare() {
    let rng = &mut Rng::new(1);
    let flags = ["--heartbeat-interval=20", "--election-timeout=200"];
    let mut etcd = EtcdServer::start(1, &flags).unwrap();
    let id_of = async |etcd: &EtcdServer| {
        let response = Client::connect(etcd.port(0))
            .await
            .txn(&TxnRequest::default())
            .await;
        response.unwrap().header.unwrap().cluster_id
    };
    let main = Server::new(Store::new(id_of(&etcd).await), rng.split("model"));
    let routes = watch::Sender::new(Routes {
        main: main.clone(),
        fork: None,
    });
    let listener = TcpNetwork::shared().bind("127.0.0.1", 0).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(listen(listener, routes.subscribe()));
    let restore = |store: Store| {
        let server = Server::new(store, Rng::new(2));
        routes.send_modify(|current| current.main = server.clone());
        server
    };

    let mut pair = Pair::connect(port, &etcd).await;
    let compacted = pair.exercise(rng, &[0, 1, 20]).await;
    etcd.compact().unwrap();
    main.change(|state| state.store.compact());
    let starts = [compacted - 1, compacted, compacted + 1];
    pair.exercise(rng, &starts).await;
    let file = etcd.snapshot().unwrap();
    let backup = main.backup();
    pair.exercise(rng, &[0]).await;

    etcd.restore(&file).unwrap();
    restore(backup.clone());
    Pair::connect(port, &etcd)
        .await
        .exercise(rng, &starts)
        .await;

    let mut fork =
        EtcdServer::start(2, &[&flags[..], &["--quota-backend-bytes=300000"]].concat()).unwrap();
    fork.restore(&file).unwrap();
    fork.leader().unwrap();
    let mut copy = backup;
    assert_ne!(copy.cluster_id, id_of(&fork).await);
    copy.cluster_id = id_of(&fork).await;
    let main = restore(copy);
    let mut pair = Pair::connect(port, &fork).await;
    pair.txn(&draw_txn(rng, 0)).await;

    // A full etcd refuses a put even in the branch that it does not take.
    while pair.0[1]
        .txn(&only(put("/c", vec![0; 200_000])))
        .await
        .is_ok()
    {}
    main.change(|state| state.is_full = true);
    let untaken = TxnRequest {
        failure: vec![put("/a", "")],
        ..TxnRequest::default()
    };
    assert_eq!(pair.txn(&untaken).await, None);

    fork.kill(1);
    main.change(|state| state.is_leaderless = true);
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    while pair.0[1].txn(&TxnRequest::default()).await.is_ok() {
        ticks.tick().await;
    }
    assert_eq!(pair.txn(&TxnRequest::default()).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_model_responds_as_a_real_etcd_does() {
    let compared = tokio::time::timeout(Duration::from_secs(300), Box::pin(compare()));
    compared.await.unwrap();
}
