//! Checks that all the ways of asking a node about the cluster's health give the same answer, and
//! that stopping a node is safe whenever that is reported as allowed.

use std::sync::Arc;

use clusterkit::ClusterKit;
use clusterkit::cluster::{ClusterState, Node};
use clusterkit::event::HealthStatus;
use clusterkit::id::{LogIndex, PartitionId, RaftId};
use clusterkit::status::{Severity, Verdict};
use clusterkit_core::adjust::may_stop;
use clusterkit_core::command::Command;
use clusterkit_core::platform::{Prestop, StopFacts, prestop};

use super::world::World;
use crate::Violation;
use crate::coverage::Checker;

impl World {
    /// Runs the checks on one node, which `round` selects.
    pub(super) fn check_answers(&self, round: usize) -> Result<(), Violation> {
        let Some(node) = self.nodes.get(round % self.nodes.len().max(1)) else {
            return Ok(());
        };
        let _entered = node.machine.enter();
        let Some(cluster) = node.probe.cluster().filter(|_| !node.machine.is_paused()) else {
            return Ok(());
        };
        let checked = check_stops(&cluster).and_then(|()| check_verdict(&cluster));
        checked.map_err(|(checker, detail)| {
            let detail = format!("on node-{}, {detail}", node.number);
            Violation::new(checker.name(), detail, self.now)
        })
    }
}

fn check_verdict(cluster: &ClusterKit) -> Result<(), (Checker, String)> {
    let status = cluster.status();
    let document = cluster.status_document();
    let worst = status.findings.iter().map(|finding| finding.severity).max();
    let verdict = match worst.filter(|worst| *worst > Severity::Warning) {
        Some(worst) => worst.as_str(),
        None => "healthy",
    };
    let health = cluster.health().status;
    Checker::AnswersAgree.ran();
    if status.verdict.as_str() != verdict
        || document.state != verdict
        || (health == HealthStatus::Healthy && status.verdict != Verdict::Healthy)
        || (health == HealthStatus::Critical) != (status.verdict == Verdict::Unavailable)
    {
        let detail = format!(
            "the health is {health:?}, `/v1/status` says {}, and the status is {status:?}",
            document.state
        );
        return Err((Checker::AnswersAgree, detail));
    }
    Ok(())
}

fn check_stops(cluster: &ClusterKit) -> Result<(), (Checker, String)> {
    let view = cluster.log_view();
    let voters = cluster.metrics().log.voters;
    let state = &*view.state;
    let may_fail = cluster.status().may_fail;
    for node in state.nodes().filter(|node| node.status.is_live()) {
        let name = &node.id;
        let Ok(answer) = may_stop(state, std::slice::from_ref(name), &voters) else {
            continue;
        };
        if answer.is_yes() {
            Checker::AllowedStopKeepsWrites.ran();
            if let Some(id) = loses_writes(state, node) {
                let detail = format!("{name} may stop, but partition {id} then takes no write");
                return Err((Checker::AllowedStopKeepsWrites, detail));
            }
            continue;
        }
        let facts = StopFacts {
            voters: &voters,
            ..StopFacts::default()
        };
        let step = prestop(state, node.raft_id, facts, cluster.wall());
        let agrees = matches!(step, Prestop::Reserve { force, .. }
            if !force || !answer.full_disks.is_empty());
        if may_fail > 0 || agrees {
            let detail = format!(
                "{name} may not stop ({answer}), but {may_fail} may fail, and `prestop` says \
                 {step:?}"
            );
            return Err((Checker::AnswersAgree, detail));
        }
    }
    Ok(())
}

/// Returns a partition that accepts writes in `state`, but no longer accepts them after `node` has
/// gone down.
fn loses_writes(state: &ClusterState, node: &Arc<Node>) -> Option<PartitionId> {
    let mut after = state.clone();
    let down = Command::MarkDown {
        nodes: vec![node.raft_id],
        promotions: Vec::new(),
        at: node.status_since,
    };
    after.apply(LogIndex(state.applied().0 + 1), &down).ok()?;
    let mut ids = state.partitions_by_id().map(|(id, _)| id);
    // A slow replica that is bypassed returns to the ISR when it is needed.
    ids.find(|id| {
        takes_writes(state, *id, None) && !takes_writes(&after, *id, state.bypassed_replica(*id))
    })
}

/// The rule by which a primary admits a write.
fn takes_writes(state: &ClusterState, id: PartitionId, returning: Option<RaftId>) -> bool {
    let Some(partition) = state.partition(id) else {
        return false;
    };
    let returning = returning.filter(|node| state.is_live(*node) && partition.is_behind(*node));
    let (_, with_space) = state.full_replicas(id);
    partition.primary.is_some()
        && with_space + u32::from(returning.is_some()) >= state.config().min_in_sync
}
