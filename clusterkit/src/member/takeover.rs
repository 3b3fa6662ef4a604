//! The rules for when a new node may replace members, and when a replaced member may return. They
//! are the same on all control planes.
//!
//! A node with an empty directory cannot tell a lost disk from a volume that is not mounted, or
//! from the members of another deployment. So it never displaces the last replica of durable data:
//! only an operator may give up that replica. `lifecycle/start/external.rs` applies these rules on
//! the new node, and `raft.rs` applies them on the leader that admits the node.

use clusterkit_core::event::{Event, EventKind, LeaveReason};
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::partition::Partition;
use clusterkit_core::planted;
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::shell_word;

/// The maximum number of nodes that an error message names.
const NAMED_MAX: usize = 5;

/// Returns why no new node may take over the cluster while its members are silent.
pub(crate) fn forbids_adoption(state: &ClusterState) -> Option<String> {
    planted!(ReplaceLastHolder => return None);
    let holders = state.nodes();
    let holders =
        holders.filter(|node| node.has_durable_store() && state.holds_anything(node.raft_id));
    let names = Vec::from_iter(holders.take(NAMED_MAX).map(|node| node.id.as_str()));
    if !names.is_empty() {
        Some(format!(
            "no member has admitted this new node, and it does not take over the cluster `{}`, \
             which has data on other directories ({}). Start the members on their directories, or \
             give a second cluster another name. If all their disks are lost, delete the \
             cluster's keys in the control plane",
            state.config().name,
            names.join(", ")
        ))
    } else {
        None
    }
}

/// Returns why no new node may replace `member`: it has writes of a partition that the live nodes
/// may lack.
pub(crate) fn forbids_replacement(state: &ClusterState, member: RaftId) -> Option<String> {
    planted!(ReplaceLastHolder => return None);
    let node = state.node(member).filter(|node| node.has_durable_store())?;
    let id = &node.id;
    let is_live_peer = |other| other != member && state.is_live(other);
    // With quorum writes, a write may exist only on some majority of the replicas, so a read quorum
    // must stay live. The quorum is not computed from the size of the row, because that would
    // shrink with each replacement.
    let read_quorum = if state.may_hold_quorum_writes(node) {
        let factor = state.config().replication_factor as usize;
        state.nodes().len().min(factor).div_ceil(2)
    } else {
        0
    };
    let is_last_holder = |(id, partition): &(PartitionId, &Partition)| {
        let holders = || {
            partition
                .in_sync()
                .chain(state.eligible_replicas(*id).iter().copied())
        };
        let live_peers = partition.members().filter(|other| is_live_peer(*other));
        (holders().any(|holder| holder == member) && !holders().any(is_live_peer))
            || (partition.is_member(member) && live_peers.count() < read_quorum)
    };
    let count = state.partitions_by_id().filter(is_last_holder).count();
    if count > 0 {
        Some(format!(
            "node `{id}` had another data directory, with {count} partitions whose last writes \
             the live nodes may lack: start it on that directory. If its disk is lost, or the \
             node has found it stale, run `clusterkit remove {} --force`",
            shell_word(id.as_str())
        ))
    } else {
        None
    }
}

/// Returns why the directory of the former `member` may not join as a new node: joining would
/// discard data which the cluster may lack. `moves_data` says whether the application has a hook
/// that copies partitions.
pub(crate) fn forbids_return(
    state: &ClusterState,
    member: RaftId,
    moves_data: bool,
) -> Option<String> {
    planted!(ReplaceLastHolder => return None);
    let node = state.node_record(member)?;
    let has_data = node.has_durable_store() || (node.store.is_none() && moves_data);
    let is_needed =
        has_data && state.was_replaced(member) && !has_lost_nothing_since(state, member);
    if is_needed {
        Some(format!(
            "{} is no longer a member: a node with another data directory has replaced it, and \
             this directory may have writes that the cluster has lost since. Keep it, and start \
             the node on an empty one",
            node.id
        ))
    } else {
        None
    }
}

/// Returns whether the cluster is known to have lost no data since it replaced the former member
/// `member`.
fn has_lost_nothing_since(state: &ClusterState, member: RaftId) -> bool {
    let is_removal = |event: &Event| {
        matches!(&event.kind, EventKind::NodeLeft(left)
        if (left.node, left.reason) == (member, LeaveReason::Removed))
    };
    let mut events = state.events();
    events.any(is_removal) && !events.any(|event| matches!(event.kind, EventKind::PartitionLost(_)))
}
