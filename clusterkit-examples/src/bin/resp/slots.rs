//! Valkey's 16,384 slots as partitions: the hash, and the replies to `CLUSTER`.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::cluster::{Node, Topology};
use clusterkit::id::PartitionId;
use clusterkit::net::{Destination, Expect, Network};
use clusterkit::options::{KeyHasher, Reduction};
use resp_rs::cluster::hash_slot;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::protocol::Reply;

/// The name under which a node announces its address for clients.
pub(super) const SERVICE: &str = "resp";

const SLOT_BITS: u32 = 14;

/// The timeout of a reply. It is longer than a failover, and shorter than the 5 s after which
/// common clients resend a request.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(4);

const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Gives each partition a range of slots, so that clients, nodes and `clusterkit locate` agree on
/// every key.
#[derive(Debug)]
pub(super) struct SlotHasher;

impl KeyHasher for SlotHasher {
    fn name(&self) -> &str {
        "valkey_slots"
    }

    fn hash(&self, key: &[u8]) -> u64 {
        u64::from(hash_slot(key)) << (u64::BITS - SLOT_BITS)
    }

    fn reduction(&self) -> Reduction {
        Reduction::MultiplyShift
    }
}

/// The slot of a command's keys, and the partition that has it.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub(super) slot: u16,
    pub(super) partition: PartitionId,
}

/// Returns the partitions for which `CLUSTER SLOTS` names this node.
pub(super) fn served_here(topology: &Topology) -> Vec<PartitionId> {
    let is_served = |partition: &PartitionId| {
        topology.is_primary(*partition) || topology.primary(*partition).is_none()
    };
    topology.partitions().filter(is_served).collect()
}

/// Returns the host and the port on which `node` serves clients.
fn address(node: &Node) -> Option<(&str, u16)> {
    let (host, port) = node.service(SERVICE)?.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Waits until `partition` has a primary, which may be this node by then, and returns its address.
pub(super) async fn find_primary(cluster: &ClusterKit, partition: PartitionId) -> String {
    // With an outdated topology, a new primary would send the client back to the old one.
    drop(timeout(PROBE_TIMEOUT, cluster.read_barrier()).await);
    loop {
        if let Some(node) = cluster.primary(partition)
            && (node.id != *cluster.node_id() || cluster.ownership(partition).is_ok())
            && let Some((host, port)) = address(&node)
        {
            return format!("{host}:{port}");
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Detects dead primaries before the cluster has replaced them. The mutex is held during a probe.
pub(super) struct Prober(Mutex<Arc<dyn Network>>);

impl Prober {
    pub(super) fn new(network: Arc<dyn Network>) -> Self {
        Self(Mutex::new(network))
    }

    /// Waits until every primary accepts connections. A client that has lost its connection fetches
    /// the slots and retries at once, and would otherwise spend all its attempts on the dead node
    /// before the failover.
    pub(super) async fn await_primaries(&self, cluster: &ClusterKit) {
        let Ok(network) = self.0.try_lock() else {
            // One probe serves all clients.
            return drop(self.0.lock().await);
        };
        let probing = async {
            while probe(&cluster.topology(), &**network).await.is_none() {
                sleep(PROBE_INTERVAL).await;
            }
        };
        // After a timeout, clients can still use the other primaries.
        let _ = timeout(REPLY_TIMEOUT, probing).await;
    }
}

async fn probe(topology: &Topology, network: &dyn Network) -> Option<()> {
    for (node, _) in primaries(topology) {
        let (host, port) = address(node)?;
        let expect = Expect::Any;
        let destination = Destination { host, port, expect };
        let connecting = timeout(PROBE_TIMEOUT, network.connect(&destination));
        connecting.await.ok()?.ok()?;
    }
    Some(())
}

/// Returns the nodes that have slots. Clients refuse a cluster with a gap, so this node stands in
/// for missing primaries.
fn primaries(topology: &Topology) -> Vec<(&Node, Vec<RangeInclusive<u32>>)> {
    let first_slot = |partition: u32| (partition << SLOT_BITS).div_ceil(topology.partition_count());
    let slots_of = |node: &Node| {
        let owned = topology.partitions().filter(|partition| {
            let primary = topology.primary(*partition).map(|primary| &primary.id);
            primary.or_else(|| topology.node_id()) == Some(&node.id)
        });
        let ranges =
            owned.map(|PartitionId(number)| first_slot(number)..=first_slot(number + 1) - 1);
        Vec::from_iter(ranges.filter(|range| !range.is_empty()))
    };
    let nodes = topology
        .nodes()
        .iter()
        .map(|node| (&**node, slots_of(node)));
    nodes.filter(|(_, ranges)| !ranges.is_empty()).collect()
}

/// Returns the reply to `CLUSTER SLOTS`. It names no replicas, because only a primary serves reads.
pub(super) fn describe_slots(topology: &Topology) -> Reply {
    let mut rows = Vec::new();
    for (node, ranges) in primaries(topology) {
        let (host, port) = address(node).unwrap_or_default();
        let port = Reply::Integer(port.into());
        let primary = Reply::Array(vec![Reply::text(host), port, Reply::text(id(node))]);
        for range in ranges {
            let first = Reply::Integer((*range.start()).into());
            let last = Reply::Integer((*range.end()).into());
            rows.push(Reply::Array(vec![first, last, primary.clone()]));
        }
    }
    Reply::Array(rows)
}

/// Returns the reply to `CLUSTER NODES`.
pub(super) fn describe_nodes(topology: &Topology) -> Reply {
    let mut lines = String::new();
    let epoch = topology.epoch();
    let mut nodes = primaries(topology);
    // Clients look for the line with `myself`, also on a drained node.
    if let Some(myself) = topology.this_node()
        && nodes.iter().all(|(node, _)| node.id != myself.id)
    {
        nodes.push((myself, Vec::new()));
    }
    for (node, ranges) in nodes {
        let id = id(node);
        let (host, port) = address(node).unwrap_or_default();
        let is_myself = topology.node_id() == Some(&node.id);
        let flags = if is_myself { "myself,master" } else { "master" };
        lines += &format!("{id} {host}:{port}@0 {flags} - 0 0 {epoch} connected");
        for range in ranges {
            lines += &format!(" {}-{}", range.start(), range.end());
        }
        lines.push('\n');
    }
    Reply::text(lines)
}

/// Returns the reply to `CLUSTER INFO`.
pub(super) fn describe_state(topology: &Topology) -> Reply {
    let has_primary = |partition| topology.primary(partition).is_some();
    let is_served = topology.partitions().all(has_primary);
    let state = if is_served { "ok" } else { "fail" };
    Reply::text(format!("cluster_state:{state}\r\n"))
}

fn id(node: &Node) -> String {
    format!("{:040x}", node.raft_id.0)
}
