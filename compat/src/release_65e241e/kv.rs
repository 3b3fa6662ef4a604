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
use axum::extract::{Extension, Request, State as Of};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri, header};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use clap::ValueEnum;
use clusterkit::{ClusterKit, Epoch, Options, PartitionId};
use clusterkit_http::query::{Query, escape};
use clusterkit_http::server::{RunningServer, Server, ServerLimits};
use clusterkit_http::tower::TowerHandler;
use clusterkit_replica::{
    Error, Fresh, InMemory, OwnedKey, OwnerLayer, Position, Replica, State, Write,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The name under which nodes announce the address of the service.
const SERVICE: &str = "kv";
/// An escaped key of this length fits into the head of a request.
const KEY_MAX_BYTES: usize = 4_096;
/// The largest body of a request. The replica refuses shorter ones, too, if the value is too long.
const BODY_MAX_BYTES: usize = 2 << 20;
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

async fn find(kv: Of<Kv>, owned: Option<Owned>, head: Parts) -> Result<Response, Error> {
    let (key, headers) = (&*parameter(&head.uri, "key"), &head.headers);
    let partition = kv.partition(key.as_bytes());
    let fresh = owned.map_or(COPY, |_| Fresh::Latest);
    let record = kv.read(partition, fresh, |records| records.0.get(key).cloned());
    let Some(value) = record.await? else {
        return Ok((StatusCode::NOT_FOUND, "key not found\n").into_response());
    };
    if headers.get(header::ACCEPT).is_some_and(|kind| kind == RAW) {
        return Ok(value.into_response());
    }
    let Ok(value) = std::str::from_utf8(&value) else {
        let message = format!("the value is not text: ask for it with `accept: {RAW}`\n");
        return Ok((StatusCode::BAD_REQUEST, message).into_response());
    };
    Ok(Json(json!({"key": key, "value": value})).into_response())
}

async fn stats(kv: Of<Kv>) -> Result<Json<Value>, Error> {
    let (topology, mut keys) = (kv.cluster().topology(), 0);
    for partition in topology.partitions() {
        if topology.is_primary(partition) || topology.is_replica(partition) {
            keys += kv.read(partition, COPY, |records| records.0.len()).await?;
        }
    }
    let stats = json!({"node_id": kv.cluster().node_id(), "keys": keys, "mode": "sync-quorum"});
    Ok(Json(stats))
}

/// Returns the copy of one partition on this node.
async fn migrate(kv: Of<Kv>, uri: Uri) -> Result<Response, Error> {
    let last = kv.cluster().topology().partition_count() - 1;
    let name = &*parameter(&uri, "partition");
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

/// Puts the key into the query, where [`by_key`] finds it. Clients may send it in a document, together with the value.
async fn with_key(request: Request) -> Result<Request, (StatusCode, String)> {
    let refused = |error: &dyn Display| (StatusCode::BAD_REQUEST, format!("{error}\n"));
    let key = |uri: &Uri| parameter(uri, "key").len();
    let (mut head, mut body) = request.into_parts();
    if head.uri.path() == "/kv/set" && key(&head.uri) == 0 {
        let read = to_bytes(body, BODY_MAX_BYTES).await;
        let read = read.map_err(|error| refused(&error))?;
        let Document { key, value } = serde_json::from_slice(&read).map_err(|error| {
            let expected = r#"the body must be {"key": text, "value": text}"#;
            refused(&format!("{expected}: {error}"))
        })?;
        let target = format!("/kv/set?key={}", escape(&key));
        head.uri = Uri::try_from(target).map_err(|error| refused(&error))?;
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

/// With the parameter `local`, a request reads the copy of the node that is asked.
fn by_key(request: &Parts) -> Option<Vec<u8>> {
    let (uri, key) = (&request.uri, parameter(&request.uri, "key"));
    let is_local = uri.path() == "/kv/get" && !parameter(uri, "local").is_empty();
    (!is_local && !key.is_empty()).then(|| key.into_owned().into())
}

fn router(kv: Kv) -> Router {
    let healthy = || async { Json(json!({"success": true, "message": "healthy"})) };
    Router::new()
        .route("/kv/set", post(set).put(set))
        .route("/kv/get", get(find))
        .route("/kv/delete", get(delete).post(delete).delete(delete))
        .route("/kv/stats", get(stats))
        .route("/kv/migrate", get(migrate))
        .route("/health", get(healthy))
        .layer((map_request(with_key), OwnerLayer::by(kv.cluster(), by_key)))
        .with_state(kv)
}

/// Where values are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Medium {
    /// In memory, on several nodes.
    Memory,
    /// On the disks of several nodes.
    Disk,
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
        mut options: Options,
        listen: &str,
        advertise: Option<String>,
        store: Medium,
    ) -> anyhow::Result<Self> {
        let (settings, mut server) = (options.validate()?, None);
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
        kv.cluster().serve(router(kv.clone()));
        let handler = Arc::new(TowerHandler::new(router(kv.clone()), BODY_MAX_BYTES));
        let server = server.map(|(it, at)| (it.serve(handler, ServerLimits::default()), at));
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
