//! Replaces a dead member without an operator: a new node takes over its replicas, and the cluster
//! forgets it.
//!
//! The leader forgets a member by making it leave. The member's data directory can then join again,
//! like the directory of any node that has left.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::{Coordinator, LeaderDecision};
use crate::collections::SharedSort as _;
use crate::command::Command;
use crate::event::LeaveReason;
use crate::id::RaftId;
use crate::node::Node;
use crate::security::Grant;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// How long an ephemeral node without data may be down before it is forgotten. If its process is
/// restarted in place within this time, it stays the same member.
const EPHEMERAL_FORGET_DELAY: Duration = Duration::from_secs(10);

/// The longest time between a crash and the node being marked down. So the node's replacement may
/// have joined up to this long before the node was marked down.
const DETECTION_MAX: Duration = Duration::from_secs(6);

/// Returns the down nodes whose replicas go to new, empty nodes at once. There is one down node for
/// each new node, and the node that has been down longest comes first.
pub(super) fn replaced_by_new_nodes(state: &ClusterState) -> Vec<RaftId> {
    let mut down = Vec::from_iter(state.awaited_nodes());
    down.order_by_key(|node| node.status_since);
    let Some(first) = down.first() else {
        return Vec::new();
    };
    // A node that has announced its stop was known to be running until then.
    let uncertainty = if state.departure(first).should_run() {
        DETECTION_MAX
    } else {
        Duration::ZERO
    };
    let has_joined_since = |node: &Node| {
        node.joined_at >= first.status_since
            || (state.holds_anything(node.raft_id)
                && node.joined_at + uncertainty >= first.status_since)
    };
    let has_replica = |node: &Node| {
        let mut partitions = state.partitions().iter();
        partitions.any(|partition| partition.primary.is_some() && partition.is_member(node.raft_id))
    };
    // A member of a partition without a primary is not empty, although that replica is of no use
    // now.
    let is_empty = |node: &Node| {
        let mut partitions = state.partitions().iter();
        !partitions.any(|partition| partition.is_member(node.raft_id))
    };
    // A node that had joined before the failure, or has been idle because there are too few
    // partitions, is no replacement.
    let is_new = |node: &&Arc<Node>| {
        node.takes_data()
            && node.status.is_live()
            && is_empty(node)
            && has_joined_since(node)
            && state.has_new_name(node)
    };
    let new = state.nodes().filter(is_new).count();
    if new == 0 {
        return Vec::new();
    }
    let under_repair = state
        .nodes()
        .filter(|node| state.departure(node).is_evicted() && has_replica(node));
    let replaced = down
        .into_iter()
        .filter(|node| has_replica(node))
        .take(new.saturating_sub(under_repair.count()));
    replaced.map(|node| node.raft_id).collect()
}

impl Coordinator {
    /// Makes one evicted member leave, once it has been down for long enough.
    /// [`Self::remove_drained`] then removes it.
    pub(super) fn forget_dead(
        &self,
        state: &ClusterState,
        now: Instant,
        wall: UnixMillis,
        decision: &mut LeaderDecision,
    ) {
        let is_dead = |node: &&Arc<Node>| {
            state.departure(node).is_evicted() && !state.was_never_active(node.raft_id)
        };
        // With three members, forgetting one would reduce the remaining two voters to one, so a
        // node that may return is kept. A single voter is still better than keeping a voter that
        // never returns.
        let is_leaving = |node: &&Arc<Node>| state.departure(node).is_forgotten();
        let members = state.nodes().len() - state.nodes().filter(is_leaving).count();
        let keeps_voter = self.has_voters && members == 3;
        // Wait for the earlier commands of this decision, because one of them may bring a node
        // back.
        if self.protected || !decision.commands.is_empty() {
            return;
        }
        for node in state.nodes().filter(is_dead) {
            let is_holder = state.holds_anything(node.raft_id);
            let keeps_vote = keeps_voter && state.departure(node).may_return();
            if !is_holder && (keeps_vote || state.departure(node).is_leaving()) {
                continue;
            }
            let Some(delay) = self.delay_for(state, node, is_holder, wall) else {
                continue;
            };
            let due = node.status_since + delay;
            if wall < due {
                decision.next = decision.next.min(now + due.saturating_since(wall));
                continue;
            }
            let node = node.raft_id;
            let at = wall;
            let by = None;
            decision.commands.push(Command::Drain {
                node,
                on: true,
                leave: true,
                at,
                by,
            });
            if is_holder {
                let reason = LeaveReason::Drained;
                let force = true;
                let by = None;
                decision.commands.push(Command::Remove {
                    node,
                    reason,
                    force,
                    at,
                    by,
                });
            }
            return;
        }
    }

    /// Returns how long the evicted `node` may be down before it is forgotten, `None` if it must
    /// stay.
    fn delay_for(
        &self,
        state: &ClusterState,
        node: &Node,
        is_holder: bool,
        wall: UnixMillis,
    ) -> Option<Duration> {
        let is_ephemeral = !state.departure(node).may_return();
        if is_holder {
            // Only an operator gives up data that may be on a disk.
            let is_lost =
                is_ephemeral && !node.has_durable_store() && blocks_partition(state, node.raft_id);
            return if is_lost {
                Some(
                    Duration::from_millis(state.config().repair_delay_ms)
                        .max(EPHEMERAL_FORGET_DELAY),
                )
            } else {
                None
            };
        }
        if is_ephemeral {
            return Some(EPHEMERAL_FORGET_DELAY.min(self.forget_delay));
        }
        if holds_back_upgrade(state, node) {
            return Some(Duration::ZERO);
        }
        if can_join_again(state, wall) {
            Some(self.forget_delay)
        } else {
            None
        }
    }
}

/// Returns whether a partition has no primary because it waits for `node`.
fn blocks_partition(state: &ClusterState, node: RaftId) -> bool {
    let mut unsettled = state.partitions().unsettled();
    unsettled.any(|(_, partition)| partition.primary.is_none() && partition.is_in_sync(node))
}

/// Returns whether all members that are not evicted have a newer build of ClusterKit or of the
/// application than `node`.
fn holds_back_upgrade(state: &ClusterState, node: &Node) -> bool {
    let is_oldest = |version: &dyn Fn(&Node) -> u32| {
        let mut others = state
            .nodes()
            .filter(|other| !state.departure(other).is_evicted());
        others.all(|other| version(other) > version(node))
    };
    let mut states = state.newest_versions().into_keys();
    is_oldest(&|node| node.feature_level)
        || states.any(|name| {
            let used = state
                .application_versions()
                .get(&name)
                .copied()
                .unwrap_or(0);
            is_oldest(&|node| state.version_on(node.raft_id, &name).max(used))
        })
}

/// Returns whether a forgotten node could join again by itself. In a secured cluster, that needs a
/// valid join token with no expiry and no limit on its uses.
fn can_join_again(state: &ClusterState, wall: UnixMillis) -> bool {
    !state.is_secured()
        || state.security().tokens.iter().any(|token| {
            token.grant == Grant::Join
                && token.expires_at.is_none()
                && token.uses_left.is_none()
                && token.flaw(wall).is_none()
        })
}
