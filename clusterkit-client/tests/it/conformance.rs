//! Runs the client on `conformance/cases.json`, which the clients in all languages must pass.
//!
//! The cases have the messages of the gRPC interface. This client uses HTTP, so `document` and
//! `event` translate them.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_client::http::{HttpClient, HttpRequest};
use clusterkit_client::{
    CallError, CallFailure, CallOutcome, Client, DefaultRouting, Epoch, HttpSource,
    HttpSourceTimeouts, ReadFrom, RouteRequest, RoutingPolicy, SourceError, Topology, TopologyFeed,
    TopologySource,
};
use clusterkit_http::api::TopologyDocument;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tonic::metadata::MetadataKey;
use tonic::{Code, Status};

use crate::node::{dead_address, read_head, soon, virtual_now};

/// A timeout or interval that no case reaches.
const NEVER: Duration = Duration::from_secs(3_600);

/// Reads the JSON file at `path`, which is relative to the directory of the cases.
fn read(path: &str) -> Value {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../conformance");
    serde_json::from_slice(&std::fs::read(directory.join(path)).unwrap()).unwrap()
}

/// Returns the entries of a list that must exist.
fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

/// Returns the entries of a repeated field, which is left out if it is empty.
fn repeated(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn members(message: &Value) -> Vec<Value> {
    let member = |node: &Value| {
        let status = text(&node["status"]).replace("NODE_STATUS_", "");
        json!({
            "id": node["id"], "raft_id": node["raft_id"], "address": node["address"],
            "status": status.to_lowercase(),
            "name": "", "weight": 1, "disk": "0".repeat(32), "incarnation": 1, "joined_at": 0,
            "status_since": 0,
        })
    };
    repeated(&message["nodes"]).iter().map(member).collect()
}

/// Translates a `Topology` message to the document of `/v1/topology`.
fn document(message: &Value) -> Value {
    let position = |id: &Value| {
        let mut nodes = list(&message["nodes"]).iter();
        let found = nodes.position(|node| node["raft_id"] == *id);
        found.map_or_else(|| json!(-1), Value::from)
    };
    let positions = |ids: &Value| repeated(ids).iter().map(position).collect::<Value>();
    let rows = || list(&message["rows"]).iter();
    let sparse = |field: &str| -> Value {
        let entry = |row: &Value| (row["partition"].to_string(), positions(&row[field]));
        rows().map(entry).collect()
    };
    let mut hash = message["hash"].clone();
    hash["modulo"] = hash["partition_count"].clone();
    hash["format"] = json!("partition-%d");
    json!({
        "cluster": message["cluster"], "generation": message["generation"],
        "epoch": message["epoch"],
        "name": "", "replication_factor": 3, "hash": hash, "nodes": members(message),
        "primaries": rows().map(|row| position(&row["primary"])).collect::<Value>(),
        "replicas": rows().map(|row| positions(&row["replicas"])).collect::<Value>(),
        "epochs": rows().map(|row| row["epoch"].clone()).collect::<Value>(),
        "behind": sparse("behind"), "joining": sparse("joining"),
    })
}

/// Translates a `WatchResponse` message to an event of `/v1/watch`.
fn event(message: &Value) -> String {
    if let Some(topology) = message.get("topology") {
        return format!("event: topology\ndata: {}\n\n", document(topology));
    }
    let Some(delta) = message.get("delta") else {
        return ": keep-alive\n\n".to_owned();
    };
    let row = |row: &Value| {
        let [replicas, behind, joining] =
            ["replicas", "behind", "joining"].map(|field| repeated(&row[field]));
        let partition = &row["partition"];
        let epoch = &row["epoch"];
        let primary = &row["primary"];
        json!([partition, epoch, primary, replicas, behind, joining])
    };
    let mut data = delta.clone();
    data["nodes"] = members(delta).into();
    data["rows"] = repeated(&delta["rows"]).iter().map(row).collect();
    format!("event: delta\ndata: {data}\n\n")
}

fn topology(message: &Value) -> Arc<Topology> {
    let document: TopologyDocument = serde_json::from_value(document(message)).unwrap();
    Arc::new(document.to_topology().unwrap())
}

/// Starts a server that sends `response` to its first request, and keeps the connection open until
/// it is dropped.
async fn respond_once(response: String) -> (String, JoinSet<()>) {
    let address = dead_address();
    let listener = TcpListener::bind(&address).await.unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_head(&mut stream).await.unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
        pending::<()>().await;
    });
    (address, server)
}

/// A source that stands for all nodes of a case.
#[derive(Clone, Debug)]
struct Nodes(Arc<Mutex<Script>>);

#[derive(Debug)]
struct Script {
    topology: Arc<Topology>,
    fetches: u32,
    /// The server of the first watch, and where its reads are reported. All other watches stay
    /// silent.
    stream: Option<(String, UnboundedSender<()>)>,
}

impl Nodes {
    async fn connect(
        topology: Arc<Topology>,
        stream: Option<(String, UnboundedSender<()>)>,
    ) -> (Self, Client) {
        let nodes = Self(Arc::new(Mutex::new(Script {
            topology,
            fetches: 0,
            stream,
        })));
        let builder = Client::builder(["a.invalid:8080"]).source(nodes.clone());
        let client = builder.verify_interval(NEVER).connect().await.unwrap();
        (nodes, client)
    }
}

#[async_trait]
impl TopologySource for Nodes {
    async fn fetch(
        &self,
        _: &str,
        _: Option<&Arc<Topology>>,
    ) -> Result<Option<Arc<Topology>>, SourceError> {
        let mut script = self.0.lock().unwrap();
        script.fetches += 1;
        Ok(Some(Arc::clone(&script.topology)))
    }

    async fn watch(
        &self,
        _: &str,
        base: Arc<Topology>,
    ) -> Result<Box<dyn TopologyFeed>, SourceError> {
        let stream = self.0.lock().unwrap().stream.take();
        let Some((address, reads)) = stream else {
            return pending().await;
        };
        let source = HttpSource::new(HttpSourceTimeouts {
            request: NEVER,
            idle_timeout: NEVER,
        });
        let feed = source.watch(&address, base).await?;
        Ok(Box::new(ObservedFeed { feed, reads }))
    }
}

/// Reports each read. When the client drops the feed, the channel closes.
struct ObservedFeed {
    feed: Box<dyn TopologyFeed>,
    reads: UnboundedSender<()>,
}

#[async_trait]
impl TopologyFeed for ObservedFeed {
    async fn next(&mut self) -> Result<Arc<Topology>, SourceError> {
        self.reads.send(()).unwrap();
        self.feed.next().await
    }
}

#[tokio::test]
async fn keys_have_the_partitions_of_the_vectors() {
    let cases = read("cases.json");
    let vectors = read(text(&cases["hash_vectors"]));
    let initial = topology(&cases["topologies"]["initial"]);
    let partition = async |algorithm: &str, count: usize, key: &[u8]| {
        let mut parts = initial.parts();
        parts.hash = algorithm.parse().unwrap();
        parts.rows.resize(count, Default::default());
        let (_, client) = Nodes::connect(Arc::new(Topology::new(parts).unwrap()), None).await;
        client.call(key).partition().value()
    };
    for vector in list(&vectors["vectors"]) {
        let hex = text(&vector["key_hex"]);
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let key: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        for (count, expected) in vector["partitions"].as_object().unwrap() {
            let found = partition(text(&vector["algorithm"]), count.parse().unwrap(), &key).await;
            assert_eq!(*expected, found, "{vector}");
        }
    }
    for group in list(&vectors["groups"]) {
        for (algorithm, expected) in group["partitions"].as_object().unwrap() {
            let key = text(&group["key"]).as_bytes();
            let found = partition(&format!("{algorithm}+groups"), 64, key).await;
            assert_eq!(*expected, found, "{group}");
        }
    }
}

fn routes(topology: &Topology) -> Value {
    let route = |partition| {
        let mut readers = Vec::new();
        let request = RouteRequest::new(topology, partition, ReadFrom::PrimaryFirst, 0);
        DefaultRouting::default().route(&request, &mut readers);
        let readers = readers
            .iter()
            .map(|candidate| topology.member(candidate.node).unwrap());
        json!({
            "epoch": topology.partition_epoch(partition),
            "primary": topology.primary(partition).map(|node| &node.id),
            "readers": readers.map(|node| node.id.as_str()).collect::<Value>(),
        })
    };
    topology.partitions().map(route).collect()
}

#[tokio::test]
async fn watches_end_with_the_expected_routes() {
    let cases = read("cases.json");
    for case in list(&cases["watches"]) {
        let name = text(&case["name"]);
        let messages = list(&case["messages"]);
        let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";
        let events: String = messages.iter().map(event).collect();
        let (address, _server) = respond_once(format!("{head}{events}")).await;
        let (reporter, mut reads) = unbounded_channel();
        let initial = topology(&cases["topologies"]["initial"]);
        let (_, client) = Nodes::connect(initial, Some((address, reporter))).await;

        for _update in messages.iter().filter(|message| **message != json!({})) {
            assert!(soon(reads.recv()).await.is_some(), "{name}: ended early");
        }
        // After the last update, the client either reads again or drops the stream.
        let is_dropped = soon(reads.recv()).await.is_none();
        assert_eq!(case["open_again"], is_dropped, "{name}");
        let topology = client.topology();
        let nodes = topology.nodes().iter();
        let addresses: BTreeMap<_, _> = nodes
            .map(|node| (node.id.as_str(), &*node.address))
            .collect();
        assert_eq!(case["epoch"], topology.epoch().value(), "{name}");
        assert_eq!(case["addresses"], json!(addresses), "{name}");
        assert_eq!(case["routes"], routes(&topology), "{name}");
    }
}

fn outcome(case: &Value) -> CallOutcome {
    match text(&case["outcome"]) {
        "moved" => CallOutcome::Moved {
            epoch: case["epoch"].as_u64().map(Epoch),
        },
        "unavailable" => CallOutcome::Unavailable,
        "unknown" => CallOutcome::Unknown,
        "fatal" => CallOutcome::Fatal,
        other => panic!("unknown outcome {other}"),
    }
}

#[tokio::test]
async fn statuses_have_the_expected_outcomes() {
    let cases = read("cases.json");
    for case in list(&cases["http_statuses"]) {
        let status = &case["status"];
        let body = case["body"].as_str().unwrap_or_default();
        let length = body.len();
        let headers = case["headers"].as_object().into_iter().flatten();
        let headers = headers.map(|(name, value)| format!("{name}: {}\r\n", text(value)));
        let headers = headers.collect::<Vec<_>>().concat();
        let response =
            format!("HTTP/1.1 {status} \r\n{headers}content-length: {length}\r\n\r\n{body}");
        let (address, _server) = respond_once(response).await;
        let http = HttpClient::default();
        let request = HttpRequest::get("/").timeout(NEVER);
        let response = soon(http.send(&address, request)).await.unwrap();
        let error = response.require_success(&address).unwrap_err();
        assert_eq!(error.outcome(), outcome(case), "{case}");
    }
    for case in list(&cases["grpc_statuses"]) {
        let code = i32::try_from(case["code"].as_i64().unwrap()).unwrap();
        let mut status = Status::new(Code::from_i32(code), "");
        for (name, value) in case["trailers"].as_object().into_iter().flatten() {
            let name = MetadataKey::from_bytes(name.as_bytes()).unwrap();
            let value = text(value).parse().unwrap();
            status.metadata_mut().insert(name, value);
        }
        assert_eq!(status.outcome(), outcome(case), "{case}");
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?}")]
struct Failure(CallOutcome);

impl CallFailure for Failure {
    fn outcome(&self) -> CallOutcome {
        self.0
    }
}

/// The clock is paused, so it advances only while the call backs off.
#[tokio::test(start_paused = true)]
async fn calls_take_the_expected_steps() {
    let cases = read("cases.json");
    let named = |name: &Value| topology(&cases["topologies"][text(name)]);
    for case in list(&cases["calls"]) {
        let name = text(&case["name"]);
        let times = |step: &Value| step["times"].as_u64().unwrap_or(1);
        let steps = list(&case["attempts"]).iter();
        let steps: Vec<&Value> = steps
            .flat_map(|step| (0..times(step)).map(move |_| step))
            .collect();
        let (nodes, client) = Nodes::connect(named(&case["topology"]), None).await;
        let call = client
            .call(text(&cases["key"]).as_bytes())
            .idempotent(case["idempotent"] == true)
            .deadline(Duration::from_millis(case["deadline_ms"].as_u64().unwrap()))
            .read_from(match text(&case["read_from"]) {
                "primary" => ReadFrom::Primary,
                "primary_first" => ReadFrom::PrimaryFirst,
                other => panic!("unknown read_from {other}"),
            });

        // The time and the number of fetches at each attempt.
        let mut seen = Vec::new();
        let result = call.send(|target| {
            let step = steps.get(seen.len());
            let step = step.unwrap_or_else(|| panic!("{name}: too many attempts"));
            assert_eq!(step["node"], target.id().as_str(), "{name}");
            let mut script = nodes.0.lock().unwrap();
            seen.push((virtual_now(), script.fetches));
            if let Some(then) = step.get("then") {
                script.topology = named(then);
            }
            ready(match text(&step["outcome"]) {
                "ok" => Ok(()),
                _ => Err(Failure(outcome(step))),
            })
        });
        let result = match result.await {
            Ok(()) => "ok",
            Err(CallError::Refused { .. }) => "refused",
            Err(CallError::Unknown { .. }) => "unknown",
            Err(CallError::Unserved { .. }) => "unserved",
            Err(CallError::NoTarget { .. }) => "no_target",
            Err(other) => panic!("{name}: {other}"),
        };

        let step_after = |at: usize| {
            let Some(next) = seen.get(at + 1) else {
                return "end";
            };
            match (next.0 > seen[at].0, next.1 > seen[at].1) {
                (false, false) => "next_candidate",
                (false, true) => "refresh",
                (true, true) => "back_off",
                (true, false) => "a backoff without a fetch",
            }
        };
        let taken: Vec<&str> = (0..seen.len()).map(step_after).collect();
        let expected: Vec<&str> = steps.iter().map(|step| text(&step["next"])).collect();
        assert_eq!((taken, result), (expected, text(&case["result"])), "{name}");
    }
}
