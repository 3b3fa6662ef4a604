//! A replicated key-value service, with the routes of the Go library's example servers.
//!
//! The data of one partition is a map ([`Records`]), which `clusterkit-replica` replicates: in
//! memory, or in a database on disk. [`KvNode`] starts a node and serves the API on the port that
//! it announces as `kv`, or on the cluster port if the cluster is secured. [`calls`] serves the
//! same data as typed calls, `watch` the change feed, and `clusterkit-replica` the locks.
//!
//! A request passes three steps before its handler:
//! 1. `normalize_request` validates it, and moves the key into the query string.
//! 2. `encode_response` asks for raw values, and encodes them as JSON on the way back.
//! 3. `OwnerLayer` forwards it to the node that owns the key, unless that is this node.

pub mod calls;
mod records;
mod watch;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{self, DefaultBodyLimit, Extension, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use clap::ValueEnum;
use clusterkit::error::ConfigError;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::internal::Pool;
use clusterkit::{ClusterKit, Options};
use clusterkit_base::input;
use clusterkit_http::headers::EPOCH;
use clusterkit_http::query::{Query, escape, escape_bytes};
use clusterkit_http::server::{RunningServer, Server, ServerLimits};
use clusterkit_http::tower::TowerHandler;
use clusterkit_replica::idempotency::IdempotencyKey;
use clusterkit_replica::states::ReplicaBuilder;
use clusterkit_replica::{
    Error, Fresh, InMemory, OnDisk, OwnedKey, OwnerLayer, Position, Replica, locks,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::calls::KEY_MAX_BYTES;
use self::records::KvStore;
pub use self::records::{Op, Records};
use crate::legacy_store::refuse_lone_file;

/// The name under which nodes announce the address of the service.
const SERVICE: &str = "kv";

/// The largest value, in bytes. With its key, it fits into one operation of the replica.
pub const VALUE_MAX_BYTES: usize = 8 << 20;

/// The largest request body: a JSON document whose value is escaped to twice its size.
const BODY_MAX_BYTES: usize = 2 * VALUE_MAX_BYTES + (64 << 10);

/// How long requests in flight may take after the node has stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// The longest time to live, in milliseconds: 100 years.
const TTL_MAX_MS: u64 = 100 * 365 * 24 * 3_600_000;

const OCTET_STREAM: &str = "application/octet-stream";

/// Reads the local replica, however stale it is.
const ANY_STALENESS: Fresh = Fresh::After(Position::START);

fn router<S: KvStore>(replica: Replica<S>, limits: KvLimits) -> Result<Router, Error> {
    let watch = move |extract::State(replica), uri, headers, caller| {
        watch::watch::<S>(replica, limits, uri, headers, caller)
    };
    let router = Router::new()
        .route("/kv/set", post(set_value).put(set_value))
        .route("/kv/get", get(get_value))
        .route("/kv/delete", post(delete_key).delete(delete_key))
        .route("/kv/incr", post(increment))
        .route("/kv/stats", get(stats))
        .route("/kv/migrate", get(export_partition))
        .route("/health", get(health))
        .layer((
            // `normalize_request` limits the body.
            DefaultBodyLimit::disable(),
            from_fn_with_state((replica.cluster().clone(), limits), translate),
            OwnerLayer::by(replica.cluster(), routing_key),
        ))
        .route("/kv/watch", get(watch))
        .merge(locks::routes(&replica)?);
    Ok(router.with_state(replica))
}

/// Returns the key whose owner must handle `request`, or `None` to handle it on this node.
fn routing_key(request: &Parts) -> Option<Vec<u8>> {
    let key = query_parameter(&request.uri, "key");
    if key.is_empty() || is_local_read(&request.uri) {
        return None;
    }
    Some(key.into_owned().into_bytes())
}

/// With the parameter `local`, a request reads the replica on the node that receives it.
fn is_local_read(uri: &Uri) -> bool {
    let local = query_parameter(uri, "local");
    uri.path() == "/kv/get" && !local.is_empty() && input::switch(&local) != Ok(false)
}

/// Returns the query parameter `name`, or an empty string if there is none.
fn query_parameter<'a>(uri: &'a Uri, name: &str) -> Cow<'a, str> {
    let query = Query::new(uri.query().unwrap_or_default());
    query.text(name).unwrap_or_default()
}

#[derive(Serialize)]
struct SetResponse<'a> {
    status: &'a str,
    node_id: &'a str,
    node: &'a str,
    role: &'a str,
    partition: PartitionId,
    /// The position of the write in the log of its partition.
    version: String,
    /// The epoch of the ownership token.
    token: Epoch,
}

/// `OwnerLayer` adds the [`OwnedKey`], which shows that this node is the primary of the key's
/// partition.
async fn set_value<S: KvStore>(
    replica: extract::State<Replica<S>>,
    Extension(owned): Extension<OwnedKey>,
    id: Option<IdempotencyKey>,
    uri: Uri,
    value: Bytes,
) -> Result<Response, Error> {
    let key = query_parameter(&uri, "key").into_owned();
    let op = match time_to_live(&uri)? {
        Some(ttl_ms) => Op::SetExpiring(key, value, ttl_ms),
        None => Op::Set(key, value),
    };
    // This returns once every in-sync replica has the write. `?` turns an `Error` into the matching
    // HTTP status.
    let written = replica.write_once(owned.partition(), id, op).await?;
    let node_id = replica.cluster().node_id().as_str();
    let response = SetResponse {
        status: "ok",
        node_id,
        node: node_id,
        role: "primary",
        partition: owned.partition(),
        version: written.position.to_string(),
        token: written.position.epoch,
    };
    Ok(Json(response).into_response())
}

fn ttl_parameter(uri: &Uri) -> Option<Cow<'_, str>> {
    Query::new(uri.query().unwrap_or_default()).text("ttl_ms")
}

fn time_to_live(uri: &Uri) -> Result<Option<u64>, Error> {
    let Some(text) = ttl_parameter(uri) else {
        return Ok(None);
    };
    match input::clean(&text).parse() {
        Ok(ttl_ms @ 1..=TTL_MAX_MS) => Ok(Some(ttl_ms)),
        _ => {
            let limit = format_args!("a whole number from 1 to {TTL_MAX_MS}");
            Err(Error::Invalid(ConfigError::new("ttl_ms", text, limit)))
        }
    }
}

async fn increment<S: KvStore>(
    replica: extract::State<Replica<S>>,
    Extension(owned): Extension<OwnedKey>,
    id: Option<IdempotencyKey>,
    uri: Uri,
) -> Result<Response, Error> {
    let key = query_parameter(&uri, "key").into_owned();
    let op = Op::Increment(key);
    let written = replica.write_once(owned.partition(), id, op).await?;
    let Some(value) = written.answer else {
        let message = "the value must be a whole number below 2^63 - 1; it was not changed\n";
        return Ok((StatusCode::CONFLICT, message).into_response());
    };
    Ok(Json(json!({"value": value})).into_response())
}

async fn delete_key<S: KvStore>(
    replica: extract::State<Replica<S>>,
    Extension(owned): Extension<OwnedKey>,
    id: Option<IdempotencyKey>,
    uri: Uri,
) -> Result<Json<Value>, Error> {
    let key = query_parameter(&uri, "key").into_owned();
    let op = Op::Delete(key);
    replica.write_once(owned.partition(), id, op).await?;
    let node_id = replica.cluster().node_id();
    Ok(Json(json!({"status": "deleted", "node_id": node_id})))
}

/// Returns the raw value. [`encode_response`] turns it into JSON.
async fn get_value<S: KvStore>(
    replica: extract::State<Replica<S>>,
    owned: Option<Extension<OwnedKey>>,
    uri: Uri,
) -> Result<Response, Error> {
    let key = query_parameter(&uri, "key").into_owned();
    let partition = replica.partition(key.as_bytes());
    // A local read is not routed to the primary, so it has no `OwnedKey`, and may be stale.
    let fresh = match owned {
        Some(_) => Fresh::Latest,
        None => ANY_STALENESS,
    };
    let now = replica.cluster().wall();
    let find = move |view: &S::View| S::get(view, &key, now);
    Ok(
        match replica.read_blocking(partition, fresh, find).await?? {
            Some(value) => value.into_response(),
            None => (StatusCode::NOT_FOUND, "key not found\n").into_response(),
        },
    )
}

/// Counts the data in the replicas on this node.
async fn stats<S: KvStore>(replica: extract::State<Replica<S>>) -> Result<Json<Value>, Error> {
    let topology = replica.cluster().topology();
    let mut keys = 0;
    let mut bytes = 0;
    let mut non_empty = 0;
    let mut as_primary = 0;
    let mut as_replica = 0;
    for partition in topology.partitions() {
        if topology.is_primary(partition) {
            as_primary += 1;
        } else if topology.is_replica(partition) {
            as_replica += 1;
        } else {
            continue;
        }
        let count = |view: &S::View| {
            let mut keys = 0;
            let mut bytes = 0;
            S::for_each(view, |key, value| {
                keys += 1;
                bytes += key.len() + value.len();
            })?;
            Ok::<_, Error>((keys, bytes))
        };
        let counted = replica.read_blocking(partition, ANY_STALENESS, count);
        let (its_keys, its_bytes) = counted.await??;
        keys += its_keys;
        bytes += its_bytes;
        non_empty += usize::from(its_keys > 0);
    }
    Ok(Json(json!({
        "node_id": replica.cluster().node_id(),
        "keys": keys,
        "mode": format!("sync-{}", replica.cluster().ack_mode().as_str()),
        // The number of tombstones. A deletion leaves none.
        "deleted": 0,
        "bytes": bytes,
        "partitions": {"stored": non_empty, "primary": as_primary, "replica": as_replica},
        "epoch": topology.epoch(),
    })))
}

/// Returns all records that this node has of one partition.
async fn export_partition<S: KvStore>(
    replica: extract::State<Replica<S>>,
    uri: Uri,
) -> Result<Response, Error> {
    let last = replica.cluster().topology().partition_count() - 1;
    let name = query_parameter(&uri, "partition");
    let name = input::clean(&name);
    let partition = match name.trim_prefix("partition-").parse() {
        Ok(number) if number <= last => PartitionId(number),
        _ => {
            let message = format!("partition is `{name}`, must be partition-0 to partition-{last}");
            return Ok(bad_request(message).into_response());
        }
    };
    let collect = |view: &S::View| {
        let mut keys = BTreeMap::new();
        S::for_each(view, |key, value| {
            keys.insert(key.to_owned(), String::from_utf8_lossy(value).into_owned());
        })?;
        Ok::<_, Error>(keys)
    };
    let keys = match replica
        .read_blocking(partition, ANY_STALENESS, collect)
        .await
    {
        Ok(keys) => keys?,
        Err(Error::NoCopy { .. }) => BTreeMap::new(),
        Err(error) => return Err(error),
    };
    let id = format!("partition-{partition}");
    Ok(Json(json!({"partition_id": id, "count": keys.len(), "keys": keys})).into_response())
}

async fn health() -> Json<Value> {
    Json(json!({"success": true, "message": "healthy"}))
}

/// The status and the message for an invalid request.
type Rejection = (StatusCode, String);

fn bad_request(message: impl Display) -> Rejection {
    (StatusCode::BAD_REQUEST, format!("{message}\n"))
}

/// The JSON body of a `/kv/set` without a key in its query string.
#[derive(Deserialize)]
struct Document {
    key: String,
    value: String,
    ttl_ms: Option<Value>,
}

/// Rejects cross-origin requests. Any web page in a browser on this machine could otherwise read
/// and change the keys.
async fn refuse_web_pages(
    extract::State(cluster): extract::State<ClusterKit>,
    request: Request,
    next: Next,
) -> Result<Response, Rejection> {
    match cluster.foreign_origin(request.headers()) {
        Some(reason) => Err((StatusCode::FORBIDDEN, reason + "\n")),
        None => Ok(next.run(request).await),
    }
}

/// Translates between the API that clients use and the API of the handlers.
async fn translate(
    extract::State((cluster, limits)): extract::State<(ClusterKit, KvLimits)>,
    request: Request,
    next: Next,
) -> Result<Response, Rejection> {
    let request = normalize_request(limits, request).await?;
    Ok(encode_response(&cluster, request, next).await)
}

/// Checks the key and the value, and puts the key into the query string, where [`routing_key`]
/// finds it.
async fn normalize_request(limits: KvLimits, request: Request) -> Result<Request, Rejection> {
    let (mut head, mut body) = request.into_parts();
    let query = Query::new(head.uri.query().unwrap_or_default());
    if let Some(Err(error)) = query.bytes("key").map(String::from_utf8) {
        let key = escape_bytes(error.as_bytes());
        let message = format!("key is `{key}`, must be UTF-8 when unescaped");
        return Err(bad_request(message));
    }
    if head.uri.path() == "/kv/set" {
        let value = read_value(&mut head.uri, body).await?;
        let length = value.len();
        let limit = limits.value_max_bytes.min(VALUE_MAX_BYTES);
        if length > limit {
            let message = format!("value has {length} bytes, must be at most {limit}\n");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        body = value.into();
    }
    let key_length = query_parameter(&head.uri, "key").len();
    if key_length == 0
        && matches!(
            head.uri.path(),
            "/kv/set" | "/kv/get" | "/kv/delete" | "/kv/incr"
        )
    {
        return Err(bad_request("key required"));
    }
    if key_length > KEY_MAX_BYTES {
        let message = format!("key has {key_length} bytes, must be at most {KEY_MAX_BYTES}");
        return Err(bad_request(message));
    }
    Ok(Request::from_parts(head, body))
}

/// Returns the value of a `/kv/set`. With a key in `uri`, that is the whole body. Otherwise the
/// body is a [`Document`], whose other fields are moved to `uri`.
async fn read_value(uri: &mut Uri, body: Body) -> Result<Bytes, Rejection> {
    let body = to_bytes(body, BODY_MAX_BYTES).await.map_err(bad_request)?;
    if !query_parameter(uri, "key").is_empty() {
        return Ok(body);
    }
    input::check_json_encoding(&body)
        .map_err(|limit| bad_request(format!("the body must be {limit}")))?;
    let document: Document = serde_json::from_slice(&body).map_err(|error| {
        let expected = r#"the body must be {"key": text, "value": text}"#;
        bad_request(format!("{expected}: {error}"))
    })?;
    let mut target = format!("/kv/set?key={}", escape(&document.key));
    let in_document = document.ttl_ms.map(|ttl_ms| ttl_ms.to_string().into());
    if let Some(ttl_ms) = ttl_parameter(uri).or(in_document) {
        target += &format!("&ttl_ms={}", escape(&ttl_ms));
    }
    *uri = Uri::try_from(target).map_err(bad_request)?;
    Ok(document.value.into())
}

/// Adds the epoch to a response, and encodes a value as JSON unless the client accepts raw bytes.
///
/// Values are forwarded raw, because a large value could exceed the size limit of a forwarded
/// response once it is escaped.
async fn encode_response(cluster: &ClusterKit, mut request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let accepts_raw = request.headers().get(header::ACCEPT).is_some_and(|accept| {
        accept
            .as_bytes()
            .eq_ignore_ascii_case(OCTET_STREAM.as_bytes())
    });
    let wants_json = uri.path() == "/kv/get" && !accepts_raw;
    if wants_json {
        let raw = HeaderValue::from_static(OCTET_STREAM);
        request.headers_mut().insert(header::ACCEPT, raw);
        // The headers of the JSON response depend on the value, so even HEAD must fetch it.
        if request.method() == Method::HEAD {
            *request.method_mut() = Method::GET;
        }
    }
    let mut response = next.run(request).await;
    if wants_json && response.status() == StatusCode::OK {
        response = match to_bytes(response.into_body(), usize::MAX).await {
            Ok(value) => value_as_json(cluster, &uri, &value),
            Err(error) => (StatusCode::BAD_GATEWAY, format!("{error}\n")).into_response(),
        };
    }
    // The epoch shows a client whether its topology is out of date.
    let epoch = cluster.topology().epoch().value();
    response
        .headers_mut()
        .entry(EPOCH)
        .or_insert_with(|| epoch.into());
    response
}

#[derive(Serialize)]
struct GetResponse<'a> {
    key: &'a str,
    value: &'a str,
}

fn value_as_json(cluster: &ClusterKit, uri: &Uri, value: &[u8]) -> Response {
    let Ok(value) = std::str::from_utf8(value) else {
        let message = format!("the value is not text: ask for it with `accept: {OCTET_STREAM}`");
        return bad_request(message).into_response();
    };
    let key = query_parameter(uri, "key");
    if is_local_read(uri) {
        let topology = cluster.topology();
        let partition = topology.partition(key.as_bytes());
        let role = if topology.is_primary(partition) {
            "primary"
        } else if topology.is_replica(partition) {
            "replica"
        } else {
            "joining"
        };
        let node_id = cluster.node_id();
        let document = json!({"key": key, "value": value, "node_id": node_id, "role": role});
        return Json(document).into_response();
    }
    Json(GetResponse { key: &key, value }).into_response()
}

/// Where values are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Medium {
    /// In memory, on several nodes.
    Memory,
    /// In memory, and in the WAL on the disks of several nodes.
    #[value(alias = "redb")]
    Disk,
    /// In a database on the disks of several nodes: for data that is larger than memory.
    Database,
}

/// The limits of a [`KvNode`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KvLimits {
    /// The largest value that a client may write, in bytes. Default and maximum:
    /// [`VALUE_MAX_BYTES`].
    pub value_max_bytes: usize,
    /// The maximum number of open connections on the port for keys. Default 8,192.
    pub connections_max: usize,
    /// The memory for the history of `/kv/watch`, in bytes. Default 32 MiB; 0 turns the feed off.
    pub feed_bytes: usize,
    /// The longest id of an event of `/kv/watch`. The default is half of the 8 KiB that proxies
    /// allow for a header.
    pub event_id_max_len: usize,
}

impl Default for KvLimits {
    fn default() -> Self {
        Self {
            value_max_bytes: VALUE_MAX_BYTES,
            connections_max: ServerLimits::default().connections,
            feed_bytes: 32 << 20,
            event_id_max_len: 4_096,
        }
    }
}

/// A node that replicates [`Records`] in one of the stores.
#[derive(Debug)]
enum KvReplica {
    InMemory(Replica<InMemory<Records>>),
    OnDisk(Replica<OnDisk<Records>>),
}

impl KvReplica {
    async fn start(options: Options, medium: Medium, limits: KvLimits) -> Result<Self, Error> {
        fn build<S: KvStore>(options: Options, store: S, limits: KvLimits) -> ReplicaBuilder<S> {
            let register =
                |registry| calls::register(registry, limits.value_max_bytes.min(VALUE_MAX_BYTES));
            let builder = Replica::builder(options, store).calls(register);
            match limits.feed_bytes {
                0 => builder.locks(),
                bytes => builder.feed(bytes).locks(),
            }
        }
        let in_memory = |options| build(options, InMemory::default(), limits);
        Ok(match medium {
            Medium::Memory => Self::InMemory(in_memory(options).start_in_memory().await?),
            Medium::Disk => Self::InMemory(in_memory(options).start().await?),
            Medium::Database => {
                let on_disk = OnDisk::open(&options).await?;
                Self::OnDisk(build(options, on_disk, limits).start().await?)
            }
        })
    }

    fn cluster(&self) -> &ClusterKit {
        match self {
            Self::InMemory(replica) => replica.cluster(),
            Self::OnDisk(replica) => replica.cluster(),
        }
    }

    fn router(&self, limits: KvLimits) -> Result<Router, Error> {
        match self {
            Self::InMemory(replica) => router(replica.clone(), limits),
            Self::OnDisk(replica) => router(replica.clone(), limits),
        }
    }
}

/// A running node of the service.
#[derive(Debug)]
pub struct KvNode {
    replica: KvReplica,
    /// The server on the port for keys, and its announced address. `None` in a secured cluster.
    server: Option<(RunningServer, String)>,
}

impl KvNode {
    /// Starts a node that serves keys on `listen`, announced as `advertise`, or on the port of a
    /// secured cluster.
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
        let settings = options.validate()?;
        refuse_lone_file(&*settings.directory())?;

        // Bind before the node starts, so that it can announce the actual port. A secured cluster
        // gets no plaintext port.
        let mut listener = None;
        if !settings.is_secured() {
            let bound = Server::bind_on(&*settings.network(), listen).await;
            let bound = bound.context("cannot listen on KV_ADDR or KV_PORT")?;
            let (host, _) = listen.rsplit_once(':').unwrap_or_default();
            let address = format!("{host}:{}", bound.local_addr().port());
            let address = advertise.unwrap_or(address);
            options = options.service(SERVICE, &address);
            listener = Some((bound, address));
        }

        let body_budget = options.memory_budget().share(Pool::Bodies);
        let replica = KvReplica::start(options, store, limits).await?;

        // Forwarded requests arrive on the cluster port, which may be encrypted. So both ports
        // serve the routes.
        replica.cluster().serve(replica.router(limits)?);
        let mut router = replica.router(limits)?;
        if listener
            .as_ref()
            .is_some_and(|(bound, _)| bound.local_addr().ip().is_loopback())
        {
            router = router.layer(from_fn_with_state(
                replica.cluster().clone(),
                refuse_web_pages,
            ));
        }
        let handler = Arc::new(TowerHandler::new(router, BODY_MAX_BYTES));
        let mut server_limits = ServerLimits::default();
        server_limits.connections = limits.connections_max;
        server_limits.body_budget = body_budget;
        let server =
            listener.map(|(bound, address)| (bound.serve(handler, server_limits), address));
        Ok(Self { replica, server })
    }

    /// Returns the embedded node.
    #[must_use]
    pub fn cluster(&self) -> &ClusterKit {
        self.replica.cluster()
    }

    /// Returns the address of the service.
    #[must_use]
    pub fn address(&self) -> &str {
        match &self.server {
            Some((_, address)) => address,
            None => self.cluster().address(),
        }
    }

    /// Runs until a signal stops the process.
    ///
    /// # Errors
    /// The same as for [`Replica::run_until_signal`].
    pub async fn run_until_signal(self) -> std::io::Result<()> {
        let result = match &self.replica {
            KvReplica::InMemory(replica) => replica.run_until_signal().await,
            KvReplica::OnDisk(replica) => replica.run_until_signal().await,
        };
        self.close().await;
        result
    }

    /// Shuts the node down gracefully. The cluster expects it back.
    pub async fn shutdown(self) {
        match &self.replica {
            KvReplica::InMemory(replica) => replica.shutdown().await,
            KvReplica::OnDisk(replica) => replica.shutdown().await,
        }
        self.close().await;
    }

    async fn close(self) {
        if let Some((server, _)) = self.server {
            server.shutdown(DRAIN_TIMEOUT).await;
        }
    }
}
