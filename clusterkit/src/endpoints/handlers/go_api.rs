//! The endpoints of the Go releases that describe the cluster. `api/compat.rs` defines their
//! documents.

use std::collections::BTreeMap;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::id::PartitionId;
use clusterkit_core::node::Node;
use clusterkit_core::topology::Topology;
use clusterkit_http::api::compat::{
    ClusterBody, ClusterConfigDocument, ClusterDocument, ConsensusStatsDocument,
    HashConfigDocument, KeyDocument, LeaderDocument, NodeDocument, NodesDocument,
    PartitionDocument, PartitionMapDocument, PartitionStatsDocument, PartitionsDocument,
};
use clusterkit_http::api::{Problem, ProblemCode, rfc3339};
use clusterkit_http::server::{Request, Response};

use crate::endpoints::params::{self, etag, none_match, not_modified};
use crate::endpoints::{ClusterApi, RouteResult};

/// Largest and default number of nodes on a page.
const NODES_PAGE_MAX: usize = 1_000;
const NODES_PAGE_DEFAULT: usize = 50;

impl ClusterApi {
    pub(crate) fn cluster(&self, request: &Request) -> RouteResult {
        let view = self.formed()?.view;
        let topology = &view.topology;
        let etag = etag(topology.epoch());
        if none_match(request, &etag) {
            return Ok(not_modified(&etag));
        }
        let document = self
            .rendered
            .legacy(topology, || self.cluster_document(topology));
        Ok(Response::json_bytes(200, document)
            .header("etag", etag)
            .header("cache-control", "no-cache"))
    }

    fn cluster_document(&self, topology: &Topology) -> ClusterDocument {
        let partitions = topology
            .partitions()
            .map(|id| partition_document(topology, id))
            .map(|document| (document.id.clone(), document))
            .collect_tree();
        ClusterDocument {
            cluster: ClusterBody {
                id: topology.name().to_owned(),
                name: topology.name().to_owned(),
                nodes: topology.nodes().iter().map(|n| self.show(n)).collect(),
                partition_map: PartitionMapDocument { partitions },
                config: ClusterConfigDocument {
                    cluster_name: topology.name().to_owned(),
                    partition_count: topology.partition_count(),
                    replication_factor: topology.replication_factor(),
                },
            },
            hash_config: HashConfigDocument::describe(
                topology.partitioner().config(),
                topology.partition_count(),
            ),
        }
    }

    pub(crate) fn partitions(&self) -> RouteResult {
        let view = self.formed()?.view;
        let partitions: Vec<_> = view
            .topology
            .partitions()
            .map(|id| partition_document(&view.topology, id))
            .collect();
        let document = PartitionsDocument {
            count: partitions.len(),
            partitions,
        };
        Ok(Response::json(200, &document).header("etag", etag(view.topology.epoch())))
    }

    pub(crate) fn partition_stats(&self) -> RouteResult {
        let view = self.formed()?.view;
        let topology = &view.topology;
        let mut document = PartitionStatsDocument {
            total_partitions: topology.partition_count() as usize,
            partitions_per_node: BTreeMap::new(),
            replicas_per_node: BTreeMap::new(),
        };
        for node in topology.nodes() {
            let id = node.id.to_string();
            document.partitions_per_node.insert(id.clone(), 0);
            document.replicas_per_node.insert(id, 0);
        }
        for partition in topology.partitions() {
            if let Some(primary) = topology.primary(partition) {
                count(&mut document.partitions_per_node, primary);
            }
            for replica in topology.replicas(partition) {
                count(&mut document.replicas_per_node, replica);
            }
        }
        Ok(Response::json(200, &document))
    }

    pub(crate) fn partition_key(&self, request: &Request) -> RouteResult {
        let key = request.query().bytes("key").ok_or_else(|| {
            Problem::invalid("key", "", "given: /partitions/key?key=K (K may be empty)")
        })?;
        let view = self.formed()?.view;
        let topology = &view.topology;
        let id = topology.partition(&key);
        let document = KeyDocument {
            key: String::from_utf8_lossy_owned(key),
            partition: partition_document(topology, id),
            primary: topology.primary(id).map(|node| self.show(node)),
            replicas: topology.replicas(id).map(|n| self.show(n)).collect(),
            epoch: topology.epoch().value(),
        };
        Ok(Response::json(200, &document).header("etag", etag(topology.epoch())))
    }

    pub(crate) fn nodes(&self, request: &Request) -> RouteResult {
        let range = 1..=NODES_PAGE_MAX;
        let limit = params::number(request, "limit", NODES_PAGE_DEFAULT, &range)?;
        let offset = params::number(request, "offset", 0, &(0..=u32::MAX as usize))?;
        let view = self.formed()?.view;
        let all = view.topology.nodes();
        let page = all.get(offset..).unwrap_or_default();
        let page = &page[..limit.min(page.len())];
        let next_offset = offset + page.len();
        let document = NodesDocument {
            nodes: page.iter().map(|node| self.show(node)).collect(),
            total: all.len(),
            limit,
            offset,
            has_more: next_offset < all.len(),
            next_offset,
        };
        Ok(Response::json(200, &document))
    }

    pub(crate) fn leader(&self, request: &Request) -> Response {
        let view = self.formed().ok().map(|formed| formed.view);
        let known = view.as_ref().and_then(|view| {
            let leader = view.state.node(self.leadership(view).leader?)?;
            Some((view, leader))
        });
        let Some((view, leader)) = known else {
            // This code usually has status 503. Here it has 404, because old scripts poll until
            // they no longer get a 404.
            let problem = Problem::new(ProblemCode::NoLeader, "there is no leader at the moment");
            return Response::json(404, &self.with_hints(request, problem));
        };
        let document = LeaderDocument {
            leader_id: leader.id.to_string(),
            leader_name: leader.name.to_string(),
            leader_ip: self.show_address(&leader.address),
            term: view.leadership.term,
            elected_at: rfc3339(view.leadership.since),
        };
        Response::json(200, &document)
    }

    pub(crate) fn consensus_stats(&self) -> RouteResult {
        let formed = self.formed()?;
        let stats = formed.control.stats();
        let leader = self.leadership(&formed.view).leader;
        let document = ConsensusStatsDocument {
            state: stats.state,
            term: stats.term,
            last_log_index: stats.last_log_index,
            last_log_term: stats.last_log_term,
            commit_index: stats.commit_index,
            applied_index: stats.applied_index,
            num_peers: usize::try_from(stats.peers).unwrap_or(usize::MAX),
            leader: leader.map_or_default(|leader| formed.view.state.name_of(leader)),
        };
        Ok(Response::json(200, &document))
    }

    /// Returns the document of a node in the format of the Go releases.
    fn show(&self, node: &Node) -> NodeDocument {
        NodeDocument {
            id: node.id.to_string(),
            ip: self.show_address(&node.address),
            port: 0,
            name: node.name.to_string(),
            status: node.status.as_str().to_owned(),
            services: node
                .services
                .iter()
                .map(|(name, address)| (name.clone(), self.show_address(address)))
                .collect_tree(),
        }
    }

    pub(crate) fn show_address(&self, address: &str) -> String {
        match address.rsplit_once(':') {
            Some((_, port)) if self.node.settings.legacy_addresses => format!(":{port}"),
            _ => address.to_owned(),
        }
    }
}

fn partition_document(topology: &Topology, id: PartitionId) -> PartitionDocument {
    let primary = topology.primary(id);
    PartitionDocument {
        id: format!("partition-{id}"),
        primary_node: primary.map_or_default(|node| node.id.to_string()),
        replica_nodes: topology.replicas(id).map(|n| n.id.to_string()).collect(),
    }
}

fn count(per_node: &mut BTreeMap<String, usize>, node: &Node) {
    if let Some(counted) = per_node.get_mut(node.id.as_str()) {
        *counted += 1;
    }
}
