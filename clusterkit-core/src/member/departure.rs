//! Decides the next step of a graceful shutdown, from the replicated state.
//!
//! The process announces its stop, which hands its primary roles over once its in-flight work has
//! finished. [`crate::coordinator`] transfers Raft leadership. Then the process relinquishes its
//! lease and proposes its goodbye. The state shows which steps are done, so the node calls
//! [`next_step`] again after each step, also when a message was lost. The embedding node sets the
//! timeouts, tracks requests in flight and checks whether other nodes are still reachable.

use alloc::sync::Arc;

use crate::id::{Incarnation, RaftId};
use crate::node::Node;
use crate::state::ClusterState;

/// The next step of a graceful shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "a stop consists of these steps")]
pub enum Step {
    /// Propose [`Command::Stop`](crate::command::Command::Stop).
    Announce,
    /// Wait until this node has finished its work as primary and other nodes have taken over.
    AwaitSuccessors,
    /// Wait until another node is the Raft leader.
    AwaitLeader,
    /// Relinquish the lease, then propose [`Command::Goodbye`](crate::command::Command::Goodbye).
    SayGoodbye,
    /// Nothing is left to do: the cluster knows that this process has stopped, or no other node is
    /// left that could use that knowledge.
    End,
}

/// Returns the next step for stopping the process `incarnation` of node `me`. `leads` is set if the
/// process is the Raft leader. `hurries` is set if it no longer waits for its work as primary to
/// finish.
#[must_use]
pub fn next_step(
    state: &ClusterState,
    me: RaftId,
    incarnation: Incarnation,
    leads: bool,
    hurries: bool,
) -> Step {
    let known = state.node(me);
    let present = known.is_some_and(|me| me.incarnation == incarnation && me.status.is_live());
    if !present || !state.nodes().any(|node| stays(state, me, node)) {
        Step::End
    } else if !state.is_stopping(me) {
        Step::Announce
    } else if !hurries && state.handovers().any(|(_, open)| open.primary == me) {
        Step::AwaitSuccessors
    } else if leads {
        Step::AwaitLeader
    } else {
        Step::SayGoodbye
    }
}

/// Returns whether `node` is another active node that is not stopping.
fn stays(state: &ClusterState, me: RaftId, node: &Arc<Node>) -> bool {
    node.raft_id != me && node.status.takes_part() && !state.is_stopping(node.raft_id)
}
