//! [`Memory`]: a control plane whose state and commands are real, without a log or a network.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use clusterkit_base::engine::ExternalLog;
use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::control::{ControlPlane, ControlStats, Leadership, ProposeError, View};
use clusterkit_core::explain::PlanHistory;
use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::topology::Topology;
use tokio::sync::watch;

use super::fixture::NOW;

/// The control plane of one member. Its proposals never fail while there is a leader.
#[derive(Debug)]
pub(crate) struct Memory {
    state: Mutex<(ClusterState, PlanHistory)>,
    leadership: Mutex<Leadership>,
    views: watch::Sender<Arc<View>>,
    versions: AtomicU64,
}

impl Memory {
    pub(crate) fn new() -> Self {
        let state = (ClusterState::new(), PlanHistory::default());
        let leadership = Leadership {
            leader: Some(RaftId(1)),
            is_leader: true,
            term: 3,
            since: NOW,
        };
        let view = view_of(&state, leadership, 1);
        Self {
            state: Mutex::new(state),
            leadership: Mutex::new(leadership),
            views: watch::Sender::new(Arc::new(view)),
            versions: AtomicU64::new(1),
        }
    }

    pub(crate) fn apply(&self, command: &Command) -> Result<Applied, Rejected> {
        let mut locked = self.state.lock().unwrap();
        let (state, plans) = &mut *locked;
        let at = LogIndex(state.applied().value() + 1);
        let applied = plans.apply(state, at, command);
        self.publish(&locked);
        applied
    }

    pub(crate) fn lead(&self, leader: Option<u64>) {
        let leader = leader.map(RaftId);
        *self.leadership.lock().unwrap() = Leadership {
            leader,
            is_leader: leader == Some(RaftId(1)),
            term: 4,
            since: NOW,
        };
        let state = self.state.lock().unwrap();
        self.publish(&state);
    }

    /// Publishes `topology`, whatever the state is.
    pub(crate) fn show(&self, topology: Topology) {
        let version = self.versions.fetch_add(1, Ordering::SeqCst) + 1;
        let leadership = *self.leadership.lock().unwrap();
        let mut view = view_of(&self.state.lock().unwrap(), leadership, version);
        view.topology = Arc::new(topology);
        self.views.send_replace(Arc::new(view));
    }

    pub(crate) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.view().topology)
    }

    pub(crate) fn view_epoch(&self) -> u64 {
        self.topology().epoch().value()
    }

    /// Returns a member that is not this node.
    pub(crate) fn some_follower(&self) -> RaftId {
        self.topology().nodes()[1].raft_id
    }

    fn publish(&self, state: &(ClusterState, PlanHistory)) {
        let version = self.versions.fetch_add(1, Ordering::SeqCst) + 1;
        let leadership = *self.leadership.lock().unwrap();
        self.views
            .send_replace(Arc::new(view_of(state, leadership, version)));
    }
}

fn view_of(applied: &(ClusterState, PlanHistory), leadership: Leadership, version: u64) -> View {
    let (state, plans) = applied;
    View {
        version,
        plans: plans.clone(),
        topology: Arc::new(state.topology(RaftId(1))),
        leadership,
        applied: state.applied(),
        committed: state.applied(),
        state: Arc::new(state.clone()),
    }
}

#[async_trait]
impl ControlPlane for Memory {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        if self.leadership.lock().unwrap().leader.is_none() {
            return Err(ProposeError::NoLeader {
                reason: "the test has removed the leader".into(),
            });
        }
        self.apply(&command).map_err(ProposeError::Rejected)
    }

    async fn propose_as_leader(&self, _: u64, command: Command) -> Result<Applied, ProposeError> {
        self.propose(command).await
    }

    fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    async fn changed(&self, after: u64) -> Arc<View> {
        let mut views = self.views.subscribe();
        let newer = views.wait_for(|view| view.version > after).await;
        newer.unwrap().clone()
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        Ok(())
    }

    fn stats(&self) -> ControlStats {
        let (state, _) = &*self.state.lock().unwrap();
        let applied = state.applied().value();
        ControlStats {
            state: "Leader".into(),
            term: 3,
            last_log_index: applied,
            last_log_term: 3,
            commit_index: applied,
            applied_index: applied,
            peers: (state.nodes().len() as u64).saturating_sub(1),
            voters: vec![RaftId(1)],
            answering: Some(1),
            learners: Vec::new(),
        }
    }

    async fn transfer_leadership(&self) -> Result<(), ProposeError> {
        Ok(())
    }

    async fn shutdown(&self) {}
}

#[async_trait]
impl ExternalLog for Memory {
    async fn form(&self, bootstrap: Command) -> Result<bool, ProposeError> {
        Ok(self.apply(&bootstrap).is_ok())
    }

    fn belongs(&self, _: RaftId) {}
}
