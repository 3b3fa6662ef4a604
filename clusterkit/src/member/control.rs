//! [`Control`]: the control plane of this node, which is embedded Raft or the log of a
//! [`ControlEngine`].
//!
//! Both are a `ControlPlane`. This type has the few calls in which they differ. The `RaftHandle` in
//! `raft.rs` holds it.
//!
//! [`ControlEngine`]: crate::engine::ControlEngine

use std::ops::Deref;
use std::sync::Arc;

use clusterkit_base::engine::{ExternalLog, LocalState};
use clusterkit_base::views::ViewCell;
use clusterkit_core::control::{ControlPlane, View};
use clusterkit_core::id::RaftId;
use clusterkit_raft::RaftControlPlane;
use non_structural_derive::non_structural_derive;

/// The open control plane of a member. Clones share it.
#[derive(Clone, Debug)]
#[non_structural_derive(Send, Sync)]
pub(crate) enum Control {
    Raft(Arc<RaftControlPlane>),
    External {
        log: Arc<dyn ExternalLog>,
        state: Arc<LocalState>,
        me: RaftId,
    },
}

impl Deref for Control {
    type Target = dyn ControlPlane;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Raft(raft) => &**raft,
            Self::External { log, .. } => &**log,
        }
    }
}

impl Control {
    pub(crate) fn plane(&self) -> Arc<dyn ControlPlane> {
        match self {
            Self::Raft(raft) => Arc::<RaftControlPlane>::clone(raft),
            Self::External { log, .. } => Arc::<dyn ExternalLog>::clone(log),
        }
    }

    pub(crate) fn raft(&self) -> Option<&RaftControlPlane> {
        match self {
            Self::Raft(raft) => Some(raft),
            Self::External { .. } => None,
        }
    }

    pub(crate) fn external(&self) -> Option<&dyn ExternalLog> {
        match self {
            Self::Raft(_) => None,
            Self::External { log, .. } => Some(&**log),
        }
    }

    pub(crate) fn raft_id(&self) -> RaftId {
        match self {
            Self::Raft(raft) => raft.raft_id(),
            Self::External { me, .. } => *me,
        }
    }

    /// Returns the cell from which lookups read the current view.
    #[inline]
    pub(crate) fn views(&self) -> &ViewCell {
        match self {
            Self::Raft(raft) => raft.views(),
            Self::External { state, .. } => state.views(),
        }
    }

    /// Returns why an external log commits nothing right now.
    pub(crate) fn outage(&self) -> Option<String> {
        self.external()?.outage()
    }

    /// Waits until the control plane of this node has failed, and returns the reason.
    pub(crate) async fn failed(&self) -> String {
        match self {
            Self::Raft(raft) => raft.failed().await,
            Self::External { log, .. } => log.failed().await,
        }
    }
}

/// Returns the ids of those `nodes` that are members, separated by commas.
pub(crate) fn names(view: &View, nodes: &[RaftId]) -> String {
    let nodes = nodes.iter().filter_map(|id| view.state.node(*id));
    let names: Vec<&str> = nodes.map(|node| node.id.as_str()).collect();
    names.join(", ")
}
