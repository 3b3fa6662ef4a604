//! [`unsynced`]: the replicas that a starting node still waits for.

use alloc::format;
use alloc::string::String;

use crate::alarm::AlarmKind;
use crate::id::{PartitionId, RaftId};
use crate::partition::Partition;
use crate::state::ClusterState;
use crate::text::counted;
use crate::time::UnixMillis;

/// Returns why the replicas of `me` are not in sync yet, or `None` if they are.
///
/// A replica that cannot make progress does not count: its source may be a node that the platform
/// starts only after this node is ready. Nor does a halted replica on a node that is not ephemeral,
/// because a rollback must reach the last node to end the halt.
#[must_use]
pub fn unsynced(state: &ClusterState, me: RaftId, now: UnixMillis) -> Option<String> {
    // An ephemeral node with halted replicas must not count as in sync: the platform would go on to
    // delete the disks of the nodes that can read the data.
    let is_ephemeral = !state.departure_of(me)?.may_return();
    if let Some(reason) = halted(state, me, |_| true) {
        return Some(reason);
    }
    let is_protected = state.exceeds_max_down(state.awaited_nodes().count());
    let paused = state.paused_partitions();
    let is_planned = |id: PartitionId, partition: &Partition| {
        state.target(id).is_some_and(|row| row.contains(&me))
            && !partition.is_member(me)
            && !is_protected
            && !state.is_move_halted(id, now)
            && paused.binary_search_by_key(&id, |&(id, _)| id).is_err()
    };
    let is_missing = |&(id, partition): &(PartitionId, &Partition)| {
        let is_copying = partition.joining().iter().any(|joining| joining.node == me);
        (partition.is_behind(me) || is_copying || is_planned(id, partition))
            && has_source(state, partition)
            && (is_ephemeral || !state.has_halted_primary(id))
            && !state.is_halted(me, id)
            && state.bypassed_replica(id) != Some(me)
    };
    let missing = state.partitions_by_id().filter(is_missing).count();
    if missing > 0 {
        let replicas = counted(missing, "replica");
        return Some(format!("this node is still copying {replicas}"));
    }
    let is_plan_due =
        state.plan_basis() != state.planned_basis() && state.wants_plan() && !is_protected;
    if is_plan_due && state.node(me)?.takes_data() {
        Some(String::from(
            "the cluster has not planned the replicas of this node yet",
        ))
    } else {
        None
    }
}

/// Returns why `me` must stop its rollout although it has been in sync: it cannot read what an
/// older node has written. In a sound rollout, only the older nodes halt.
#[must_use]
pub fn outdated(state: &ClusterState, me: RaftId) -> Option<String> {
    // A replica that is being aligned counts as halted too, but raises no alarm.
    state
        .current_alarms(me)
        .iter()
        .find(|alarm| alarm.kind == AlarmKind::ReplicaHalted)?;
    halted(state, me, |id| {
        let primary = state.partition(id).and_then(|partition| partition.primary);
        primary.is_some_and(|primary| primary < me && !state.is_halted(primary, id))
    })
}

/// Describes the halted replicas of `me` for which `is_counted` holds, if `me` is ephemeral.
fn halted(
    state: &ClusterState,
    me: RaftId,
    is_counted: impl Fn(PartitionId) -> bool,
) -> Option<String> {
    let report = state
        .application_report(me)
        .filter(|report| report.is_ephemeral)?;
    let count = report.halted.iter().filter(|id| is_counted(**id)).count();
    let replicas = counted(count, "replica");
    if count > 0 {
        Some(format!(
            "this node has halted {replicas}: roll out a build that can apply their entries"
        ))
    } else {
        None
    }
}

fn has_source(state: &ClusterState, partition: &Partition) -> bool {
    partition.primary.is_some_and(|primary| {
        let mut alarms = state.current_alarms(primary).iter();
        !alarms.any(|alarm| alarm.kind == AlarmKind::AwaitsReplica)
    })
}
