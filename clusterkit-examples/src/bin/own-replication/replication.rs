//! Primary-backup replication: the primary sends each write to the write set, and a new replica
//! copies the rest.
//!
//! A new replica misses no write, because the primary follows two ordering rules. A write is stored
//! *before* the write set is read. A page of a copy is read *after* the write set includes the new
//! replica. So each write is either in a page, or is sent to the new replica.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::ClusterKit;
use clusterkit::cluster::Topology;
use clusterkit::hooks::PartitionChange;
use clusterkit::id::{Epoch, PartitionId, RaftId};
use clusterkit::options::Answerer;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use crate::storage::{Record, Storage};

/// The name of this application's messages on the connections of the cluster.
pub(crate) const PROTOCOL: &str = "records";

const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a page request. It is long, because a copy starts over after a timeout.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a write. It is longer than the cluster takes to remove a failed node from the
/// write set.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// A request to another node. The response is a list of records.
#[derive(Serialize, Deserialize)]
enum Request {
    /// From the primary: store this write.
    Store(PartitionId, Record),
    /// To the primary: return the next page of a copy.
    Page {
        partition: PartitionId,
        /// An epoch in which the write set has the sender.
        epoch: Epoch,
        after: Option<String>,
    },
}

#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) storage: Storage,
    /// Hooks and requests can arrive before `ClusterKit::start` has returned the node.
    pub(crate) node: Arc<SetOnce<ClusterKit>>,
    writes: Arc<AtomicU64>,
}

impl Service {
    pub(crate) fn new(storage: Storage) -> Self {
        Self {
            storage,
            node: Arc::default(),
            writes: Arc::default(),
        }
    }

    /// Writes as the primary of `epoch`. Returns when the write may be acknowledged.
    pub(crate) async fn write(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        key: String,
        value: String,
    ) -> anyhow::Result<()> {
        let node = self.node.wait().await;
        let number = self.writes.fetch_add(1, Ordering::Relaxed);
        let record = Record {
            key,
            value,
            version: (epoch, node.incarnation(), number),
        };
        self.storage.merge(partition, vec![record.clone()]).await?;
        let replicated = timeout(WRITE_TIMEOUT, replicate(node, partition, record)).await;
        replicated.context("a replica has not acknowledged the write")?
    }

    /// Copies the partition of `change` from its primary. Writes that arrive meanwhile are merged
    /// with the pages.
    pub(crate) async fn copy(&self, change: &PartitionChange) -> anyhow::Result<()> {
        let node = self.node.wait().await;
        let partition = change.partition;
        let topology = node.topology();
        let primary = topology.primary(partition).context("there is no primary")?;
        let mut after = None;
        let mut copied = 0;
        loop {
            let request = Request::Page {
                partition,
                epoch: topology.epoch(),
                after,
            };
            let page = send(node, primary.raft_id, &request).await?;
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(last.key.clone());
            copied += page.len() as u64;
            self.storage.merge(partition, page).await?;
            // A copy that makes progress does not time out.
            change.progress(copied, None, "records")?;
        }
    }

    async fn handle(&self, request: &[u8]) -> anyhow::Result<Bytes> {
        let records = match serde_json::from_slice(request)? {
            Request::Store(partition, record) => {
                self.storage.merge(partition, vec![record]).await?;
                Vec::new()
            }
            Request::Page {
                partition,
                epoch,
                after,
            } => {
                let node = self.node.wait().await;
                // From here on, this node sends every write to the new replica. So does every later
                // primary.
                node.wait_for_epoch(epoch).await;
                // The guard proves that this node had the partition, with all acknowledged writes,
                // during the read.
                let page = node.guard(partition, |_| self.storage.page(partition, after));
                page.await??
            }
        };
        Ok(serde_json::to_vec(&records)?.into())
    }
}

/// Fails if fewer replicas of `partition` are in sync than a write needs.
pub(crate) fn check_min_in_sync(
    node: &ClusterKit,
    topology: &Topology,
    partition: PartitionId,
) -> anyhow::Result<()> {
    let needed = node.min_in_sync(partition);
    let in_sync = topology
        .in_sync(partition)
        .filter(|replica| replica.status.is_live())
        .count();
    anyhow::ensure!(
        in_sync >= needed,
        "partition {partition} has {in_sync} in-sync replicas, must have {needed} (min_in_sync)"
    );
    Ok(())
}

/// Sends `record` until every other node of the current write set has it.
async fn replicate(
    node: &ClusterKit,
    partition: PartitionId,
    record: Record,
) -> anyhow::Result<()> {
    let request = Request::Store(partition, record);
    let mut acknowledged = BTreeSet::new();
    loop {
        // The write set shrinks when a replica fails during the write. So the `min_in_sync` check
        // and the write set must use the same topology.
        let topology = node.topology();
        check_min_in_sync(node, &topology, partition)?;
        // This must be `write_set`: `replicas` lacks the nodes that are still copying.
        let mut lacking: Vec<_> = topology.write_set(partition).collect();
        lacking.retain(|replica| {
            replica.id != *node.node_id() && !acknowledged.contains(&replica.raft_id)
        });
        let responses = join_all(
            lacking
                .iter()
                .map(|replica| send(node, replica.raft_id, &request)),
        )
        .await;
        for (replica, response) in lacking.iter().zip(responses) {
            match response {
                Ok(_) => drop(acknowledged.insert(replica.raft_id)),
                Err(error) => tracing::debug!(node = %replica.id, %error, "replication failed"),
            }
        }
        if lacking
            .iter()
            .all(|replica| acknowledged.contains(&replica.raft_id))
        {
            return Ok(());
        }
        sleep(RETRY_BACKOFF).await;
    }
}

async fn send(node: &ClusterKit, to: RaftId, request: &Request) -> anyhow::Result<Vec<Record>> {
    let limit = match request {
        Request::Store(..) => STORE_TIMEOUT,
        Request::Page { .. } => PAGE_TIMEOUT,
    };
    let request = serde_json::to_vec(request)?.into();
    let response = node.ask(to, PROTOCOL, request, limit).await?;
    Ok(serde_json::from_slice(&response)?)
}

#[async_trait]
impl Answerer for Service {
    async fn answer(&self, _from: RaftId, request: Bytes) -> Result<Bytes, String> {
        let response = self.handle(&request).await;
        response.map_err(|error| format!("{error:#}"))
    }
}
