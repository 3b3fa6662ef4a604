//! `/v1/topology`: converts the published topology to a compact document, and back.
//!
//! The document has a table of nodes, and arrays of positions in this table. 256 partitions on 5
//! nodes take about 4 kB. `/v1/watch` sends the same document, or a `delta`.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit_core::config::ConfigError;
use clusterkit_core::hash::{HashAlgorithm, HashConfig, HashDescription, Reduction};
use clusterkit_core::id::{ClusterId, DiskId, Epoch, Incarnation, NodeId, PartitionId, RaftId};
use clusterkit_core::node::{Drain, Node, NodeSpec, NodeStatus};
use clusterkit_core::time::UnixMillis;
use clusterkit_core::topology::{Topology, TopologyParts, TopologyRow};
use serde::{Deserialize, Serialize};

use super::compat::HashConfigDocument;

/// The position for "no node".
const NO_NODE: i32 = -1;

/// `GET /v1/topology`, and the event `topology` of `GET /v1/watch`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TopologyDocument {
    /// The version of the topology. It is also the ETag.
    pub epoch: Epoch,
    /// The id of the cluster, 32 hexadecimal digits.
    pub cluster: ClusterId,
    /// The name of the cluster.
    pub name: String,
    /// Raised only by recovery from a lost quorum.
    #[serde(default)]
    pub generation: u64,
    /// Number of replicas that each partition should have, including the primary.
    pub replication_factor: u32,
    /// How keys are hashed to partitions. A client that does not know the algorithm must reject the
    /// document.
    pub hash: HashConfigDocument,
    /// The nodes, in the order of their Raft ids. The other fields contain positions in this table.
    pub nodes: Vec<MemberDocument>,
    /// For each partition, the position of its primary; -1 if there is none.
    pub primaries: Vec<i32>,
    /// For each partition, the positions of its replicas, best first.
    pub replicas: Vec<Vec<i32>>,
    /// For each partition, the epoch of its last ownership change.
    pub epochs: Vec<Epoch>,
    /// The replicas that lack writes, by partition number. Only partitions with such replicas are
    /// listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub behind: BTreeMap<PartitionId, Vec<i32>>,
    /// The nodes that receive writes but are not holders yet, by partition number. Only partitions
    /// with such nodes are listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub joining: BTreeMap<PartitionId, Vec<i32>>,
}

/// A node in [`TopologyDocument`].
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberDocument {
    /// The id that the operator chose.
    pub id: NodeId,
    /// The Raft id, which is never reused.
    pub raft_id: RaftId,
    /// The display name.
    pub name: String,
    /// The address of the HTTP server, `host:port`.
    pub address: String,
    /// The address for requests from other nodes, if it is different.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_address: Option<String>,
    /// The addresses of the services of the application, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, String>,
    /// The failure domain.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The share of the data relative to other nodes.
    pub weight: u32,
    /// The feature level of its process; 0 if the field is missing.
    #[serde(default)]
    pub feature_level: u32,
    /// `joining`, `active`, `draining` or `down`.
    pub status: NodeStatus,
    /// Whether the node is drained: `no`, `empty` (then it stays) or `leave` (then it leaves the
    /// cluster).
    #[serde(default)]
    pub drain: Drain,
    /// Whether the node has been down for longer than the repair delay.
    #[serde(default)]
    pub evicted: bool,
    /// The id of its data directory.
    pub disk: DiskId,
    /// Number of processes that have started on the data directory.
    pub incarnation: u64,
    /// Time at which the node joined, in milliseconds since 1970.
    pub joined_at: UnixMillis,
    /// Time of the last change of its status, in milliseconds since 1970.
    pub status_since: UnixMillis,
}

impl From<&Node> for MemberDocument {
    fn from(node: &Node) -> Self {
        Self {
            id: node.id.clone(),
            raft_id: node.raft_id,
            name: node.name.to_string(),
            address: node.address.to_string(),
            peer_address: node.peer_address.as_deref().map(str::to_owned),
            services: BTreeMap::clone(&node.services),
            zone: node.zone.to_string(),
            weight: node.weight,
            feature_level: node.feature_level,
            status: node.status,
            drain: node.drain,
            evicted: node.evicted,
            disk: node.disk,
            incarnation: node.incarnation.count,
            joined_at: node.joined_at,
            status_since: node.status_since,
        }
    }
}

impl From<&MemberDocument> for Node {
    fn from(member: &MemberDocument) -> Self {
        Self {
            raft_id: member.raft_id,
            spec: NodeSpec {
                id: member.id.clone(),
                disk: member.disk,
                incarnation: Incarnation {
                    count: member.incarnation,
                    random: 0,
                },
                name: Arc::from(member.name.as_str()),
                address: Arc::from(member.address.as_str()),
                peer_address: member.peer_address.as_deref().map(Arc::from),
                services: Arc::new(member.services.clone()),
                zone: Arc::from(member.zone.as_str()),
                weight: member.weight,
                feature_level: member.feature_level,
                // Only the replicated state uses this field.
                store: None,
                key: None,
                token: None,
            },
            status: member.status,
            drain: member.drain,
            evicted: member.evicted,
            joined_at: member.joined_at,
            status_since: member.status_since,
        }
    }
}

impl HashConfigDocument {
    /// Returns the document for `hash` with `partition_count` partitions.
    #[must_use]
    pub fn describe(hash: HashConfig, partition_count: u32) -> Self {
        let description = hash.describe(partition_count);
        // Clients of the Go releases know only MD5. Their document contains only the fields that
        // they know.
        let is_legacy = hash.algorithm == HashAlgorithm::Md5;
        Self {
            algorithm: hash.to_string(),
            encoding: description.encoding.to_owned(),
            format: description.format.to_owned(),
            modulo: description.modulo,
            seed: description.seed,
            reduce: (!is_legacy).then(|| description.reduce.to_owned()),
        }
    }

    /// Returns the hash configuration that this document describes.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first field with a value that this build does not know.
    pub fn config(&self) -> Result<HashConfig, ConfigError> {
        let described = HashDescription {
            algorithm: &self.algorithm,
            encoding: &self.encoding,
            // Documents of the Go releases do not have this field. They always use modulo.
            reduce: self.reduce.as_deref().unwrap_or(Reduction::Modulo.as_str()),
            seed: self.seed,
            format: &self.format,
            modulo: self.modulo,
        };
        Ok(described.partitioner()?.config())
    }
}

impl From<&Topology> for TopologyDocument {
    fn from(topology: &Topology) -> Self {
        let nodes = topology.nodes();
        let position = |node: &Node| {
            let found = nodes.binary_search_by_key(&node.raft_id, |node| node.raft_id);
            let found = found.ok().and_then(|at| i32::try_from(at).ok());
            found.unwrap_or(NO_NODE)
        };
        let mut primaries = Vec::new();
        let mut replicas = Vec::new();
        let mut epochs = Vec::new();
        let mut behind = BTreeMap::new();
        let mut joining = BTreeMap::new();
        for partition in topology.partitions() {
            primaries.push(topology.primary(partition).map_or(NO_NODE, position));
            replicas.push(topology.replicas(partition).map(position).collect());
            epochs.push(topology.partition_epoch(partition));
            let late: Vec<i32> = topology.behind(partition).map(position).collect();
            let new: Vec<i32> = topology.joining(partition).map(position).collect();
            for (sparse, row) in [(&mut behind, late), (&mut joining, new)] {
                if !row.is_empty() {
                    sparse.insert(partition, row);
                }
            }
        }
        Self {
            epoch: topology.epoch(),
            cluster: topology.cluster(),
            name: topology.name().to_owned(),
            generation: topology.generation(),
            replication_factor: topology.replication_factor(),
            hash: HashConfigDocument::describe(
                topology.partitioner().config(),
                topology.partition_count(),
            ),
            nodes: nodes
                .iter()
                .map(|node| MemberDocument::from(&**node))
                .collect(),
            primaries,
            replicas,
            epochs,
            behind,
            joining,
        }
    }
}

impl TopologyDocument {
    /// Returns the topology that this document describes. With a custom hash, see
    /// [`Topology::can_locate`].
    ///
    /// # Errors
    /// [`ConfigError`] naming the first invalid field: an unknown hash algorithm, arrays of
    /// different lengths, or a position outside of the node table.
    pub fn to_topology(&self) -> Result<Topology, ConfigError> {
        let hash = self.hash.config()?;
        let count = self.hash.modulo as usize;
        for (field, length) in [
            ("primaries", self.primaries.len()),
            ("replicas", self.replicas.len()),
            ("epochs", self.epochs.len()),
        ] {
            if length != count {
                let limit = format_args!("{count}, one per partition");
                return Err(ConfigError::new(field, length, limit));
            }
        }
        let rows = self
            .primaries
            .iter()
            .zip(&self.replicas)
            .zip(&self.epochs)
            .enumerate()
            .map(|(i, ((&primary, replicas), &epoch))| {
                let partition = PartitionId::from_index(i);
                Ok(TopologyRow {
                    primary: match primary {
                        NO_NODE => None,
                        position => Some(self.at("primaries", position)?),
                    },
                    replicas: self.all("replicas", Some(replicas))?,
                    behind: self.all("behind", self.behind.get(&partition))?,
                    joining: self.all("joining", self.joining.get(&partition))?,
                    epoch,
                })
            })
            .collect::<Result<Vec<_>, ConfigError>>()?;
        Topology::new(TopologyParts {
            cluster: self.cluster,
            name: self.name.clone(),
            generation: self.generation,
            epoch: self.epoch,
            hash,
            replication_factor: self.replication_factor,
            nodes: self
                .nodes
                .iter()
                .map(|member| Arc::new(Node::from(member)))
                .collect(),
            rows,
        })
    }

    fn all(&self, field: &str, positions: Option<&Vec<i32>>) -> Result<Vec<RaftId>, ConfigError> {
        let positions = positions.map_or(&[][..], Vec::as_slice);
        positions
            .iter()
            .map(|&position| self.at(field, position))
            .collect()
    }

    fn at(&self, field: &str, position: i32) -> Result<RaftId, ConfigError> {
        usize::try_from(position)
            .ok()
            .and_then(|at| self.nodes.get(at))
            .map(|member| member.raft_id)
            .ok_or_else(|| {
                let limit = format_args!("a position in a table of {} nodes", self.nodes.len());
                ConfigError::new(field, position, limit)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clusterkit_core::node::NodeSpec;

    fn node(raft_id: u64, id: &str) -> Arc<Node> {
        let disk = DiskId::from_bytes([u8::try_from(raft_id).unwrap(); 16]);
        let mut spec = NodeSpec::new(NodeId::new(id).unwrap(), disk, "127.0.0.1:1");
        spec.services = Arc::new(BTreeMap::from([("kv".into(), ":9080".into())]));
        let mut node = Node::new(RaftId(raft_id), spec, UnixMillis(5));
        node.status = NodeStatus::Active;
        Arc::new(node)
    }

    fn sample(algorithm: HashAlgorithm) -> Topology {
        let row = |primary: Option<u64>, replicas: &[u64]| TopologyRow {
            primary: primary.map(RaftId),
            replicas: replicas.iter().copied().map(RaftId).collect(),
            epoch: Epoch(3),
            ..TopologyRow::default()
        };
        let mut rows = vec![row(Some(1), &[4, 9]), row(None, &[4]), row(None, &[])];
        rows[0].behind = vec![RaftId(9)];
        rows[1].joining = vec![RaftId(1), RaftId(9)];
        Topology::new(TopologyParts {
            cluster: ClusterId::from_bytes([7; 16]),
            name: "c".into(),
            generation: 2,
            epoch: Epoch(12),
            hash: HashConfig::new(algorithm),
            replication_factor: 3,
            nodes: vec![node(1, "node-1"), node(4, "node-2"), node(9, "node-0")],
            rows,
        })
        .unwrap()
    }

    #[test]
    fn a_topology_can_be_restored_from_its_document() {
        for algorithm in HashAlgorithm::ALL {
            let topology = sample(algorithm);
            let text = serde_json::to_string(&TopologyDocument::from(&topology)).unwrap();
            let read: TopologyDocument = serde_json::from_str(&text).unwrap();
            assert_eq!(read.to_topology().unwrap().parts(), topology.parts());
        }
    }

    #[test]
    fn an_invalid_document_is_refused_and_the_field_is_named() {
        let check = |change: fn(&mut TopologyDocument), expected: &str| {
            let mut document = TopologyDocument::from(&sample(HashAlgorithm::Md5));
            change(&mut document);
            assert_eq!(document.to_topology().unwrap_err().to_string(), expected);
        };
        check(
            |d| d.primaries[0] = 3,
            "primaries is `3`, must be a position in a table of 3 nodes",
        );
        check(
            |d| d.replicas[0][0] = -1,
            "replicas is `-1`, must be a position in a table of 3 nodes",
        );
        check(
            |d| d.epochs.truncate(1),
            "epochs is `1`, must be 3, one per partition",
        );
        check(
            |d| d.hash.algorithm = "crc32".into(),
            "hash.algorithm is `crc32`, must be one of xxh3_64, md5, fnv1a_32, sha256",
        );
        check(
            |d| d.hash.encoding = "little_endian_uint32".into(),
            "hash.encoding is `little_endian_uint32`, must be big_endian_uint32",
        );
        check(|d| d.hash.seed = Some(5), "hash.seed is `5`, must be 0");
        check(
            |d| d.hash.reduce = Some("multiply_shift".into()),
            "hash.reduce is `multiply_shift`, must be modulo",
        );
    }
}
