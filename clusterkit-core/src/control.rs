//! [`ControlPlane`]: the interface to consensus, a durable replicated log of commands with a
//! leader.
//!
//! `clusterkit-raft` implements the trait. Other crates may rely only on the guarantees documented
//! here. The implementation handles timeouts and retries of proposals.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::command::{Applied, Command, Rejected};
use crate::explain::PlanHistory;
use crate::id::{LogIndex, RaftId};
use crate::state::ClusterState;
use crate::time::UnixMillis;
use crate::topology::Topology;

/// One node's point-in-time view: the applied state, its topology, and the leader.
#[derive(Clone, Debug)]
pub struct View {
    /// Rises with every new view: the cursor of [`ControlPlane::changed`].
    pub version: u64,
    /// The replicated state as applied on this node.
    pub state: Arc<ClusterState>,
    /// The topology of that state, seen by this node.
    pub topology: Arc<Topology>,
    /// The last plans applied on this node.
    pub plans: PlanHistory,
    /// The leader known to this node.
    pub leadership: Leadership,
    /// The last applied log index.
    pub applied: LogIndex,
    /// The last log index known to be committed.
    pub committed: LogIndex,
}

/// The Raft leader, as known to one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, `None` while it is unknown.
    pub leader: Option<RaftId>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// The term of the leader.
    pub term: u64,
    /// When this node learned about the leader.
    pub since: UnixMillis,
}

/// A quorum's confirmation that this node is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "a fact about one moment")]
pub struct Confirmation {
    /// The term of the leadership.
    pub term: u64,
    /// Time since the confirmation round began. This node was the leader at that moment; another
    /// node may be the leader now.
    pub begun_ago: Duration,
}

/// Raft statistics, for display.
#[doc(alias = "RaftStats")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ControlStats {
    /// `Leader`, `Follower`, `Candidate`, `Learner`, `Observer` or `Shutdown`.
    pub state: String,
    /// The term.
    pub term: u64,
    /// The last log index on this node.
    pub last_log_index: u64,
    /// The term of the last log entry.
    pub last_log_term: u64,
    /// The last index known to be committed.
    pub commit_index: u64,
    /// The last applied index.
    pub applied_index: u64,
    /// Number of other Raft members.
    pub peers: u64,
    /// The voters. Empty on an external control plane, and until a new node has received the Raft
    /// membership.
    pub voters: Vec<RaftId>,
    /// How many voters respond to this leader, itself included. `None` on other nodes.
    pub answering: Option<usize>,
    /// The learners: Raft members without a vote.
    pub learners: Vec<RaftId>,
}

/// The reason why a proposal has no result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The state machine rejected the command: nothing changed.
    #[error(transparent)]
    Rejected(Rejected),
    /// No leader is known or reachable, and no leader received the command: nothing changed.
    /// Retrying later can help.
    #[error("no leader is known or reachable: {reason}")]
    NoLeader {
        /// The attempts that were made.
        reason: String,
    },
    /// The command was sent and no response arrived. It may or may not be applied, immediately or
    /// later. The caller should read the state before it retries.
    #[error("the outcome is unknown: {reason}")]
    Unknown {
        /// Why the outcome is unknown.
        reason: String,
    },
    /// This node has left the cluster or is shutting down: nothing changed.
    #[error("the control plane of this node has stopped: {reason}")]
    Stopped {
        /// The reason for the stop.
        reason: String,
    },
    /// This node is not the leader of the term in which it decided the command, or no quorum
    /// currently confirms its leadership: nothing changed. The command must not be proposed again;
    /// the current leader makes its own decision.
    #[error("this node is not the leader of term {term}, or no quorum confirms its leadership")]
    NotLeading {
        /// The term in which the command was decided.
        term: u64,
    },
    /// A member runs a build that does not know the command: nothing changed. Retrying helps after
    /// all members run a newer build.
    #[error(
        "the command needs feature level {needed}, the cluster is at level {current}: upgrade \
         every node first"
    )]
    NeedsLevel {
        /// The level of the command: [`Command::needs_level`].
        needed: u32,
        /// The level of the cluster: [`ClusterState::feature_level`].
        current: u32,
    },
    /// The command is too large for a Raft entry. Retrying cannot help.
    #[error("the command has {size_bytes} bytes, at most {limit_bytes} are allowed")]
    TooLarge {
        /// The size of the command.
        size_bytes: u64,
        /// The limit.
        limit_bytes: u64,
    },
}

impl ProposeError {
    /// Tells whether the same command can be proposed again without the risk that it is applied
    /// twice.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::NoLeader { .. })
    }
}

/// A durable replicated log of commands with a leader: the interface that Raft implements.
#[doc(alias = "Consensus", alias = "Raft")]
#[async_trait]
pub trait ControlPlane: Send + Sync + core::fmt::Debug + 'static {
    /// Appends `command` to the Raft log and returns the result of applying it. Works on every
    /// node.
    ///
    /// # Errors
    /// [`ProposeError`]; each variant documents whether the state may have changed.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError>;

    /// Proposes a `command` that this node decided as the leader of `term`. Only this node commits
    /// it, and only in that term: the call neither retries nor forwards the command to another
    /// leader.
    ///
    /// # Errors
    /// [`ProposeError::NotLeading`] when Raft did not accept the command, otherwise as
    /// [`propose`](Self::propose).
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    async fn propose_as_leader(&self, term: u64, command: Command)
    -> Result<Applied, ProposeError>;

    /// Returns the current view of this node.
    fn view(&self) -> Arc<View>;

    /// Waits for a view with a version above `after` and returns it. Versions in between may be
    /// skipped. After shutdown this function never returns.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    async fn changed(&self, after: u64) -> Arc<View>;

    /// Like [`Self::changed`], but need not wake up for changes of custom data, except for changes
    /// of `key`.
    async fn changed_for(&self, after: u64, key: Option<&str>) -> Arc<View> {
        let _ = key;
        self.changed(after).await
    }

    /// Waits until this node has applied every command that was committed before the call. A read
    /// after it is linearizable.
    ///
    /// # Errors
    /// [`ProposeError::NoLeader`] or [`ProposeError::Stopped`] when the last committed index cannot
    /// be determined.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    async fn read_barrier(&self) -> Result<(), ProposeError>;

    /// Returns the latest confirmation of this node's leadership. Returns `None` if the node is not
    /// the leader or the implementation has no confirmations; then the node grants no leases and
    /// marks no node down.
    fn confirmed(&self) -> Option<Confirmation> {
        None
    }

    /// Returns Raft statistics.
    fn stats(&self) -> ControlStats;

    /// Transfers leadership to another member. Does nothing if this node is not the leader or is
    /// the only member.
    ///
    /// # Errors
    /// [`ProposeError`] when no other member took over in time.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    async fn transfer_leadership(&self) -> Result<(), ProposeError>;

    /// Transfers leadership as [`Self::transfer_leadership`] does, and prefers the members
    /// `preferred`. The ability to take over outranks this preference.
    ///
    /// # Errors
    /// As [`Self::transfer_leadership`].
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    async fn transfer_leadership_to(&self, _preferred: &[RaftId]) -> Result<(), ProposeError> {
        self.transfer_leadership().await
    }

    /// Returns the members that can take over leadership from this node. Returns `None` if the
    /// implementation does not know them; then any member may be chosen.
    fn successors(&self) -> Option<Vec<RaftId>> {
        None
    }

    /// Waits until this node, which was removed from the cluster, is no longer a Raft voter. If it
    /// stops earlier, the others have an unavailable voter when they form a quorum. Returns at once
    /// if members have no votes. May never return while the quorum is lost.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    async fn vote_removed(&self) {}

    /// Stops the control plane of this node and releases its files and tasks. Idempotent.
    ///
    /// # Cancel safety
    /// After the future is dropped, the shutdown continues in the background.
    async fn shutdown(&self);
}
