//! The end of a run: checks that the cluster recovers after the last fault and that the
//! application's invariants hold.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clusterkit_core::control::View;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::lease::NoToken;
use clusterkit_core::node::Node;
use clusterkit_core::operation::unsettled;
use clusterkit_core::state::ClusterState;

use super::machine::Machine;
use super::program::SimClient;
use super::world::{QUIET_MAX, World};
use crate::check::owners;
use crate::coverage::{Cause, Checker};
use crate::{Fault, Violation};

/// Timeout for every client call after the last fault.
const CALLS_MAX: Duration = Duration::from_secs(15);
/// Timeout for the application's final checks.
const VERIFY_MAX: Duration = Duration::from_secs(60);
/// Time for which the cluster must be healthy without a break.
const WELL: Duration = Duration::from_millis(300);
/// Number of the client that runs the final checks.
const AUDITOR: u32 = 200;

impl World {
    /// Waits until the cluster has recovered, and checks the result of the run.
    pub(super) fn settle(&mut self) -> Result<(), Violation> {
        let quiet = self.now;
        self.note(format_args!("quiet"));
        self.shared.closing.store(true, Ordering::Relaxed);
        self.spare_disks();
        loop {
            let all = self.clients.len();
            let running = self.clients.iter().filter(|client| !client.has_ended());
            let running = running.count();
            if running == 0 {
                break;
            }
            self.turn()?;
            if self.now > quiet + CALLS_MAX {
                let detail = format!("{running} of {all} clients still wait for an answer");
                return Err(Violation::new("call-hangs", detail, self.now));
            }
        }
        Checker::CallsEnd.ran();
        if self.shared.clocks_are_kept {
            let claims = self.tokens.claims();
            Checker::OneTokenAPartition.ran_if(!claims.is_empty());
            owners::check_tokens(&claims)?;
        } else {
            Checker::OneTokenAPartition.skip(Cause::Drift);
        }
        self.check_owned()?;
        self.recover(quiet + QUIET_MAX)?;
        if self.has_cancelled && !self.is_lost {
            // Without a new plan, the moves of the cancelled plan would stay undone.
            self.operate(&Fault::Rebalance {});
            self.recover(quiet + QUIET_MAX)?;
        }
        if self.is_lost {
            Cause::QuorumLoss.skips(&[Checker::ClusterRecovers, Checker::HookDelivery]);
        } else if self
            .oracle
            .newest()
            .is_some_and(|state| state.generation() > 0)
        {
            // A recovery from a lost quorum skips events.
            Checker::HookDelivery.skip(Cause::Fork);
        } else {
            self.check_hooks()?;
        }
        if let Some(state) = self.oracle.newest().filter(|_| !self.is_lost) {
            super::policy::check_zones(state, self.now)?;
        }
        self.await_fence()?;
        let excuses = self.durability.excuses(self.oracle.newest());
        if excuses.partitions() > 0 {
            self.note(format_args!("excused: {excuses}"));
        }
        let mut verdicts = self.shared.verdicts();
        verdicts.open_checks.excused = excuses.partitions();
        verdicts.excuses = excuses;
        verdicts.is_cluster_lost = self.is_lost;
        drop(verdicts);
        let program = Arc::clone(&self.shared.program);
        self.run_client(|client| async move { program.verify(client).await })??;
        self.check_losses_shown()?;
        self.check_ballast()?;
        self.check_warnings_end()
    }

    /// Waits while a new primary lacks the fence, for at most one lease and its margin. A leader
    /// that cannot account for the lease of a crashed process waits that long, which exceeds a
    /// client's deadline with the profile `wan`.
    fn await_fence(&mut self) -> Result<(), Violation> {
        let terms = self.oracle.newest().and_then(ClusterState::lease_terms);
        let limit = self.now + terms.map_or(Duration::ZERO, |terms| terms.wait);
        let lacks_fence = |node: &super::world::Node| {
            let _entered = node.machine.enter();
            node.probe.cluster().is_some_and(|cluster| {
                let mut partitions = (0..cluster.topology().partition_count()).map(PartitionId);
                partitions
                    .any(|id| matches!(cluster.ownership(id), Err(NoToken::NotReleased { .. })))
            })
        };
        while self.now < limit && self.nodes.iter().any(lacks_fence) {
            self.turn()?;
        }
        Ok(())
    }

    /// Cancels the crashes that wait for a disk operation.
    pub(super) fn spare_disks(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.dies.is_some()) {
            node.disk.spare();
            // A crash that has already happened is handled in the next turn.
            node.dies = node.dies.filter(|_| node.disk.is_dead());
        }
    }

    /// Runs the world until `work` has ended, on the machine of a new client.
    pub(super) fn run_client<F>(
        &mut self,
        work: impl FnOnce(SimClient) -> F,
    ) -> Result<F::Output, Violation>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let verdict = Arc::new(Mutex::new(None));
        let working = work(self.client(AUDITOR));
        let said = Arc::clone(&verdict);
        let mut machine = Machine::default();
        machine.start(self.now, &mut self.rng.split("audit"), || async move {
            let found = working.await;
            *said.lock().unwrap_or_else(PoisonError::into_inner) = Some(found);
        });
        let begun = self.now;
        while !machine.has_ended() {
            self.turn()?;
            machine.drive(self.now);
            if self.now > begun + VERIFY_MAX {
                let detail = "the program does not finish verifying its promises";
                return Err(Violation::new("audit-hangs", detail, self.now));
            }
        }
        machine.kill();
        let verdict = verdict
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        verdict.ok_or_else(|| {
            let detail = "the program panicked while it verified its promises";
            Violation::new("audit-panics", detail, self.now)
        })
    }

    /// Waits until the cluster has been healthy for a while, or has lost its quorum permanently.
    pub(super) fn recover(&mut self, limit: Duration) -> Result<(), Violation> {
        let mut well_since = None;
        while !self.is_lost {
            self.turn()?;
            let Some(trouble) = self.trouble() else {
                if self.now >= *well_since.get_or_insert(self.now) + WELL {
                    Checker::ClusterRecovers.ran();
                    self.note(format_args!("well again"));
                    return Ok(());
                }
                continue;
            };
            well_since = None;
            if self.now > limit {
                // When the last disk was lost, there may have been no running process that knew the
                // voters.
                self.find_loss();
                if self.is_lost {
                    break;
                }
                return Err(Violation::new("not-converged", trouble, self.now));
            }
        }
        Ok(())
    }

    /// Returns the views of all nodes that run as members.
    pub(super) fn views(&self) -> Vec<(u32, Arc<View>)> {
        let views = self.nodes.iter().filter_map(|node| {
            let view = node.probe.cluster()?.log_view();
            view.topology.this_node()?;
            Some((node.number, view))
        });
        views.collect()
    }

    /// Returns the first problem of the cluster, or `None` if it is healthy.
    pub(super) fn trouble(&self) -> Option<String> {
        if Arc::strong_count(&self.commands) > 1 {
            return Some(String::from("an operator still waits for an answer"));
        }
        if self
            .shared
            .keys
            .as_ref()
            .is_some_and(|keys| keys.lacks_token())
        {
            return Some(String::from("the operator has made no token for clients"));
        }
        for node in &self.nodes {
            // This also checks nodes that were told to leave: either they exit permanently, or the
            // command had no effect.
            if node.retired {
                continue;
            }
            let number = node.number;
            // The clock of the machine decides whether a lease is live.
            let _entered = node.machine.enter();
            match node.probe.cluster() {
                None => return Some(format!("node-{number} has not started")),
                // If the operator left no node that accepts replicas, no node can become ready.
                Some(cluster)
                    if let Some(reason) = cluster.unready_reason()
                        && takers(&cluster.log_view().state) > 0 =>
                {
                    return Some(format!("node-{number} is not ready: {reason}"));
                }
                Some(_) => {}
            }
        }
        if self.is_time_ahead() {
            return Some(String::from("timestamps are in the future"));
        }
        let views = self.views();
        let Some((_, first)) = views.first() else {
            return Some(String::from("no node is a member"));
        };
        let leaders = views.iter().filter(|(_, view)| view.leadership.is_leader);
        let leaders = leaders.count();
        if leaders != 1 {
            return Some(format!("{leaders} nodes believe to be the leader"));
        }
        for (number, view) in &views {
            if view.applied != first.applied || view.leadership.leader != first.leadership.leader {
                return Some(format!("node-{number} has not applied all entries"));
            }
        }
        if !first.state.pauses().is_empty() {
            // When the pause ends, the cluster may find work to do.
            return Some(String::from("the operator has not ended a pause yet"));
        }
        if let Some(slow) = first.state.live_slow_node() {
            return Some(format!("{} is slow", first.state.name_of(slow.node)));
        }
        unsettled(&first.state)
    }

    /// Checks the events that the hooks received.
    fn check_hooks(&self) -> Result<(), Violation> {
        let Some(until) = self.committed.last().map(|event| event.seq) else {
            return Ok(());
        };
        // A node that does not know yet that it was removed may receive the event later, or never.
        let is_member = |member: Option<RaftId>| {
            let known = self.oracle.newest().zip(member);
            known.is_some_and(|(state, member)| state.node(member).is_some())
        };
        let living: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| node.probe.cluster().is_some())
            .filter_map(|node| self.notes.get(node.notes))
            .filter(|notes| is_member(notes.member))
            .map(|notes| Arc::clone(&notes.recorder))
            .collect();
        Checker::HookDelivery.ran();
        super::hooks::check(&self.committed, &self.notes, &living, until, self.now)
    }
}

/// Returns the number of live nodes that accept replicas.
pub(super) fn takers(state: &ClusterState) -> usize {
    let takes = |node: &&Arc<Node>| node.takes_data() && node.status.is_live();
    state.nodes().filter(takes).count()
}
