//! A replicated key-value service with the paths of the example servers of earlier releases.
//!
//! The data of one partition is a map ([`Records`]). `clusterkit-replica` copies it to other nodes, and `OwnerLayer` sends
//! each request to the node that owns its key. Clients use the port announced as `kv`, otherwise that of the cluster.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Bytes, to_bytes};
use axum::extract::{DefaultBodyLimit, Extension, Request, State as Of};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state, map_request_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use clap::ValueEnum;
use clusterkit::{ClusterKit, Epoch, Options, PartitionId};
use clusterkit_http::headers::EPOCH;
use clusterkit_http::input;
use clusterkit_http::query::{Query, escape, escape_bytes};
use clusterkit_http::server::{RunningServer, Server, ServerLimits};
use clusterkit_http::tower::TowerHandler;
use clusterkit_replica::{
    Error, Fresh, InMemory, OwnedKey, OwnerLayer, Position, Replica, State, Write,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::legacy_store::refuse_lone_file;

/// The name under which nodes announce the address of the service.
const SERVICE: &str = "kv";
/// An escaped key of this length fits into the head of a request.
const KEY_MAX_BYTES: usize = 4_096;
/// The largest value, in bytes. With its key, it fits into one operation of the replica.
pub const VALUE_MAX_BYTES: usize = 8 << 20;
/// The largest request body: a JSON document whose value is escaped to twice its size.
const BODY_MAX_BYTES: usize = 2 * VALUE_MAX_BYTES + (64 << 10);
/// How long requests may take after the node has stopped.
const DRAIN_LIMIT: Duration = Duration::from_millis(200);
const RAW: &str = "application/octet-stream";
/// Reads the copy of this node as it is.
const COPY: Fresh = Fresh::After(Position::START);

/// The records of one partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Records(BTreeMap<String, Bytes>);

/// A change of one record.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Op {
    /// Sets the value of a key.
    Set(String, Bytes),
    /// Deletes a key.
    Delete(String),
}

impl State for Records {
    type Op = Op;
    type Answer = ();

    fn apply(&mut self, write: Write<Op>) {
        match write.op {
            Op::Set(key, value) => drop(self.0.insert(key, value)),
            Op::Delete(key) => drop(self.0.remove(&key)),
        }
    }

    fn is_delete(op: &Op) -> bool {
        matches!(op, Op::Delete(_))
    }
}

type Kv = Replica<InMemory<Records>>;
type Owned = Extension<OwnedKey>;

/// Returns the parameter `name` of a request, empty if it has none.
fn parameter<'a>(uri: &'a Uri, name: &str) -> Cow<'a, str> {
    let query = Query::new(uri.query().unwrap_or_default());
    query.text(name).unwrap_or_default()
}

#[derive(Serialize)]
struct Stored<'a> {
    status: &'a str,
    node_id: &'a str,
    node: &'a str,
    role: &'a str,
    partition: PartitionId,
    version: String,
    token: Epoch,
}

#[derive(Deserialize)]
struct Document {
    key: String,
    value: String,
}

async fn set(kv: Of<Kv>, owned: Owned, uri: Uri, value: Bytes) -> Result<Response, Error> {
    let op = Op::Set(parameter(&uri, "key").into(), value);
    let position = kv.write(owned.partition(), op).await?.position;
    let stored = Stored {
        status: "ok",
        node_id: kv.cluster().node_id().as_str(),
        node: kv.cluster().node_id().as_str(),
        role: "primary",
        partition: owned.partition(),
        version: position.to_string(),
        token: owned.epoch(),
    };
    Ok(Json(stored).into_response())
}

async fn delete(kv: Of<Kv>, owned: Owned, uri: Uri) -> Result<Json<Value>, Error> {
    let (key, id) = (parameter(&uri, "key").into(), kv.cluster().node_id());
    kv.write(owned.partition(), Op::Delete(key)).await?;
    Ok(Json(json!({"status": "deleted", "node_id": id})))
}

/// Returns the raw value. [`encode_response`] turns it into JSON.
async fn find(kv: Of<Kv>, owned: Option<Owned>, uri: Uri) -> Result<Response, Error> {
    let key = &*parameter(&uri, "key");
    let partition = kv.partition(key.as_bytes());
    let fresh = owned.map_or(COPY, |_| Fresh::Latest);
    let record = kv.read(partition, fresh, |records| records.0.get(key).cloned());
    Ok(match record.await? {
        Some(value) => value.into_response(),
        None => (StatusCode::NOT_FOUND, "key not found\n").into_response(),
    })
}

/// Adds the epoch to a response, and encodes a value as JSON unless the client accepts raw bytes.
///
/// Values are forwarded raw: escaped, a large one could exceed the limit of a forwarded response.
async fn encode_response(kv: Of<Kv>, mut request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let accept = request.headers().get(header::ACCEPT);
    let wants_json = uri.path() == "/kv/get"
        && accept.is_none_or(|kind| !kind.as_bytes().eq_ignore_ascii_case(RAW.as_bytes()));
    if wants_json {
        let raw = HeaderValue::from_static(RAW);
        request.headers_mut().insert(header::ACCEPT, raw);
        if request.method() == Method::HEAD {
            *request.method_mut() = Method::GET;
        }
    }
    let mut response = next.run(request).await;
    if wants_json && response.status() == StatusCode::OK {
        response = match to_bytes(response.into_body(), usize::MAX).await {
            Ok(value) => value_as_json(kv.cluster(), &uri, &value),
            Err(error) => (StatusCode::BAD_GATEWAY, format!("{error}\n")).into_response(),
        };
    }
    let epoch = kv.cluster().topology().epoch().value();
    response
        .headers_mut()
        .entry(EPOCH)
        .or_insert_with(|| epoch.into());
    response
}

fn value_as_json(cluster: &ClusterKit, uri: &Uri, value: &[u8]) -> Response {
    let Ok(value) = std::str::from_utf8(value) else {
        let message = format!("the value is not text: ask for it with `accept: {RAW}`\n");
        return (StatusCode::BAD_REQUEST, message).into_response();
    };
    let key = parameter(uri, "key");
    let mut document = json!({"key": key, "value": value});
    if is_local_read(uri) {
        let topology = cluster.topology();
        document["node_id"] = json!(cluster.node_id());
        document["role"] = json!(match topology.partition(key.as_bytes()) {
            partition if topology.is_primary(partition) => "primary",
            partition if topology.is_replica(partition) => "replica",
            _ => "joining",
        });
    }
    Json(document).into_response()
}

async fn stats(kv: Of<Kv>) -> Result<Json<Value>, Error> {
    let topology = kv.cluster().topology();
    let (mut keys, mut bytes, mut stored, mut primary, mut replica) = (0, 0, 0, 0, 0);
    for partition in topology.partitions() {
        if topology.is_primary(partition) {
            primary += 1;
        } else if topology.is_replica(partition) {
            replica += 1;
        } else {
            continue;
        }
        let counting = kv.read(partition, COPY, |Records(records)| {
            let sizes = records.iter().map(|(key, value)| key.len() + value.len());
            bytes += sizes.sum::<usize>();
            keys += records.len();
            stored += usize::from(!records.is_empty());
        });
        counting.await?;
    }
    Ok(Json(json!({
        "node_id": kv.cluster().node_id(),
        "keys": keys,
        "mode": "sync-quorum",
        // The number of tombstones. A deletion leaves none.
        "deleted": 0,
        "bytes": bytes,
        "partitions": {"stored": stored, "primary": primary, "replica": replica},
        "epoch": topology.epoch(),
    })))
}

/// Returns the copy of one partition on this node.
async fn migrate(kv: Of<Kv>, uri: Uri) -> Result<Response, Error> {
    let last = kv.cluster().topology().partition_count() - 1;
    let name = parameter(&uri, "partition");
    let name = input::clean(&name);
    let number = name.strip_prefix("partition-").unwrap_or(name).parse();
    let Some(partition) = number.ok().filter(|it| *it <= last).map(PartitionId) else {
        let message = format!("partition is `{name}`, must be partition-0 to partition-{last}\n");
        return Ok((StatusCode::BAD_REQUEST, message).into_response());
    };
    let records = match kv.read(partition, COPY, Records::clone).await {
        Err(Error::NoCopy { .. }) => Records::default(),
        records => records?,
    };
    let text = |(key, value): (_, Bytes)| (key, String::from_utf8_lossy(&value).into_owned());
    let keys: BTreeMap<String, String> = records.0.into_iter().map(text).collect();
    let id = format!("partition-{partition}");
    Ok(Json(json!({"partition_id": id, "count": keys.len(), "keys": keys})).into_response())
}

/// Puts the key into the query, where [`by_key`] finds it, and checks the sizes of key and value. Clients may send both
/// in a document.
async fn with_key(limits: Of<KvLimits>, request: Request) -> Result<Request, (StatusCode, String)> {
    let refused = |error: &dyn Display| (StatusCode::BAD_REQUEST, format!("{error}\n"));
    let key = |uri: &Uri| parameter(uri, "key").len();
    let (mut head, mut body) = request.into_parts();
    let query = Query::new(head.uri.query().unwrap_or_default());
    if let Some(Err(error)) = query.bytes("key").map(String::from_utf8) {
        let key = escape_bytes(error.as_bytes());
        return Err(refused(&format!(
            "key is `{key}`, must be UTF-8 when unescaped"
        )));
    }
    if head.uri.path() == "/kv/set" {
        let read = to_bytes(body, BODY_MAX_BYTES).await;
        let mut value = read.map_err(|error| refused(&error))?;
        if key(&head.uri) == 0 {
            let document: Document =
                serde_json::from_slice(&input::text_file(&value)).map_err(|error| {
                    let expected = r#"the body must be {"key": text, "value": text}"#;
                    refused(&format!("{expected}: {error}"))
                })?;
            let target = format!("/kv/set?key={}", escape(&document.key));
            head.uri = Uri::try_from(target).map_err(|error| refused(&error))?;
            value = document.value.into();
        }
        let (length, limit) = (value.len(), limits.value_max_bytes.min(VALUE_MAX_BYTES));
        if length > limit {
            let message = format!("value has {length} bytes, must be at most {limit}\n");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        body = value.into();
    }
    match key(&head.uri) {
        0 if matches!(head.uri.path(), "/kv/set" | "/kv/get" | "/kv/delete") => {
            Err(refused(&"key required"))
        }
        length if length > KEY_MAX_BYTES => Err(refused(&format!(
            "key has {length} bytes, must be at most {KEY_MAX_BYTES}"
        ))),
        _ => Ok(Request::from_parts(head, body)),
    }
}

/// With the parameter `local`, a request reads the replica on the node that receives it.
fn is_local_read(uri: &Uri) -> bool {
    let local = parameter(uri, "local");
    uri.path() == "/kv/get" && !local.is_empty() && input::switch(&local) != Ok(false)
}

fn by_key(request: &Parts) -> Option<Vec<u8>> {
    let key = parameter(&request.uri, "key");
    (!is_local_read(&request.uri) && !key.is_empty()).then(|| key.into_owned().into())
}

fn router(kv: Kv, limits: KvLimits) -> Router {
    let healthy = || async { Json(json!({"success": true, "message": "healthy"})) };
    Router::new()
        .route("/kv/set", post(set).put(set))
        .route("/kv/get", get(find))
        .route("/kv/delete", get(delete).post(delete).delete(delete))
        .route("/kv/stats", get(stats))
        .route("/kv/migrate", get(migrate))
        .route("/health", get(healthy))
        .layer((
            DefaultBodyLimit::disable(),
            map_request_with_state(limits, with_key),
            from_fn_with_state(kv.clone(), encode_response),
            OwnerLayer::by(kv.cluster(), by_key),
        ))
        .with_state(kv)
}

/// Where values are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Medium {
    /// In memory, on several nodes.
    Memory,
    /// On the disks of several nodes.
    #[value(alias = "redb")]
    Disk,
}

/// The limits of a [`KvNode`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KvLimits {
    /// The largest value that a client may write, in bytes. Default and maximum: [`VALUE_MAX_BYTES`].
    pub value_max_bytes: usize,
    /// The most open connections on the port for keys. Default 8,192.
    pub connections_max: usize,
}

impl Default for KvLimits {
    fn default() -> Self {
        Self {
            value_max_bytes: VALUE_MAX_BYTES,
            connections_max: ServerLimits::default().connections,
        }
    }
}

/// A running node of the service.
#[derive(Debug)]
pub struct KvNode {
    kv: Kv,
    /// The port for keys, and its address as announced.
    server: Option<(RunningServer, String)>,
}

impl KvNode {
    /// Starts a node that serves keys on `listen`, announced as `advertise`, or on the port of a secured cluster.
    ///
    /// # Errors
    /// The error of the step that failed. No port stays bound, and no file stays open.
    pub async fn start(
        options: Options,
        listen: &str,
        advertise: Option<String>,
        store: Medium,
    ) -> anyhow::Result<Self> {
        Self::start_with(options, listen, advertise, store, KvLimits::default()).await
    }

    /// Starts a node as [`start`](Self::start) does, with other limits.
    ///
    /// # Errors
    /// The same as [`start`](Self::start).
    pub async fn start_with(
        mut options: Options,
        listen: &str,
        advertise: Option<String>,
        store: Medium,
        limits: KvLimits,
    ) -> anyhow::Result<Self> {
        let listen = &input::address(listen);
        let advertise = advertise.as_deref().map(input::address);
        let (settings, mut server) = (options.validate()?, None);
        refuse_lone_file(&*settings.directory())?;
        if !settings.is_secured() {
            let bound = Server::bind_on(&*settings.network(), listen).await?;
            let (host, _) = listen.rsplit_once(':').unwrap_or_default();
            let address = format!("{host}:{}", bound.local_addr().port());
            let address = advertise.unwrap_or(address);
            options = options.service(SERVICE, &address);
            server = Some((bound, address));
        }
        let kv = match store {
            Medium::Memory => Replica::start_in_memory(options, InMemory::default()).await?,
            Medium::Disk => Replica::start(options, InMemory::default()).await?,
        };
        // Nodes pass requests on over the port of the cluster, which may be encrypted.
        kv.cluster().serve(router(kv.clone(), limits));
        let handler = Arc::new(TowerHandler::new(
            router(kv.clone(), limits),
            BODY_MAX_BYTES,
        ));
        let mut server_limits = ServerLimits::default();
        server_limits.connections = limits.connections_max;
        let server = server.map(|(it, at)| (it.serve(handler, server_limits), at));
        Ok(Self { kv, server })
    }

    /// Returns the embedded node.
    #[must_use]
    pub fn cluster(&self) -> &ClusterKit {
        self.kv.cluster()
    }

    /// Returns the address of the service.
    #[must_use]
    pub fn address(&self) -> &str {
        let own = self.server.as_ref().map(|(_, address)| address.as_str());
        own.unwrap_or_else(|| self.cluster().address())
    }

    /// Runs until a signal stops the process.
    ///
    /// # Errors
    /// As [`Replica::run_until_signal`].
    pub async fn run_until_signal(self) -> std::io::Result<()> {
        let ended = self.kv.run_until_signal().await;
        self.close().await;
        ended
    }

    /// Stops the node. The cluster expects it back.
    pub async fn shutdown(self) {
        self.kv.shutdown().await;
        self.close().await;
    }

    async fn close(self) {
        if let Some((server, _)) = self.server {
            server.shutdown(DRAIN_LIMIT).await;
        }
    }
}
