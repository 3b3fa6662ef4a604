//! When a new node may take the place of members, on a control plane that outlives all data directories.
//!
//! A node with an empty directory cannot tell a lost disk from a volume that is not mounted, or from the members of
//! another deployment. So it never displaces the last replica of durable data: only an operator gives that up.
//! `lifecycle/start/external.rs` asks for the new node, `raft.rs` for the leader that admits it.

use clusterkit_core::event::{Event, EventKind, LeaveReason};
use clusterkit_core::id::RaftId;
use clusterkit_core::node::Node;
use clusterkit_core::planted;
use clusterkit_core::state::ClusterState;

use crate::member::store_label::is_volatile;

/// How many nodes a message names.
const NAMED_MAX: usize = 5;

/// Returns why no new node may take over the cluster while its members are silent.
pub(crate) fn forbids_adoption(state: &ClusterState) -> Option<String> {
    planted!(ReplaceLastHolder => return None);
    let holders = state.nodes();
    let holders = holders.filter(|it| is_durable(it) && state.holds_anything(it.raft_id));
    let names = Vec::from_iter(holders.take(NAMED_MAX).map(|it| it.id.as_str()));
    (!names.is_empty()).then(|| {
        format!(
            "no member has admitted this new node, and it does not take over the cluster `{}`, which has data on \
             other directories ({}). Start the members on their directories, or give a second cluster another \
             name. If all their disks are lost, delete the cluster's keys in the control plane",
            state.config().name,
            names.join(", ")
        )
    })
}

/// Returns why no new node may replace `member`: it is in sync for a partition without a live in-sync replica.
pub(crate) fn forbids_replacement(state: &ClusterState, member: RaftId) -> Option<String> {
    planted!(ReplaceLastHolder => return None);
    let id = &state.node(member).filter(|it| is_durable(it))?.id;
    let is_live_peer = |other| other != member && state.is_live(other);
    let held = state.partitions().iter().filter(|it| it.is_in_sync(member));
    let count = held.filter(|it| !it.in_sync().any(is_live_peer)).count();
    (count > 0).then(|| {
        format!(
            "node `{id}` had another data directory, with {count} partitions that no live node has in sync: \
             start it on that directory. If its disk is lost, run `clusterkit remove {id} --force`"
        )
    })
}

/// Returns whether the cluster is known to have lost no data since it replaced the former member `member`.
pub(crate) fn has_lost_nothing_since(state: &ClusterState, member: RaftId) -> bool {
    let is_removal = |event: &Event| matches!(&event.kind, EventKind::NodeLeft(it) if (it.node, it.reason) == (member, LeaveReason::Removed));
    let mut events = state.events();
    events.any(is_removal) && !events.any(|it| matches!(it.kind, EventKind::PartitionLost(_)))
}

/// Returns whether the application of `node` has declared a store that outlives its process.
fn is_durable(node: &Node) -> bool {
    node.store.is_some_and(|store| !is_volatile(store))
}
