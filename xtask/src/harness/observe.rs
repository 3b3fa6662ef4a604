//! Reads what the nodes show about their cluster, over HTTP.
//!
//! [`View`] is the `/v1/topology` answer of one node, with names instead of table indices.
//! `convergence` compares several views.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::topology::Topology;
use clusterkit_http::api::TopologyDocument;
use clusterkit_http::client::HttpRequest;
use clusterkit_http::query::escape;
use serde_json::Value;

use super::Cluster;
use crate::kv::decode;

/// Timeout for one request to one node.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// One node's view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The identity of the cluster.
    pub cluster: String,
    /// The epoch of the published topology.
    pub epoch: u64,
    /// The replication factor.
    pub replication_factor: usize,
    /// The nodes, by id.
    pub nodes: BTreeMap<String, NodeRow>,
    /// The partitions, in order.
    pub partitions: Vec<PartitionRow>,
}

/// One node of a [`View`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRow {
    /// `joining`, `active`, `draining`, `down` or `left`.
    pub status: String,
    /// The HTTP address that the node announced.
    pub address: String,
    /// The address of the service `kv`, if the node announced one.
    pub kv: Option<String>,
    /// Its weight.
    pub weight: u32,
    /// Its zone, empty for none.
    pub zone: String,
    /// The feature level that it announced.
    pub feature_level: u32,
    /// How many times the last plan halved the node's share of primaries because of the node's
    /// outages. Only set in the views of [`Cluster::views`].
    pub primary_halvings: u8,
}

/// One partition of a [`View`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionRow {
    /// The primary.
    pub primary: Option<String>,
    /// The replicas, in order.
    pub replicas: Vec<String>,
    /// Nodes that are joining the partition.
    pub joining: Vec<String>,
    /// Nodes that are leaving the partition.
    pub leaving: Vec<String>,
    /// Replicas that are out of sync.
    pub behind: Vec<String>,
}

impl PartitionRow {
    /// Returns the nodes that hold the partition, the primary first.
    pub fn holders(&self) -> impl Iterator<Item = &String> {
        self.primary.iter().chain(&self.replicas)
    }

    /// Returns true if a move is in progress.
    pub fn is_moving(&self) -> bool {
        !self.joining.is_empty() || !self.leaving.is_empty()
    }
}

impl View {
    /// Returns the view for a topology.
    pub fn of(topology: &Topology) -> Self {
        let ids = |nodes: Vec<&Node>| nodes.iter().map(|node| node.id.to_string()).collect();
        let node = |node: &Arc<Node>| {
            let row = NodeRow {
                status: node.status.to_string(),
                address: node.address.to_string(),
                kv: node.services.get("kv").cloned(),
                weight: node.weight,
                zone: node.zone.to_string(),
                feature_level: node.feature_level,
                primary_halvings: 0,
            };
            (node.id.to_string(), row)
        };
        let partition = |id: PartitionId| {
            let current: Vec<RaftId> = topology.in_sync(id).map(|node| node.raft_id).collect();
            let is_behind = |node: &&Node| !current.contains(&node.raft_id);
            PartitionRow {
                primary: topology.primary(id).map(|node| node.id.to_string()),
                replicas: ids(topology.replicas(id).collect()),
                joining: ids(topology.joining(id).collect()),
                leaving: Vec::new(),
                behind: ids(topology.members(id).filter(is_behind).collect()),
            }
        };
        Self {
            cluster: topology.cluster().to_string(),
            epoch: topology.epoch().0,
            replication_factor: topology.replication_factor() as usize,
            nodes: topology.nodes().iter().map(node).collect(),
            partitions: topology.partitions().map(partition).collect(),
        }
    }

    /// Returns the ids of the active nodes.
    pub fn active(&self) -> BTreeSet<&str> {
        let active = self
            .nodes
            .iter()
            .filter(|(_, node)| node.status == "active");
        active.map(|(id, _)| id.as_str()).collect()
    }

    /// Returns the number of partitions with `node` as the primary.
    pub fn primaries_of(&self, node: &str) -> usize {
        self.partitions
            .iter()
            .filter(|row| row.primary.as_deref() == Some(node))
            .count()
    }

    /// Returns the number of partitions with `node` as a replica.
    pub fn replicas_of(&self, node: &str) -> usize {
        self.partitions
            .iter()
            .filter(|row| row.replicas.iter().any(|id| id == node))
            .count()
    }

    /// Returns the number of replicas that did not exist in `before`.
    pub fn copies_since(&self, before: &Self) -> usize {
        let pairs = self.partitions.iter().zip(&before.partitions);
        pairs
            .map(|(now, before)| {
                let had: BTreeSet<&String> = before.holders().collect();
                now.holders().filter(|holder| !had.contains(holder)).count()
            })
            .sum()
    }
}

/// The response to `/ready`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readiness {
    /// Whether the node is ready.
    pub ready: bool,
    /// Number of nodes in its topology.
    pub nodes: u64,
    /// Why it is not ready, empty if it is.
    pub reason: String,
}

impl Cluster {
    async fn get_json(&self, id: &str, path: &str) -> anyhow::Result<(u16, Value)> {
        let address = self.member(id)?.address();
        let request = HttpRequest::get(path).timeout(REQUEST_TIMEOUT);
        let response = self.http.send(&address, request).await?;
        let status = response.status();
        let document = serde_json::from_slice(response.body())
            .with_context(|| format!("{id} responded {status} to {path} without JSON"))?;
        Ok((status, document))
    }

    /// Returns the readiness of `id`.
    pub async fn readiness(&self, id: &str) -> anyhow::Result<Readiness> {
        let (status, document) = self.get_json(id, "/ready").await?;
        if status != 200 && status != 503 {
            bail!("{id} responded {status} to /ready: {document}");
        }
        Ok(Readiness {
            ready: status == 200 && document["ready"] == true,
            nodes: document["nodes"].as_u64().unwrap_or_default(),
            reason: document["message"].as_str().unwrap_or_default().to_owned(),
        })
    }

    /// Returns the epoch of `id` if the cluster has settled, and otherwise an error with the
    /// pending work. Returns `None` for the release 0.1.0, which lacks the endpoint.
    pub async fn settled_epoch(&self, id: &str) -> anyhow::Result<Option<u64>> {
        let (status, document) = self.get_json(id, "/v1/settled").await?;
        let epoch = document["epoch"].as_u64().filter(|_| status == 200);
        ensure!(
            epoch.is_some() || status == 404,
            "{id} responded {status} to /v1/settled: {document}"
        );
        Ok(epoch)
    }

    /// Returns true if `id` reports itself as healthy.
    pub async fn is_healthy(&self, id: &str) -> anyhow::Result<bool> {
        let (_, document) = self.get_json(id, "/health/detailed").await?;
        let healthy = document["healthy"].as_bool();
        healthy.with_context(|| {
            format!("the response of {id} does not contain its health: {document}")
        })
    }

    /// Returns the document `/v1/status` of `id`.
    pub async fn status_of(&self, id: &str) -> anyhow::Result<Value> {
        let (status, document) = self.get_json(id, "/v1/status").await?;
        ensure!(
            status == 200,
            "{id} responded {status} to /v1/status: {document}"
        );
        Ok(document)
    }

    /// Returns the leader that `id` knows.
    pub async fn leader_seen_by(&self, id: &str) -> anyhow::Result<Option<String>> {
        let (status, document) = self.get_json(id, "/consensus/leader").await?;
        match status {
            200 => Ok(document["leader_id"].as_str().map(str::to_owned)),
            404 => Ok(None),
            status => bail!("{id} responded {status} to /consensus/leader: {document}"),
        }
    }

    /// Returns the leader. All running members must know the same one.
    pub async fn leader(&self) -> anyhow::Result<String> {
        let mut named: Option<String> = None;
        for id in self.up() {
            let leader = self.leader_seen_by(&id).await?;
            let leader = leader.with_context(|| format!("{id} knows no leader"))?;
            match &named {
                Some(other) if *other != leader => {
                    bail!("{id} names {leader} as the leader, other nodes name {other}")
                }
                _ => named = Some(leader),
            }
        }
        named.context("no node runs")
    }

    /// Checks that every running member is ready and knows the same leader.
    pub async fn all_ready(&self) -> anyhow::Result<()> {
        for id in self.up() {
            let seen = self.readiness(&id).await?;
            ensure!(seen.ready, "{id} is not ready: {}", seen.reason);
        }
        self.leader().await.map(|_| ())
    }

    /// Returns the view of `id`.
    pub async fn view_of(&self, id: &str) -> anyhow::Result<View> {
        let address = self.member(id)?.address();
        let request = HttpRequest::get("/v1/topology").timeout(REQUEST_TIMEOUT);
        let document: TopologyDocument = self.http.json(&address, request).await?;
        let topology = document.to_topology();
        let view =
            View::of(&topology.with_context(|| format!("the topology of {id} is not consistent"))?);
        let mut clusters = self.clusters.lock().unwrap_or_else(PoisonError::into_inner);
        let known = clusters.entry(view.cluster.clone());
        known.or_insert_with(|| id.to_owned());
        Ok(view)
    }

    /// Returns the views of all running members.
    pub async fn views(&self) -> anyhow::Result<BTreeMap<String, View>> {
        let mut views = BTreeMap::new();
        for id in self.up() {
            let view = self.view_of(&id).await?;
            views.insert(id, view);
        }
        let Some(asked) = self.up().into_iter().next() else {
            return Ok(views);
        };
        let known: BTreeSet<String> = views
            .values()
            .flat_map(|view| view.nodes.keys().cloned())
            .collect();
        for node in known {
            let (_, document) = self.get_json(&asked, &format!("/v1/nodes/{node}")).await?;
            let halvings = document["primary_halvings"].as_u64().unwrap_or_default();
            for row in views
                .values_mut()
                .filter_map(|view| view.nodes.get_mut(&node))
            {
                row.primary_halvings = u8::try_from(halvings)?;
            }
        }
        Ok(views)
    }

    /// Returns the newest view of the running members that respond.
    pub async fn newest_view(&self) -> anyhow::Result<View> {
        let mut newest: Option<View> = None;
        for id in self.up() {
            if let Ok(view) = self.view_of(&id).await
                && newest
                    .as_ref()
                    .is_none_or(|newest| view.epoch > newest.epoch)
            {
                newest = Some(view);
            }
        }
        newest.context("no running node shows a topology")
    }

    /// Reads the custom data of `key` through the node `id`. The read sees all writes that were
    /// committed before. `None` means that the key does not exist.
    pub async fn data_through(&self, id: &str, key: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let path = format!("/v1/data/{}?consistent=true", escape(key));
        let request = HttpRequest::get(path).timeout(REQUEST_TIMEOUT);
        let address = self.member(id)?.address();
        let response = self.http.send(&address, request).await?;
        if response.status() == 404 {
            return Ok(None);
        }
        Ok(Some(response.require_success(&address)?.body().to_vec()))
    }

    /// Reads the record `key` through the node `id`, which forwards the request if necessary.
    /// `None` means that it does not exist.
    pub async fn record_through(&self, id: &str, key: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let path = format!("/kv/get?key={}", escape(key));
        let request = HttpRequest::get(path).timeout(REQUEST_TIMEOUT);
        let address = self.service(id)?;
        let response = self.http.send(&address, request).await?;
        if response.status() == 404 {
            return Ok(None);
        }
        let document: Value = response.require_success(&address)?.json(&address)?;
        document["value"].as_str().map(decode).transpose()
    }

    /// Returns the address at which `id` serves records. In a secured cluster, that is the node's
    /// cluster port.
    fn service(&self, id: &str) -> anyhow::Result<String> {
        let member = self.member(id)?;
        Ok(if self.is_secured {
            member.address()
        } else {
            member.kv_address()
        })
    }

    /// Reads every record of `partition` in the replica on `id`.
    pub async fn replica_records(
        &self,
        id: &str,
        partition: usize,
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let path = format!("/kv/migrate?partition=partition-{partition}");
        let request = HttpRequest::get(path).timeout(REQUEST_TIMEOUT);
        let document: Value = self.http.json(&self.service(id)?, request).await?;
        let keys = document["keys"]
            .as_object()
            .context("no `keys` in the response")?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Ok(keys
            .iter()
            .map(|(key, value)| (key.clone(), text(value)))
            .collect())
    }
}
