//! [`RaftHandle`]: reads the applied Raft state, and proposes commands. Every proposal of this node
//! goes through it.

use std::sync::{Arc, OnceLock};

use clusterkit_base::clock::Clock;
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::store::StoreSpec;
use non_structural_derive::non_structural_derive;
use tracing::Instrument as _;

use crate::member::control::Control;
use crate::member::takeover;
use crate::telemetry::metrics::Measured;

/// The control plane of this node. It opens when the node becomes a member, which is after the
/// server has started.
#[non_structural_derive(Send, Sync)]
pub(crate) struct RaftHandle {
    control: OnceLock<Control>,
    clock: Arc<dyn Clock>,
    measured: Arc<Measured>,
}

impl RaftHandle {
    pub(crate) fn new(clock: Arc<dyn Clock>, measured: Arc<Measured>) -> Self {
        Self {
            control: OnceLock::new(),
            clock,
            measured,
        }
    }

    /// Returns the control plane, or `None` before the node is a member.
    pub(crate) fn try_control(&self) -> Option<&Control> {
        self.control.get()
    }

    /// Returns the control plane of a node that has started.
    #[inline]
    pub(crate) fn control(&self) -> &Control {
        self.control
            .get()
            .expect("invariant: a started node has opened its control plane")
    }

    pub(crate) fn set_control(&self, control: Control) {
        if let Some(raft) = control.raft() {
            let fsyncs = self.measured.fsyncs.clone();
            raft.observe_fsyncs(move |took| fsyncs.record(&[], took));
        }
        let first = self.control.set(control).is_ok();
        assert!(first, "invariant: the control plane is opened once");
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.control().view()
    }

    /// Proposes a command, and measures the time until its commit.
    pub(crate) async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.commit(self.control().propose(command)).await
    }

    /// Proposes a command on behalf of `operator`.
    pub(crate) async fn propose_for(
        &self,
        operator: Option<&str>,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        self.propose(command.asked_by(operator)).await
    }

    /// Proposes a decision of this leader, and measures the time until its commit.
    pub(crate) async fn propose_as_leader(
        &self,
        term: u64,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        let control = self.control();
        if let Command::Join {
            replaces: Some(member),
            ..
        } = command
        {
            let state = &control.view().state;
            // Members of earlier releases do not announce that their store is volatile, so this
            // node goes by its own store.
            let own = state.node(control.raft_id()).and_then(|node| node.store);
            if !own.is_some_and(StoreSpec::is_volatile)
                && let Some(reason) = takeover::forbids_replacement(state, member)
            {
                return Err(ProposeError::NoLeader { reason });
            }
        }
        self.commit(control.propose_as_leader(term, command)).await
    }

    async fn commit(
        &self,
        proposing: impl Future<Output = Result<Applied, ProposeError>>,
    ) -> Result<Applied, ProposeError> {
        let begun_at = self.clock.now();
        let applied = proposing.instrument(tracing::info_span!("propose")).await?;
        let took = self.clock.now().saturating_since(begun_at);
        self.measured.commits.record(&[], took);
        Ok(applied)
    }
}
