//! A key-value service that replicates by itself, with hooks. Every replica accepts writes, and the
//! last write wins.
//!
//! A client writes to all replicas of a key, or only to its primary, which responds at once and
//! forwards the write asynchronously (`pass_on=true`). The data is in memory. The example
//! `copies-client` does both. In the example `own-replication`, the primary replicates, and the
//! data is on disk.
//!
//! A new replica misses no write: before a source sends its data, it waits until its topology has
//! the new replica. From then on it rejects clients with an older topology, because they do not
//! write to the new replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit::cluster::Node;
use clusterkit::event::{ChangeStage, Role};
use clusterkit::hooks::{HookResult, PartitionChange};
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::merge::{Merged, Version, last_write};
use clusterkit::options::Volatile;
use clusterkit::{ClusterKit, Hooks, Options};
use clusterkit_http::headers::{EPOCH, NO_EFFECT};
use clusterkit_http::query::escape;
use serde::Deserialize;
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The timeout of a request between nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The backoff before a write is forwarded again.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// The replica of one partition.
struct PartitionData {
    records: Merged<String, String>,
    /// Clients with an older topology do not know all replicas, and are rejected.
    min_epoch: Epoch,
}

/// All replicas on this node.
#[derive(Clone, Default)]
struct Replicas {
    http: HttpClient,
    partitions: Arc<Mutex<BTreeMap<PartitionId, PartitionData>>>,
    /// The tasks that forward writes.
    forwarders: Arc<Mutex<JoinSet<()>>>,
    /// Each forwarding task holds a read lock, so taking the write lock waits for all of them.
    in_flight: Arc<RwLock<()>>,
}

impl Replicas {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PartitionId, PartitionData>> {
        self.partitions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, partition: PartitionId, work: impl FnOnce(&mut PartitionData) -> T) -> T {
        let empty = || PartitionData {
            records: Merged::new(last_write),
            min_epoch: Epoch(0),
        };
        work(self.lock().entry(partition).or_insert_with(empty))
    }

    /// The hook: fetches, hands over or deletes a partition.
    async fn on_partition_change(self, change: PartitionChange) -> HookResult {
        match change.stage {
            ChangeStage::Syncing if change.local => {
                let to = &change.target.id;
                for source in &change.sources {
                    let path = format!("/copies/{}?to={to}", change.partition);
                    let request = HttpRequest::get(path).timeout(REQUEST_TIMEOUT);
                    let records: Vec<(String, Version<String>)> =
                        self.http.json(&source.address, request).await?;
                    self.with(change.partition, |data| {
                        for (key, version) in records {
                            data.records.merge(key, version);
                        }
                    });
                }
            }
            // Handover: the next primary must have all writes first.
            ChangeStage::Releasing if change.local => drop(self.in_flight.write().await),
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
    replicas: Replicas,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Params {
    key: String,
    /// The new replica that fetches the whole partition.
    to: String,
    /// Whether this node is to forward the write to the other replicas.
    pass_on: bool,
    /// Whether the primary has forwarded the write to this node.
    passed: bool,
}

async fn write(
    State(service): State<Service>,
    Path(partition): Path<u32>,
    Query(params): Query<Params>,
    headers: HeaderMap,
    Json(version): Json<Version<String>>,
) -> Response {
    let client_epoch = headers
        .get(EPOCH)
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .map_or(Epoch(0), Epoch);
    let partition = PartitionId(partition);
    // This node may not know yet that it has a replica.
    let topology = service.node.wait_for_epoch(client_epoch).await;
    let me = service.node.node_id();
    let is_replica = topology.write_set(partition).any(|node| node.id == *me);
    let needed = service.node.min_in_sync(partition);
    let in_sync = topology.in_sync(partition).count();
    // A forwarded write has already been acknowledged to its client, so it is not rejected.
    if in_sync < needed && !params.passed {
        let message = format!(
            "partition {partition} has {in_sync} in-sync replicas, must have {needed} \
             (min_in_sync)\n"
        );
        return (StatusCode::SERVICE_UNAVAILABLE, [(NO_EFFECT, "1")], message).into_response();
    }
    let is_written = service.replicas.with(partition, |data| {
        let is_current = params.passed || client_epoch >= data.min_epoch;
        if is_replica && is_current {
            data.records.merge(params.key.clone(), version.clone());
        }
        is_replica && is_current
    });
    if !is_written {
        return StatusCode::MISDIRECTED_REQUEST.into_response();
    }
    if params.pass_on {
        let forwarders = Arc::clone(&service.replicas.forwarders);
        let mut forwarders = forwarders.lock().unwrap_or_else(PoisonError::into_inner);
        // Reap finished tasks.
        while forwarders.try_join_next().is_some() {}
        forwarders.spawn(forward(service, partition, params.key, version));
    }
    StatusCode::OK.into_response()
}

/// Returns one record, or the whole partition for a new replica.
async fn read(
    State(service): State<Service>,
    Path(partition): Path<u32>,
    Query(params): Query<Params>,
) -> Json<Vec<(String, Version<String>)>> {
    let partition = PartitionId(partition);
    let mut min_epoch = Epoch(0);
    if !params.to.is_empty() {
        let mut topology = service.node.topology();
        while !topology
            .write_set(partition)
            .any(|node| node.id == *params.to)
        {
            topology = service.node.changed(topology.epoch()).await;
        }
        min_epoch = topology.epoch();
    }
    Json(service.replicas.with(partition, |data| {
        data.min_epoch = data.min_epoch.max(min_epoch);
        let versions = data.records.versions();
        let wanted = versions.filter(|(key, _)| params.key.is_empty() || params.key == **key);
        wanted
            .map(|(key, version)| (key.clone(), version.clone()))
            .collect()
    }))
}

/// Forwards a write until every other replica has it.
async fn forward(service: Service, partition: PartitionId, key: String, version: Version<String>) {
    let _in_flight = service.replicas.in_flight.read().await;
    let mut acknowledged = BTreeSet::from([service.node.node_id().clone()]);
    loop {
        let topology = service.node.topology();
        let lacking: Vec<&Node> = topology
            .write_set(partition)
            .filter(|node| !acknowledged.contains(&node.id))
            .collect();
        if lacking.is_empty() {
            return;
        }
        for node in lacking {
            let path = format!("/copies/{partition}?passed=true&key={}", escape(&key));
            let request = HttpRequest::post(path)
                .json_body(&version)
                .timeout(REQUEST_TIMEOUT);
            let sent = service.replicas.http.send(&node.address, request).await;
            match sent.and_then(|response| response.require_success(&node.address)) {
                Ok(_) => drop(acknowledged.insert(node.id.clone())),
                Err(error) => tracing::debug!(%error, "could not forward a write yet"),
            }
        }
        sleep(RETRY_BACKOFF).await;
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    clusterkit::net::raise_open_file_limit();
    let log = clusterkit::log::LogOutput::stderr();
    tracing_subscriber::fmt()
        .with_env_filter("info,openraft=warn")
        .with_writer(log.writer())
        .init();
    let replicas = Replicas::default();
    let hooks = Hooks::new().on_partition_change({
        let replicas = replicas.clone();
        move |change| replicas.clone().on_partition_change(change)
    });
    let node = ClusterKit::start(Options::from_env()?.hooks(hooks).store(Volatile)).await?;
    let service = Service {
        node: node.clone(),
        replicas,
    };
    let app = Router::new().route("/copies/{partition}", get(read).post(write));
    node.serve(app.with_state(service));
    node.run_until_signal().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use clusterkit::merge::HybridClock;
    use clusterkit::testing::TestCluster;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_is_refused_below_min_in_sync() {
        let options = |_, options: Options| options.partitions(1).min_in_sync(3);
        let mut cluster = TestCluster::start_with(3, options).await.unwrap();
        let service = Service {
            node: cluster.node(1).clone(),
            replicas: Replicas::default(),
        };
        let put = || {
            let version = HybridClock::new(1).write(service.node.wall(), String::new());
            write(
                State(service.clone()),
                Path(0),
                Query(Params::default()),
                HeaderMap::new(),
                Json(version),
            )
        };
        cluster.settled().await;
        assert_eq!(put().await.status(), StatusCode::OK);
        cluster.kill(3).await;
        let mut topology = service.node.topology();
        while topology.in_sync(PartitionId(0)).count() == 3 {
            topology = service.node.changed(topology.epoch()).await;
        }
        assert_eq!(put().await.status(), StatusCode::SERVICE_UNAVAILABLE);
        cluster.shutdown().await;
    }
}
