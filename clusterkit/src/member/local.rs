//! [`LocalNode`]: the identity of this node, and the lifecycle phase of its process.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use clusterkit_base::storage::{Identity, Storage};
use clusterkit_core::control::View;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::time::Instant;
use non_structural_derive::non_structural_derive;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The identity of this node, the storage that holds it, and the lifecycle phase of its process.
#[non_structural_derive(Send, Sync)]
pub(crate) struct LocalNode {
    pub(crate) spec: NodeSpec,
    pub(crate) storage: Arc<dyn Storage>,
    identity: Mutex<Identity>,
    pub(crate) started: Instant,
    pub(crate) phase: watch::Sender<Phase>,
    /// Whether this process is no longer a member.
    is_over: AtomicBool,
    is_in_second_cluster: AtomicBool,
    /// Cancelled when the application can no longer hand its data over, so that a shutdown must not
    /// wait for the data to move.
    pub(crate) cannot_leave: CancellationToken,
    /// Cancelled when this node begins to stop: it is no longer ready.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when a stopping node has handed over its roles: no further hook starts.
    pub(crate) handed_over: CancellationToken,
    /// Cancelled when the loops of the node must end.
    pub(crate) stop: CancellationToken,
    /// The error that ended this process while it ran.
    pub(crate) fatal: OnceLock<String>,
    /// The reason why this node is not a member yet.
    pub(crate) waits_for: Mutex<String>,
}

/// The lifecycle phase of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Not a member yet.
    Starting,
    /// A member, but the cluster does not know of this process yet.
    Announcing,
    /// A member.
    Member,
    /// No longer a member.
    Left,
    /// Stopped.
    Stopped,
}

impl LocalNode {
    pub(crate) fn new(
        spec: NodeSpec,
        storage: Arc<dyn Storage>,
        identity: Identity,
        started: Instant,
    ) -> Self {
        Self {
            spec,
            storage,
            identity: Mutex::new(identity),
            started,
            phase: watch::Sender::new(Phase::Starting),
            is_over: AtomicBool::new(false),
            is_in_second_cluster: AtomicBool::new(false),
            cannot_leave: CancellationToken::new(),
            stopping: CancellationToken::new(),
            handed_over: CancellationToken::new(),
            stop: CancellationToken::new(),
            fatal: OnceLock::new(),
            waits_for: Mutex::new(String::from("this node has not joined a cluster yet")),
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity_lock().clone()
    }

    /// Returns the Raft id of this node, or `None` before it was admitted.
    pub(crate) fn raft_id(&self) -> Option<RaftId> {
        self.identity_lock().raft_id
    }

    /// Returns the cluster of this node, or `None` before it was admitted.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.identity_lock().cluster
    }

    pub(crate) fn set_identity(&self, identity: Identity) {
        *self.identity_lock() = identity;
    }

    fn identity_lock(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a member has met an older cluster with the same members. This node then
    /// serves nothing.
    pub(crate) fn is_in_second_cluster(&self) -> bool {
        self.is_in_second_cluster.load(Ordering::SeqCst)
    }

    pub(crate) fn set_in_second_cluster(&self, is_in: bool) {
        self.is_in_second_cluster.store(is_in, Ordering::SeqCst);
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        self.phase.send_if_modified(|present| {
            let advances = phase > *present;
            if advances {
                self.is_over.store(phase >= Phase::Left, Ordering::SeqCst);
                *present = phase;
            }
            advances
        });
    }

    /// Ends this process with an error, which
    /// [`ClusterKit::run_until_signal`](crate::ClusterKit::run_until_signal) returns.
    pub(crate) fn fail(&self, error: String) {
        // The first error wins.
        let _ = self.fatal.set(error);
        self.set_phase(Phase::Stopped);
    }

    /// Returns whether this process is no longer a member. Takes no lock.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Returns whether the Raft log says that this node was removed.
    pub(crate) fn was_removed(&self, view: &View) -> bool {
        self.raft_id()
            .is_some_and(|me| view.state.node(me).is_none() && view.state.applied().0 >= me.0)
    }
}
