//! [`EtcdLog`]: the node's handle on an open log. It owns the tasks, and forwards each call to the
//! module that implements it.

use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_base::engine::ExternalLog;
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::control::{Confirmation, ControlPlane, ControlStats, ProposeError, View};
use clusterkit_core::id::RaftId;
use clusterkit_core::node::NodeSpec;

use super::append::{self, Fence, Round};
use super::follow::Follower;
use super::leadership::{self, Leadership};
use super::shared::Shared;
use super::supervisor::Supervisor;
use super::{publisher, recovery, snapshot, start};

#[derive(Debug)]
pub(super) struct EtcdLog {
    shared: Arc<Shared>,
    leadership: Arc<Leadership>,
    tasks: Supervisor,
}

impl EtcdLog {
    pub(super) fn start(shared: Arc<Shared>, follower: Follower) -> Self {
        let tasks = Supervisor::new(Arc::clone(&shared));
        let leadership = Arc::new(Leadership::new(Arc::clone(&shared)));
        tasks.spawn(Box::pin(follower.run()));
        let electing = Arc::clone(&leadership);
        tasks.spawn(Box::pin(async move { electing.run().await }));
        let [trimming, publishing, saving] = [(); 3].map(|()| Arc::clone(&shared));
        tasks.spawn(Box::pin(async move { snapshot::run(&trimming).await }));
        tasks.spawn(Box::pin(async move { publisher::run(&publishing).await }));
        tasks.spawn_graceful(async move { recovery::save_checkpoints(&saving).await });
        Self {
            shared,
            leadership,
            tasks,
        }
    }

    /// Runs `call` on the runtime of the log, unless the log has stopped.
    async fn call<T, F>(&self, call: impl FnOnce(Arc<Shared>) -> F) -> Result<T, ProposeError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ProposeError>> + Send + 'static,
    {
        let reason = || {
            let failure = self.shared.failure.borrow().clone();
            failure.unwrap_or_else(|| String::from("this node is shutting down"))
        };
        if self.shared.stop.is_cancelled() {
            return Err(ProposeError::Stopped { reason: reason() });
        }
        let work = Box::pin(call(Arc::clone(&self.shared)));
        let result = self.tasks.run(work).await;
        result.unwrap_or_else(|| Err(ProposeError::Unknown { reason: reason() }))
    }
}

#[async_trait]
impl ControlPlane for EtcdLog {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.call(
            |shared| async move { append::append(&shared, &command, &Fence::default()).await },
        )
        .await
    }

    async fn propose_as_leader(
        &self,
        term: u64,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        let mut round = Round::current(&self.shared);
        let number = round.number;
        let proposed = self.call(|shared| async move {
            append::append_as_leader(&shared, term, number, &command).await
        });
        let result = proposed.await;
        round.is_outcome_known = !matches!(result, Err(ProposeError::Unknown { .. }));
        result
    }

    fn view(&self) -> Arc<View> {
        self.shared.context.state.view()
    }

    async fn changed(&self, after: u64) -> Arc<View> {
        self.shared.context.state.changed(after).await
    }

    async fn changed_for(&self, after: u64, key: Option<&str>) -> Arc<View> {
        self.shared.context.state.changed_for(after, key).await
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        let passed = self.call(|shared| async move { append::read_barrier(&shared).await });
        passed.await.map_err(|error| match error {
            ProposeError::Unknown { reason } => ProposeError::Stopped { reason },
            error => error,
        })
    }

    fn confirmed(&self) -> Option<Confirmation> {
        self.leadership.confirmed()
    }

    fn stats(&self) -> ControlStats {
        let known = self.shared.known();
        let state = match known.leadership() {
            _ if self.shared.stop.is_cancelled() => "Shutdown",
            Some(_) => "Leader",
            None if known.is_standby() => "Follower",
            None => "Observer",
        };
        let index = known.log.position.index;
        // A recovery chooses the node to continue from by `last_log_term`. Terms that began after a
        // restore must not win that choice.
        let is_obsolete = known.is_halted() && known.log.divergence.is_none();
        ControlStats {
            state: state.to_owned(),
            term: known.term(),
            last_log_index: index,
            last_log_term: if is_obsolete { 0 } else { known.term() },
            commit_index: index,
            applied_index: index,
            peers: (known.standbys.len() - usize::from(known.is_standby())) as u64,
            voters: Vec::new(),
            answering: None,
            learners: known.standbys.clone(),
        }
    }

    async fn transfer_leadership(&self) -> Result<(), ProposeError> {
        self.transfer_leadership_to(&[]).await
    }

    async fn transfer_leadership_to(&self, preferred: &[RaftId]) -> Result<(), ProposeError> {
        let preferred = preferred.to_vec();
        self.call(|shared| async move { leadership::transfer(&shared, &preferred).await })
            .await
    }

    /// Every live member can lead.
    fn successors(&self) -> Option<Vec<RaftId>> {
        let known = self.shared.known();
        let live = known.state.nodes().filter(|node| node.status.is_live());
        let others = live.map(|node| node.raft_id);
        Some(others.filter(|id| Some(*id) != known.me).collect())
    }

    async fn shutdown(&self) {
        if !self.shared.stop.is_cancelled() {
            self.shared.shut_down();
            let shared = Arc::clone(&self.shared);
            let resigning = async move { leadership::resign(&shared).await };
            self.tasks.spawn_graceful(resigning);
        }
        self.tasks.join().await;
    }
}

#[async_trait]
impl ExternalLog for EtcdLog {
    async fn form(&self, bootstrap: Command) -> Result<bool, ProposeError> {
        self.call(|shared| async move { start::form(&shared, &bootstrap).await })
            .await
    }

    async fn adopt(&self, spec: NodeSpec) -> Result<Option<RaftId>, ProposeError> {
        self.call(|shared| async move { start::adopt(&shared, spec).await })
            .await
    }

    fn belongs(&self, me: RaftId) {
        self.shared.belongs(me);
    }

    fn leader_responded(&self, renewed: bool) {
        self.leadership.leader_responded(renewed);
    }

    fn outage(&self) -> Option<String> {
        self.shared.outage()
    }

    async fn failed(&self) -> String {
        let mut failure = self.shared.failure.subscribe();
        let failed = failure.wait_for(Option::is_some).await;
        let reason = failed.ok().and_then(|reason| reason.clone());
        reason.expect("invariant: the sender lives as long as `self`")
    }

    fn is_halted(&self) -> bool {
        self.shared.known().is_halted()
    }

    async fn recover(&self, lost: &[RaftId]) -> Result<(), ProposeError> {
        let lost = lost.to_vec();
        self.call(|shared| async move { recovery::recover(&shared, &lost).await })
            .await
    }
}
