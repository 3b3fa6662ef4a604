//! A node of a key-value service whose copies all accept writes. Conflicts are resolved by the time of the writes.
//!
//! Clients write to all copies of a key, or only to its primary, which answers at once and passes the write on later
//! (`pass_on=true`). The data is in memory. `cargo xtask example sync` and `cargo xtask example async` are such clients.
//!
//! A new copy misses no write: each source first waits until its topology has the new copy. From then on it refuses clients
//! with an older topology, because they do not write to the new copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use axum::{Json, Router};
use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit::merge::{Merged, Version, last_write};
use clusterkit::{
    ChangeStage, ClusterKit, Epoch, HookResult, Hooks, Node, Options, PartitionChange, PartitionId,
    Role, Volatile,
};
use clusterkit_http::headers::EPOCH;
use clusterkit_http::query::escape;
use serde::Deserialize;
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Time limit for a message between nodes.
const LIMIT: Duration = Duration::from_secs(1);

/// Pause before a write is passed on again.
const PAUSE: Duration = Duration::from_millis(20);

/// The copy of one partition.
struct Copy {
    records: Merged<String, String>,
    /// Clients with an older topology do not know all copies.
    since: Epoch,
}

/// All copies on this node.
#[derive(Clone, Default)]
struct Copies {
    http: HttpClient,
    all: Arc<Mutex<BTreeMap<PartitionId, Copy>>>,
    /// The tasks that pass writes on. Each has a read lock of `on_their_way`.
    passing: Arc<Mutex<JoinSet<()>>>,
    on_their_way: Arc<RwLock<()>>,
}

impl Copies {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Copy>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, partition: PartitionId, use_it: impl FnOnce(&mut Copy) -> T) -> T {
        let empty = || Copy {
            records: Merged::new(last_write),
            since: Epoch(0),
        };
        use_it(self.lock().entry(partition).or_insert_with(empty))
    }

    /// Copies or deletes a partition when the cluster says so.
    async fn change(self, change: PartitionChange) -> HookResult {
        match change.stage {
            ChangeStage::Syncing if change.local => {
                let to = &change.target.id;
                for source in &change.sources {
                    let path = format!("/copies/{}?to={to}", change.partition);
                    let request = HttpRequest::get(path).within(LIMIT);
                    let found: Vec<(String, Version<String>)> =
                        self.http.json(&source.address, request).await?;
                    self.with(change.partition, |copy| {
                        for (key, version) in found {
                            copy.records.merge(key, version);
                        }
                    });
                }
            }
            // Another node takes over: it must have all writes.
            ChangeStage::Releasing if change.local => drop(self.on_their_way.write().await),
            ChangeStage::Cleanup | ChangeStage::Reverted
                if change.local && change.role == Role::None =>
            {
                self.lock().remove(&change.partition);
            }
            _ => {}
        }
        Ok(())
    }
}

#[derive(Clone)]
struct Service {
    node: ClusterKit,
    copies: Copies,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Params {
    key: String,
    /// The node that makes a copy of the partition.
    to: String,
    /// Whether this node passes the write on to the other copies.
    pass_on: bool,
    /// Whether the primary has passed the write on to this node.
    passed: bool,
}

async fn write(
    State(service): State<Service>,
    Path(partition): Path<u32>,
    Query(params): Query<Params>,
    headers: HeaderMap,
    Json(version): Json<Version<String>>,
) -> StatusCode {
    let known = headers.get(EPOCH);
    let known = known.and_then(|epoch| epoch.to_str().ok()?.parse().ok());
    let known = Epoch(known.unwrap_or_default());
    let partition = PartitionId(partition);
    // This node may not know yet that it has a copy.
    let topology = service.node.wait_for_epoch(known).await;
    let me = service.node.node_id();
    let is_copy = topology.write_set(partition).any(|node| node.id == *me);
    let is_written = service.copies.with(partition, |copy| {
        let is_known = params.passed || known >= copy.since;
        if is_copy && is_known {
            copy.records.merge(params.key.clone(), version.clone());
        }
        is_copy && is_known
    });
    if !is_written {
        return StatusCode::MISDIRECTED_REQUEST;
    }
    if params.pass_on {
        let passing = Arc::clone(&service.copies.passing);
        let mut passing = passing.lock().unwrap_or_else(PoisonError::into_inner);
        while passing.try_join_next().is_some() {}
        passing.spawn(pass_on(service, partition, params.key, version));
    }
    StatusCode::OK
}

/// Returns one record, or the whole partition for a new copy.
async fn read(
    State(service): State<Service>,
    Path(partition): Path<u32>,
    Query(params): Query<Params>,
) -> Json<Vec<(String, Version<String>)>> {
    let partition = PartitionId(partition);
    let mut since = Epoch(0);
    if !params.to.is_empty() {
        let mut topology = service.node.topology();
        while !topology
            .write_set(partition)
            .any(|node| node.id == *params.to)
        {
            topology = service.node.changed(topology.epoch()).await;
        }
        since = topology.epoch();
    }
    Json(service.copies.with(partition, |copy| {
        copy.since = copy.since.max(since);
        let versions = copy.records.versions();
        let wanted = versions.filter(|(key, _)| params.key.is_empty() || params.key == **key);
        wanted
            .map(|(key, version)| (key.clone(), version.clone()))
            .collect()
    }))
}

/// Passes a write on until every other node with a copy has it.
async fn pass_on(service: Service, partition: PartitionId, key: String, version: Version<String>) {
    let _on_its_way = service.copies.on_their_way.read().await;
    let mut have = BTreeSet::from([service.node.node_id().clone()]);
    loop {
        let topology = service.node.topology();
        let lacking = topology.write_set(partition);
        let lacking: Vec<&Node> = lacking.filter(|node| !have.contains(&node.id)).collect();
        if lacking.is_empty() {
            return;
        }
        for node in lacking {
            let path = format!("/copies/{partition}?passed=true&key={}", escape(&key));
            let request = HttpRequest::post(path).json_body(&version).within(LIMIT);
            let sent = service.copies.http.send(&node.address, request).await;
            match sent.and_then(|answer| answer.require_success(&node.address)) {
                Ok(_) => drop(have.insert(node.id.clone())),
                Err(error) => tracing::debug!(%error, "a write was not passed on yet"),
            }
        }
        sleep(PAUSE).await;
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter("info,openraft=warn")
        .with_writer(std::io::stderr)
        .init();
    let copies = Copies::default();
    let hooks = Hooks::new().on_partition_change({
        let copies = copies.clone();
        move |change| copies.clone().change(change)
    });
    let node = ClusterKit::start(Options::from_env()?.hooks(hooks).store(Volatile)).await?;
    let service = Service {
        node: node.clone(),
        copies,
    };
    let app = Router::new().route("/copies/{partition}", get(read).post(write));
    node.serve(app.with_state(service));
    node.run_until_signal().await?;
    Ok(())
}
