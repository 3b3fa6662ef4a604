//! [`Outage`]: why a partition rejects reads or writes, and the text that describes it.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::text::{are_down, names, repair};
use crate::id::{PartitionId, RaftId};
use crate::level::LIVENESS;
use crate::node::Node;
use crate::partition::Partition;
use crate::state::{BrokenLink, ClusterState};
use crate::text::counted;
use crate::time::UnixMillis;

/// The reason why a partition rejects reads or writes, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    NoPrimary,
    /// The primary cannot work, and no replica can take over.
    BlockedPrimary,
    /// The primary does not reach a replica that it needs.
    BrokenLink,
    BelowMinInSync,
    /// The primary has no disk space, or too few in-sync replicas have.
    FullDisk,
}

/// When the problem began, what it is, and what happens next.
pub(super) type Description = (Option<UnixMillis>, String, Option<String>);

impl Outage {
    const ALL: [Self; 5] = [
        Self::NoPrimary,
        Self::BlockedPrimary,
        Self::BrokenLink,
        Self::BelowMinInSync,
        Self::FullDisk,
    ];

    /// Returns whether the partition still serves reads.
    pub(super) const fn is_read_only(self) -> bool {
        matches!(self, Self::BelowMinInSync | Self::FullDisk)
    }

    /// Returns the partitions that reject reads or writes. Before the first placement there are none.
    pub(super) fn of_all(state: &ClusterState) -> Vec<(Self, PartitionId)> {
        let all = state.partitions_by_id();
        let found = all.filter_map(|(id, partition)| Some((Self::of(state, id, partition)?, id)));
        match state.is_placed() {
            true => found.collect(),
            false => Vec::new(),
        }
    }

    fn of(state: &ClusterState, id: PartitionId, partition: &Partition) -> Option<Self> {
        let Some(primary) = partition.primary else {
            return Some(Self::NoPrimary);
        };
        if state
            .unhealthy_report(primary)
            .is_some_and(|it| it.is_blocked)
        {
            Some(Self::BlockedPrimary)
        } else if cause_among_links(state, partition).is_some() {
            Some(Self::BrokenLink)
        } else if state.enforces_min_in_sync() && state.is_below_min_in_sync(partition) {
            Some(Self::BelowMinInSync)
        } else {
            let (full, others) = state.full_replicas(id);
            let lacks_space = full > 0 && others < state.config().min_in_sync;
            (lacks_space || is_full(state, primary)).then_some(Self::FullDisk)
        }
    }

    /// Describes `partitions`, which have this outage. Returns `None` if there are none.
    fn describe(
        self,
        state: &ClusterState,
        partitions: &[(PartitionId, &Partition)],
        now: UnixMillis,
    ) -> Option<Description> {
        let &(_, first) = partitions.first()?;
        let count = counted(partitions.len(), "partition");
        let verb = if partitions.len() == 1 { "is" } else { "are" };
        let down = |counts: &dyn Fn(PartitionId, &Partition, RaftId) -> bool| -> Vec<&Arc<Node>> {
            let counts = |node| partitions.iter().any(|(id, it)| counts(*id, it, node));
            let down = state.nodes().filter(|node| !node.status.is_live());
            down.filter(|node| counts(node.raft_id)).collect()
        };
        let since = |nodes: &[&Arc<Node>]| nodes.iter().map(|node| node.status_since).min();
        Some(match self {
            Self::NoPrimary => {
                let newest = down(&|id, partition, node| {
                    let eligible = state.eligible_replicas(id);
                    let stands_in = state.feature_level() >= LIVENESS
                        || partition.in_sync().all(|it| eligible.contains(&it));
                    partition.is_in_sync(node) || (stands_in && eligible.contains(&node))
                });
                let next = format!(
                    "start {} again: no other node has their newest data. If a node is permanently lost, \
                     `clusterkit remove NODE --force` continues with older data",
                    names(&newest)
                );
                let text = format!("{count} {verb} unavailable");
                match newest.is_empty() {
                    true => (None, text, None),
                    false => {
                        let text = format!("{text}: {}", are_down(&newest));
                        (since(&newest), text, Some(next))
                    }
                }
            }
            Self::BlockedPrimary => {
                let primary = first.primary?;
                let (name, report) = (state.name_of(primary), state.unhealthy_report(primary)?);
                let text = format!("{count} may reject requests on {name}: {}", report.reason);
                let next = format!("no in-sync replica can take over: repair {name}");
                (Some(report.since), text, Some(next))
            }
            Self::BrokenLink => {
                let link = cause_among_links(state, first)?;
                let [primary, replica] = [link.primary, link.replica].map(|it| state.name_of(it));
                let report = state.unhealthy_report(link.replica);
                if let Some(report) = report.filter(|it| it.is_blocked) {
                    let reason = &report.reason;
                    let text =
                        format!("{count} {verb} unavailable, waiting for {replica}: {reason}");
                    return Some((Some(link.since), text, Some(format!("repair {replica}"))));
                }
                let text = format!("{count} {verb} unavailable: {primary} cannot reach {replica}");
                let next = format!("check the link between {primary} and {replica}");
                (Some(link.since), text, Some(next))
            }
            Self::BelowMinInSync => {
                let missing = down(&|_, partition, node| partition.is_member(node));
                let min = state.config().min_in_sync;
                let text = format!(
                    "{count} cannot be written, with too few replicas in sync (min_in_sync is {min})"
                );
                if missing.is_empty() {
                    return Some((None, text, Some("their replicas are catching up".into())));
                }
                let text = format!("{text}: {}", are_down(&missing));
                let next = repair(state, &missing, now)
                    + ". Until then, a partition whose primary failed during a write also rejects reads";
                (since(&missing), text, Some(next))
            }
            Self::FullDisk => {
                let holds = |node| partitions.iter().any(|(_, it)| it.is_in_sync(node));
                let full = state.nodes().filter(|it| is_full(state, it.raft_id));
                let full: Vec<_> = full.filter(|it| holds(it.raft_id)).collect();
                let reports = full
                    .iter()
                    .flat_map(|it| state.unhealthy_report(it.raft_id));
                let text = format!("{count} cannot be written: disk full on {}", names(&full));
                let next = "delete data or add disk space; reads and deletes still work".into();
                (reports.map(|it| it.since).min(), text, Some(next))
            }
        })
    }
}

/// Returns the link that blocks `partition`. A replica with a full disk is reached, and refuses the entries.
fn cause_among_links<'a>(
    state: &'a ClusterState,
    partition: &'a Partition,
) -> Option<&'a BrokenLink> {
    let mut links = state.blocking_links(partition);
    links.find(|link| !is_full(state, link.replica))
}

pub(super) fn is_full(state: &ClusterState, node: RaftId) -> bool {
    let report = state.unhealthy_report(node);
    report.is_some_and(|it| it.is_disk_full())
}

/// Describes all `outages`, and what follows from the worst.
pub(super) fn describe(
    state: &ClusterState,
    outages: &[(Outage, PartitionId)],
    now: UnixMillis,
) -> Description {
    let described = Outage::ALL.into_iter().filter_map(|kind| {
        let ids = outages.iter().filter(|(outage, _)| *outage == kind);
        let partitions = ids.filter_map(|&(_, id)| Some((id, state.partition(id)?)));
        kind.describe(state, &partitions.collect::<Vec<_>>(), now)
    });
    let joined = described
        .reduce(|(since, text, next), (_, more, _)| (since, format!("{text}; {more}"), next));
    joined.unwrap_or_default()
}
