//! Collects the notices of a [`Status`]: those that the nodes report, and those that follow from the state.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use super::text::{are_down, names, rounded};
use super::{LocalFacts, Status, Verdict, Votes, flapping, machines, slow_node};
use crate::collections::SharedSort as _;
use crate::load::PARTITIONS_PER_NODE_MIN;
use crate::node::NodeStatus;
use crate::notice::{Notice, Severity, ShownNotice};
use crate::operation::{Operation, OperationKind, OperationState};
use crate::state::ClusterState;
use crate::text::{clean, counted};
use crate::time::UnixMillis;

/// A shorter operation is ordinary work.
const OPERATION_SHOWN_AFTER: Duration = Duration::from_secs(10);

/// `clusterkit nodes` shows all of them.
const UNHEALTHY_SHOWN_MAX: usize = 5;

impl Status {
    /// Makes the worst notice the summary, unless something as bad is going on. The others become warnings.
    pub(super) fn show_notices(
        &mut self,
        state: &ClusterState,
        votes: &Votes,
        local: &LocalFacts,
        now: UnixMillis,
    ) {
        let settings = warnings(state)
            .into_iter()
            .chain(self.no_spare_replica(state, votes))
            .map(|text| Notice::new("setting", text));
        let derived = settings
            .chain(self.unnamed_unhealthy(state))
            .chain(slow_node::notice(state))
            .chain(machines::crowded(state, votes))
            .chain(last_applier(state))
            .chain(late_final_copy(state, now))
            .chain(flapping::crash_loops(state, now))
            .chain(long_operations(&local.operations, now));
        let mut notices = Vec::from_iter(derived.map(|notice| ShownNotice {
            notice,
            nodes: Vec::new(),
        }));
        notices.extend(reported(state, local));
        notices.order_by_key(|shown| Reverse(shown.notice.severity));
        for (rank, shown) in notices.iter().enumerate() {
            let (notice, summary) = (&shown.notice, shown.summary());
            let verdict = match (notice.severity, self.verdict) {
                (Severity::Unready, _) if rank == 0 => Verdict::Unavailable,
                (Severity::Degraded, Verdict::Healthy | Verdict::Moving) => Verdict::Degraded,
                _ => {
                    let age = notice
                        .since
                        .map(|since| format!(", for {}", rounded(now.saturating_since(since))));
                    let next = notice.next.as_ref().map(|next| format!("; {next}"));
                    self.warnings
                        .push(summary + &age.unwrap_or_default() + &next.unwrap_or_default());
                    continue;
                }
            };
            (self.verdict, self.since) = (verdict, notice.since);
            (self.text, self.next) = (summary, notice.next.as_deref().map(String::from));
        }
        self.notices = notices;
    }

    /// Returns the reports of unhealthy nodes that a worse problem keeps out of the summary.
    fn unnamed_unhealthy(&self, state: &ClusterState) -> impl Iterator<Item = Notice> {
        let live = state.nodes().filter(|node| node.status.is_live());
        let notices = live.filter_map(|node| {
            let report = state.unhealthy_report(node.raft_id)?;
            let text = format!("{} is unhealthy: {}", node.id, report.reason);
            (text != self.text).then(|| Notice::new("unhealthy", text).since(report.since))
        });
        notices.take(UNHEALTHY_SHOWN_MAX)
    }

    /// Returns a warning if the control plane survives the stop of a node, but `min_in_sync` then refuses writes.
    fn no_spare_replica(&self, state: &ClusterState, votes: &Votes) -> Option<String> {
        let (replicas, minimum) = (self.wanted, state.config().min_in_sync as usize);
        let has_spare_vote = !(1..3).contains(&(votes.voters.len() + votes.standbys.len()));
        let applies =
            self.verdict == Verdict::Healthy && state.enforces_min_in_sync() && has_spare_vote;
        (applies && (2..=minimum).contains(&replicas)).then(|| {
            let more = if replicas < state.config().replication_factor as usize {
                "add a node"
            } else {
                "raise the replication factor"
            };
            format!(
                "writes fail while any node is down, because min_in_sync is {minimum} with {replicas} replicas: {more}, \
                 or accept fewer copies with `clusterkit config min_in_sync={}`",
                replicas - 1
            )
        })
    }
}

/// Returns the notices of the live nodes, with one entry for those that have the same text.
fn reported(state: &ClusterState, local: &LocalFacts) -> Vec<ShownNotice> {
    let others = state
        .notices()
        .filter(|(node, _)| Some(&node.id) != local.node.as_ref());
    let own = local
        .node
        .iter()
        .flat_map(|id| local.notices.iter().map(move |notice| (id, notice)));
    let mut all = Vec::from_iter(others.map(|(node, notice)| (&node.id, notice)).chain(own));
    all.order_by_key(|(id, _)| *id);
    let mut by_text = BTreeMap::new();
    for (id, notice) in all {
        let shown = by_text.entry(&notice.text).or_insert_with(|| ShownNotice {
            notice: notice.clone(),
            nodes: Vec::new(),
        });
        shown.notice.since = shown.notice.since.min(notice.since);
        shown.nodes.push(id.to_string());
    }
    by_text.into_values().collect()
}

/// Returns a notice for the oldest operation of each kind that has waited for long.
fn long_operations(operations: &[Operation], now: UnixMillis) -> Vec<Notice> {
    let mut by_kind: BTreeMap<OperationKind, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        // The summary describes a repair.
        if operation.kind != OperationKind::Repair
            && !operation.blockers.is_empty()
            && now >= operation.since + OPERATION_SHOWN_AFTER
        {
            by_kind.entry(operation.kind).or_default().push(operation);
        }
    }
    let notices = by_kind.into_values().filter_map(|waiting| {
        let oldest = waiting.iter().min_by_key(|operation| operation.since)?;
        let (id, blocker) = (&oldest.id, oldest.blockers.first()?.to_string());
        let subject = match waiting.len() {
            1 => format!("{id} waits"),
            count => format!("{id} and {} more wait", count - 1),
        };
        let end = match oldest.state {
            OperationState::Paused => String::from("`clusterkit resume` continues it"),
            OperationState::Overdue => String::from("it is overdue"),
            _ => format!(
                "its deadline is in {}",
                rounded(oldest.deadline.saturating_since(now))
            ),
        };
        let notice = Notice::new(
            "operation",
            format!("{subject} ({})", blocker.trim_end_matches('.')),
        );
        Some(
            notice
                .since(oldest.since)
                .with_next(format!("{end}: see `clusterkit operations`")),
        )
    });
    notices.collect()
}

/// Returns a notice while a final copy is late, and while a move that it may have cancelled waits for its next attempt.
fn late_final_copy(state: &ClusterState, now: UnixMillis) -> Option<Notice> {
    let late = state.handovers().find_map(|(id, open)| {
        state.final_copy_due(id).filter(|due| *due <= now)?;
        let text = format!(
            "partition {id} takes no request until the hook `Releasing` of {} returns",
            state.name_of(open.primary)
        );
        Some(
            Notice::new("hook", text)
                .since(open.asked_at)
                .with_severity(Severity::Degraded),
        )
    });
    let cancelled = || {
        state.cancelled_moves().find_map(|(id, cancelled)| {
            let primary = state.partition(id)?.primary?;
            let is_leaving = state.application_report(primary)?.moves_data
                && !state.target(id)?.contains(&primary);
            let text = || {
                format!(
                    "{} keeps partition {id}, because its move was cancelled",
                    state.name_of(primary)
                )
            };
            is_leaving.then(|| Notice::new("hook", text()).since(cancelled.at))
        })
    };
    let next = "a move is cancelled and retried if `Releasing` takes three times `handover_deadline_ms`, which `clusterkit config` can raise";
    Some(late.or_else(cancelled)?.with_next(next))
}

/// Returns a notice if a leaving node must stay, because the other replicas of its partitions have halted.
fn last_applier(state: &ClusterState) -> Option<Notice> {
    let leaver = state.partitions_by_id().find_map(|(id, partition)| {
        let primary = state
            .node(partition.primary?)
            .filter(|node| state.departure(node).is_leaving())?;
        let mut others = partition
            .involved()
            .filter(|node| *node != primary.raft_id)
            .peekable();
        (others.peek().is_some() && state.drops_last_applier(id, others)).then_some(&primary.id)
    })?;
    let text = format!(
        "{leaver} cannot leave, because the other nodes cannot read its data; if it is killed, its partitions are unavailable"
    );
    let next = "new fields are dropped after the repair delay. For other new data, overwrite it, or roll out a build that reads it";
    Some(Notice::new("stop", text).with_next(next))
}

/// Returns the warnings about the size and the settings of the cluster.
fn warnings(state: &ClusterState) -> Vec<String> {
    let takers = state.nodes().filter(|node| node.takes_data()).count();
    let mut warnings = Vec::from_iter(state.rollouts());
    let full: Vec<_> = state
        .nodes()
        .filter(|it| state.is_nearly_full(it.raft_id))
        .collect();
    if !full.is_empty() {
        let names = names(&full);
        warnings.push(format!(
            "nearly full: {names}; add space or nodes, or lower the weight"
        ));
    }
    warnings.extend(replaced_names(state));
    for zone in state.primary_zones() {
        if !state.nodes().any(|node| clean(&node.zone) == zone) {
            warnings.push(format!("primary_zones has {zone:?}, but no node is in that zone: `clusterkit nodes` shows the zones"));
        }
    }
    let partitions = state.partitions().len();
    if partitions < takers * PARTITIONS_PER_NODE_MIN {
        warnings.push(format!(
            "{} on {}: below {PARTITIONS_PER_NODE_MIN} for each node, data and load spread unevenly; \
             restore a backup into a cluster with a multiple of them",
            counted(partitions, "partition"),
            counted(takers, "node")
        ));
    }
    warnings
}

/// Returns a warning if a platform seems to replace nodes under new names, while the cluster waits for the old ones.
fn replaced_names(state: &ClusterState) -> Option<String> {
    let down = state.nodes().filter(|node| {
        node.status == NodeStatus::Down
            && state.departure(node).may_return()
            && !state.was_never_active(node.raft_id)
    });
    let down = Vec::from_iter(down);
    let since = down.iter().map(|node| node.status_since).min()?;
    let has_successor = state
        .nodes()
        .any(|node| node.joined_at > since && state.has_new_name(node));
    (down.len() > 1 && has_successor).then(|| {
        format!(
            "{}, and nodes with new names have joined: if stopped nodes never return, as in a Deployment, set \
             CLUSTERKIT_EPHEMERAL=true, so that they hand their data over",
            are_down(&down)
        )
    })
}
