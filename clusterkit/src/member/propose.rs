//! Every change that this node proposes to the log.

use clusterkit_core::command::{Applied, Command};
use clusterkit_core::control::{ControlPlane, ProposeError};
use tracing::Instrument as _;

use crate::member::inner::Inner;

impl Inner {
    /// Proposes a command, and measures the time until its commit.
    pub(crate) async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.commit(self.member_control().propose(command)).await
    }

    /// Proposes a command for which `operator` has asked.
    pub(crate) async fn propose_for(
        &self,
        operator: Option<&str>,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        let level = self.view().state.feature_level();
        self.propose(command.asked_by(operator, level)).await
    }

    /// Proposes a decision of this leader, and measures the time until its commit.
    pub(crate) async fn propose_as_leader(
        &self,
        term: u64,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        let control = self.member_control();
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
