//! The interface for a control plane other than embedded Raft, such as etcd.
//!
//! An engine replaces the Raft log and its election, and nothing else: heartbeats, leases, failure
//! detection and admission stay between the nodes. It orders encoded commands and names a leader.
//! It feeds both to the node's [`LocalState`], which applies the commands and publishes the views.
//! [`check_engine`] is the conformance suite.
//!
//! The safety of leases rests on two obligations of [`ControlPlane`]:
//!
//! - [`propose_as_leader`](ControlPlane::propose_as_leader) commits a command only if no later term
//!   has begun.
//! - After [`confirmed`](ControlPlane::confirmed) has reported a round of leadership confirmation,
//!   no later term can have begun before that round did.
//!
//! Every term after the first begins with the entry `Command::Lead`, and a node leads only after it
//! has applied that entry.

mod local_state;

use std::error::Error;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
pub use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::control::ProposeError;
pub use clusterkit_core::control::{Confirmation, ControlPlane, Leadership};
pub use clusterkit_core::id::DiskId;
use clusterkit_core::id::{ClusterId, Incarnation, RaftId};
pub use clusterkit_core::lease::LeaseTiming;
use clusterkit_core::node::NodeSpec;

use crate::clock::{Clock, SystemClock};
pub use crate::codec;
use crate::storage::Storage;
use crate::tasks::Execution;
pub use crate::testing::{ControlViolation, check_control_plane, check_engine};
pub use local_state::LocalState;

/// A control plane outside the nodes. A node opens it once per start.
#[async_trait]
pub trait ControlEngine: Debug + Send + Sync + 'static {
    /// Returns a short name, such as `etcd`. The status shows it, and the data directory records
    /// it.
    fn name(&self) -> &str;

    /// Returns whether the clusters on this control plane are distinguished only by their names. If
    /// so, a new node refuses to start with the default cluster name.
    fn needs_cluster_name(&self) -> bool {
        false
    }

    /// Opens the log of the cluster, which may be empty. On success, `context.state` has every
    /// entry that was committed before the call. Until [`ExternalLog::belongs`] is called, this
    /// process only follows the log.
    ///
    /// # Errors
    /// [`EngineError`]; nothing has changed.
    ///
    /// # Cancel safety
    /// Dropping the future must change nothing, and leave no task running.
    async fn open(&self, context: EngineContext) -> Result<Arc<dyn ExternalLog>, EngineError>;
}

/// One process's handle on the log of a [`ControlEngine`].
///
/// [`stats`](ControlPlane::stats) reports no voters. The learners that it reports are the standbys:
/// the few members, including the leader, that are first in line to lead. In a secured cluster,
/// they keep the key of the CA.
#[async_trait]
pub trait ExternalLog: ControlPlane {
    /// Creates the cluster if the log is empty: commits `bootstrap` at index 1, and makes this
    /// process the leader of term 1, as [`RaftId::BOOTSTRAP`]. Returns `false` if another process
    /// was first. Either way, the view has a cluster afterwards.
    ///
    /// # Errors
    /// As [`ControlPlane::propose`].
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    async fn form(&self, bootstrap: Command) -> Result<bool, ProposeError>;

    /// Takes over a cluster in which no member responds, so that none can admit this node. Waits
    /// out all leases, marks every live node down, admits `spec`, and leads. Returns the id of the
    /// new member, or `None` if a member is alive. By default, an engine cannot do that, and
    /// returns `None`.
    ///
    /// # Errors
    /// As [`ControlPlane::propose`].
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    async fn adopt(&self, _spec: NodeSpec) -> Result<Option<RaftId>, ProposeError> {
        Ok(None)
    }

    /// Records that this process is the member `me`. From then on, it may become the leader.
    fn belongs(&self, me: RaftId);

    /// Records that the leader has responded to a heartbeat or an announcement of this node.
    /// `renewed` is whether the response renewed the lease. An engine may elect another leader when
    /// these calls stop. On a node that is starved of CPU, the calls continue for a while after the
    /// last renewal.
    fn leader_responded(&self, _renewed: bool) {}

    /// Returns why commands cannot be committed right now, for operators. Must not block.
    fn outage(&self) -> Option<String> {
        None
    }

    /// Waits until this process can no longer follow the log, and returns the reason. The node then
    /// stops serving.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    async fn failed(&self) -> String {
        std::future::pending().await
    }

    /// Returns whether the log has lost committed entries, for example by a restore from a backup.
    /// Nothing is committed or confirmed then, until [`recover`](Self::recover).
    fn is_halted(&self) -> bool {
        false
    }

    /// Ends a halt: replaces the log by the state of this node, in a new generation without the
    /// nodes `lost`.
    ///
    /// # Errors
    /// As [`ControlPlane::propose`].
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    async fn recover(&self, _lost: &[RaftId]) -> Result<(), ProposeError> {
        let reason = String::from("this control plane has no recovery");
        Err(ProposeError::Stopped { reason })
    }
}

/// What a node gives to [`ControlEngine::open`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EngineContext {
    /// The name of the cluster. An engine that serves several clusters tells them apart by it.
    pub cluster_name: String,
    /// The cluster that the data directory belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// The id of the data directory.
    pub disk: DiskId,
    /// This process of the node.
    pub incarnation: Incarnation,
    /// The timing of leases.
    pub leases: LeaseTiming,
    /// How often the leader should confirm its leadership.
    pub heartbeat: Duration,
    /// How long the leader may be silent before a standby takes over.
    pub election_timeout: Duration,
    /// The receiver of the committed entries.
    pub state: Arc<LocalState>,
    /// The node's storage. The engine may keep metadata there, under keys that start with its name.
    pub storage: Arc<dyn Storage>,
    /// Where blocking work runs.
    pub execution: Execution,
    /// The source of timestamps.
    pub clock: Arc<dyn Clock>,
}

impl EngineContext {
    /// Returns a context with the default timing and an empty state.
    pub fn new(
        cluster_name: impl Into<String>,
        disk: DiskId,
        incarnation: Incarnation,
        storage: Arc<dyn Storage>,
    ) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        Self {
            cluster_name: cluster_name.into(),
            cluster: None,
            disk,
            incarnation,
            leases: LeaseTiming::LAN,
            heartbeat: Duration::from_millis(50),
            election_timeout: Duration::from_millis(300),
            state: Arc::new(LocalState::new(Arc::clone(&clock))),
            storage,
            execution: Execution::default(),
            clock,
        }
    }
}

/// The reason why an engine cannot be opened, or cannot apply its log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The engine does not respond. A starting node retries until its join timeout.
    #[error(transparent)]
    Unavailable(Box<dyn Error + Send + Sync>),
    /// A retry cannot help: the credentials are wrong, or the log belongs to another cluster or
    /// cannot be read.
    #[error(transparent)]
    Fatal(Box<dyn Error + Send + Sync>),
}
