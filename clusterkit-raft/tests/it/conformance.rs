//! Raft passes the conformance suite of control planes, and the suite finds flaws.

use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_base::testing::{ControlViolation, check_control_plane};
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::control::{Confirmation, ControlPlane, ControlStats, ProposeError, View};
use clusterkit_raft::RaftControlPlane;

use crate::lab::Lab;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    None,
    AppliesTwice,
    ForwardsDecisions,
}

#[derive(Debug)]
struct Flawed(RaftControlPlane, Flaw);

#[async_trait]
impl ControlPlane for Flawed {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let first = self.0.propose(command.clone()).await;
        if self.1 == Flaw::AppliesTwice {
            let _ = self.0.propose(command).await;
        }
        first
    }
    async fn propose_as_leader(
        &self,
        term: u64,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        match self.1 {
            Flaw::ForwardsDecisions => self.0.propose(command).await,
            _ => self.0.propose_as_leader(term, command).await,
        }
    }
    fn view(&self) -> Arc<View> {
        self.0.view()
    }
    async fn changed(&self, after: u64) -> Arc<View> {
        self.0.changed(after).await
    }
    async fn read_barrier(&self) -> Result<(), ProposeError> {
        self.0.read_barrier().await
    }
    fn confirmed(&self) -> Option<Confirmation> {
        self.0.confirmed()
    }
    fn stats(&self) -> ControlStats {
        self.0.stats()
    }
    async fn transfer_leadership(&self) -> Result<(), ProposeError> {
        self.0.transfer_leadership().await
    }
    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

async fn check(flaw: Flaw) -> Result<(), ControlViolation> {
    // The suite expects no elections other than the elections that it causes.
    let lab = Lab::of(3, |options| {
        options.election_min *= 5;
        options.election_max *= 5;
    });
    let lab = lab.await;
    lab.until_voters(3).await;
    let wrap =
        |member: &RaftControlPlane| Arc::new(Flawed(member.clone(), flaw)) as Arc<dyn ControlPlane>;
    let members = Vec::from_iter(lab.members.values().map(wrap));
    check_control_plane(members.try_into().unwrap()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_passes_the_control_plane_suite() {
    check(Flaw::None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_control_plane_suite_finds_duplicates_and_unfenced_leaders() {
    let twice = check(Flaw::AppliesTwice).await.unwrap_err();
    assert!(twice.rule.contains("applied once"), "{twice}");
    let unfenced = check(Flaw::ForwardsDecisions).await.unwrap_err();
    assert!(unfenced.rule.contains("only the leader"), "{unfenced}");
}
