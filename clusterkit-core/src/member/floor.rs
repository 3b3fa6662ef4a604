//! Brings the cluster of an older release up to the [`FLOOR`], before a starting node takes part in
//! it.
//!
//! The feature level of a cluster is the lowest level of all members, so one member that stays away
//! would keep it below the floor for ever. The leader therefore proposes
//! [`Command::RaiseLevel`](crate::command::Command::RaiseLevel). An older build stops at that
//! entry, so the leader first needs greetings from a quorum of nodes that run this build, and no
//! greeting from an older build.
//!
//! The driver calls [`next_step`] after each round of greetings. Until the result is
//! [`Step::Start`], it runs only the control plane: the node announces nothing, and neither holds
//! nor grants a lease.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::joining::Greeting;
use crate::id::RaftId;
use crate::level::{FEATURE_LEVEL, FLOOR};
use crate::state::ClusterState;

/// What a starting member does next.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver handles every case")]
pub enum Step {
    /// Take part in the cluster.
    Start,
    /// Propose to raise the level, if this node is the leader. Otherwise wait for the leader to do
    /// so.
    Raise,
    /// Begin another round. The text says what the node waits for.
    Wait(String),
    /// A peer runs an older build: fail with this text, unless the state turns out to be stale.
    Refuse(String),
}

/// Returns the next step of the member `me`, which has applied `state`. `peers` are the greetings
/// of the other running members. `voters` is empty on an external control plane.
#[must_use]
pub fn next_step(state: &ClusterState, me: RaftId, voters: &[RaftId], peers: &[&Greeting]) -> Step {
    // A node without a state, or with a stale one, may have to announce itself before it can
    // receive the Raft log.
    if state.cluster().is_none()
        || state.feature_level() >= FLOOR
        || peers.iter().any(|peer| peer.cluster_level >= FLOOR)
    {
        return Step::Start;
    }
    if let Some(older) = peers.iter().find(|peer| peer.build_level < FEATURE_LEVEL) {
        let peer = format!("node `{}` at {}", older.from.node, older.from.address);
        return Step::Refuse(too_old(state, &peer));
    }
    let runs =
        |voter: RaftId| voter == me || peers.iter().any(|peer| peer.from.raft_id == Some(voter));
    let missing = voters.iter().filter(|voter| !runs(**voter));
    let missing: Vec<_> = missing.map(|voter| state.name_of(*voter)).collect();
    if voters.is_empty() || missing.len() * 2 < voters.len() {
        return Step::Raise;
    }
    Step::Wait(format!(
        "the data of an older release opens when a quorum runs this build: start {}, or run \
         `clusterkit recover` for nodes that are permanently lost",
        missing.join(", ")
    ))
}

/// Returns the error for a cluster below the floor, in which `peer` runs an older build.
pub(super) fn too_old(state: &ClusterState, peer: &str) -> String {
    format!(
        "{peer} runs an older release, and the cluster has feature level {}, but a rolling \
         upgrade to this build needs level {FLOOR}: stop all nodes, and then start them with this \
         build",
        state.feature_level()
    )
}
