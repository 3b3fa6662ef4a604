//! Works out which acknowledged writes may be lost. Only the injected faults excuse a loss, never
//! the events of the cluster.
//!
//! An in-sync member holds every write of its partition, and a member that has fallen behind holds
//! the writes up to that moment. Writes are acknowledged while the partition has a primary and
//! `min_in_sync` in-sync replicas. The loss of a write is excused if faults have destroyed the data
//! of every member that held it, or if an operator has given these members up. With quorum writes,
//! a minority of the ISR may lack the latest writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::config::AckMode;
use clusterkit_core::id::{PartitionId, RaftId, StoreId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::topology::Topology;

use crate::FaultKind;
use crate::check::ClientOperation;
use crate::coverage::Cause;

/// The faults that destroy the data of a node.
pub(super) const DESTROY_DATA: &[FaultKind] = &[
    FaultKind::Wipe,
    FaultKind::DeleteDirectory,
    FaultKind::LoseStore,
    FaultKind::OldStore,
    FaultKind::ForeignStore,
    FaultKind::RestoreDirectory,
    FaultKind::Damage,
    FaultKind::LoseWalEnd,
];

/// The time after which a command has taken effect, if it ever does. It is longer than the time for
/// which a proposal is retried.
pub(super) const COMMAND_SETTLES: Duration = Duration::from_secs(6);

/// How long a primary that an operator has removed may still acknowledge writes: longer than its
/// lease.
const LAST_LEASE: Duration = Duration::from_secs(1);

/// How far an in-sync replica can lag behind the quorum writes. A lagging replica is reported after
/// half a second, or else the primary's lease ends.
const QUORUM_LAG: Duration = Duration::from_secs(2);

/// The progress of the damage to a node's files. A run damages only one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// The node is damaged before its next start. If the flag is true, whole pages are lost.
    Due(usize, bool),
    Done(usize),
    Replaced,
}

/// Which nodes hold the writes of each partition.
#[derive(Debug, Default)]
pub(super) struct Durability {
    /// Whether the application is known to keep its data on the disk, and to enforce `min_in_sync`.
    is_known: bool,
    partitions: Vec<Holders>,
    /// Whether the cluster has ever acknowledged writes by a majority.
    has_quorum_writes: bool,
    /// The nodes that have lost their data, until the cluster has heard of their next process.
    pub(super) destroyed: BTreeSet<u32>,
    /// The nodes whose data an operator gives up, for one partition or for all, and until when the
    /// command may take effect. That deadline is extended while the command is being retried.
    given_up: Vec<(u32, Option<PartitionId>, Duration, Weak<()>)>,
    /// The store that each node has announced last.
    stores: BTreeMap<u32, StoreId>,
    /// Whether a fault has ever destroyed data, or an operator has given some up.
    pub(super) was_harmed: bool,
    /// Describes the first time that the cluster itself dropped the last holder of a write.
    pub(super) deleted: Option<String>,
}

#[derive(Clone, Debug, Default)]
struct Holders {
    /// For each member with data, the time up to which it holds the writes.
    until: BTreeMap<u32, Duration>,
    /// The last time at which a write could be acknowledged.
    written: Duration,
    /// The last time at which a write could be acknowledged without some in-sync members, and the
    /// number of those members.
    outvoted: Option<(Duration, usize)>,
    /// The time ranges whose writes no member holds.
    lost: Vec<Range<Duration>>,
}

/// The time ranges whose writes may be lost.
#[derive(Clone, Debug, Default)]
pub struct Excuses {
    topology: Option<Topology>,
    is_on_disk: bool,
    lost: BTreeMap<PartitionId, Vec<Range<Duration>>>,
}

impl Durability {
    pub(super) fn new(is_known: bool) -> Self {
        Self {
            is_known,
            ..Self::default()
        }
    }

    /// Returns how many replicas a new primary may have to hear from, including itself, in a
    /// partition with `members` replicas.
    pub(super) const fn read_quorum(&self, members: usize) -> usize {
        if self.has_quorum_writes {
            members.div_ceil(2)
        } else {
            1
        }
    }

    /// Records that a fault has destroyed the data of `node`.
    pub(super) fn destroy(&mut self, node: u32) {
        self.destroyed.insert(node);
        self.was_harmed = true;
    }

    /// Records that an operator gives up the data of `node`. The command may be retried until the
    /// returned value is dropped.
    pub(super) fn give_up(
        &mut self,
        node: u32,
        partition: Option<PartitionId>,
        now: Duration,
    ) -> Arc<()> {
        self.was_harmed = true;
        let repeating = Arc::new(());
        self.given_up.push((
            node,
            partition,
            now + COMMAND_SETTLES,
            Arc::downgrade(&repeating),
        ));
        repeating
    }

    /// Tracks the members of the partitions in `state`. `runs` says whether a node still runs the
    /// process that `state` records for it.
    pub(super) fn observe(
        &mut self,
        state: &ClusterState,
        now: Duration,
        runs: &dyn Fn(u32) -> bool,
    ) {
        let numbers = state
            .nodes()
            .filter_map(|node| Some((node.raft_id, number(node.id.as_str())?)));
        let numbers: BTreeMap<RaftId, u32> = numbers.collect_tree();
        // An application about which nothing is known may keep its data in memory. It then
        // announces a new store when it restarts.
        let mut emptied = Vec::new();
        for node in state.nodes().filter(|_| !self.is_known) {
            if let Some((store, &number)) = node.store.zip(numbers.get(&node.raft_id))
                && self
                    .stores
                    .insert(number, store.id)
                    .is_some_and(|previous| previous != store.id)
            {
                emptied.push(number);
            }
        }
        let acks_quorum = state.ack_mode() == AckMode::Quorum;
        self.has_quorum_writes |= acks_quorum;
        let enforces = self.is_known || state.enforces_min_in_sync();
        self.given_up.retain_mut(|(.., until, repeating)| {
            if repeating.strong_count() > 0 {
                *until = now + COMMAND_SETTLES;
            }
            now <= *until
        });
        self.partitions
            .resize(state.partitions().len(), Holders::default());
        for ((id, partition), holders) in state.partitions_by_id().zip(&mut self.partitions) {
            let intact = |member: RaftId| {
                let node = *numbers.get(&member)?;
                let mut given_up = self.given_up.iter();
                let is_given_up = given_up.any(|entry| {
                    entry.0 == node && entry.1.is_none_or(|partition| partition == id)
                });
                if !is_given_up && !self.destroyed.contains(&node) {
                    Some(node)
                } else {
                    None
                }
            };
            let counted = || partition.members();
            let holds = |node: u32| counted().any(|member| intact(member) == Some(node));
            let is_dropped = |node: &u32| !emptied.contains(node) && !holds(*node);
            if !emptied.is_empty() {
                holders.until.retain(|node, _| !emptied.contains(node));
                holders.note_loss(now);
            }
            let kept = holders.kept().min(holders.written);
            holders.until.retain(|node, _| !is_dropped(node));
            holders.until.extend(
                partition
                    .in_sync()
                    .filter_map(intact)
                    .map(|node| (node, now)),
            );
            let is_unharmed = self.destroyed.is_empty() && self.given_up.is_empty();
            if self.is_known && is_unharmed && holders.kept() < kept {
                self.deleted.get_or_insert_with(|| {
                    format!(
                        "partition {id} has dropped the last intact replica with its writes up to \
                         {kept:?}"
                    )
                });
            }
            if partition.primary.is_some() && !(enforces && state.is_below_min_in_sync(partition)) {
                holders.written = now;
                let may_lack = partition
                    .in_sync()
                    .count()
                    .saturating_sub(partition.members().count() / 2 + 1);
                if acks_quorum && may_lack > 0 {
                    // Once the primary's process has ended, there are no more writes, and nothing
                    // brings the minority up to date.
                    let primary = partition.primary.and_then(|primary| numbers.get(&primary));
                    if primary.is_some_and(|&node| runs(node)) {
                        holders.outvoted = Some((now, may_lack));
                    }
                } else if is_unharmed {
                    // By now, the whole ISR has the quorum writes.
                    holders.outvoted.take_if(|(at, _)| *at + QUORUM_LAG < now);
                }
            }
            if !is_unharmed || !emptied.is_empty() {
                holders.note_lost_majority(now);
            }
            holders.note_loss(now);
        }
    }

    /// Returns the excuses so far. `state` says to which partitions the keys belong.
    pub(super) fn excuses(&self, state: Option<&ClusterState>) -> Excuses {
        let all = self.partitions.iter().enumerate();
        let lost = all.filter(|(_, holders)| !holders.lost.is_empty());
        let lost = lost.map(|(at, holders)| (PartitionId::from_index(at), holders.lost.clone()));
        Excuses {
            topology: state.map(|state| state.topology(RaftId::BOOTSTRAP)),
            is_on_disk: self.is_known,
            lost: lost.collect_tree(),
        }
    }
}

impl Holders {
    fn kept(&self) -> Duration {
        self.until.values().max().copied().unwrap_or_default()
    }

    /// Excuses the loss of the last quorum writes if all remaining members may lack them.
    fn note_lost_majority(&mut self, now: Duration) {
        let is_lost = |&mut (at, may_lack): &mut (Duration, usize)| {
            self.until.values().filter(|until| at <= **until).count() <= may_lack
        };
        if let Some((at, _)) = self.outvoted.take_if(is_lost) {
            let overlapping = self.lost.pop_if(|last| at <= last.end);
            let start = overlapping
                .map_or(at, |last| last.start)
                .min(at.saturating_sub(QUORUM_LAG));
            self.lost.push(start..now + LAST_LEASE);
        }
    }

    fn note_loss(&mut self, now: Duration) {
        let kept = self.kept();
        if kept < self.written {
            self.lost.pop_if(|last| last.start == kept);
            self.lost.push(kept..now + LAST_LEASE);
        }
    }
}

impl Excuses {
    /// Returns the number of partitions that may have lost writes.
    pub fn partitions(&self) -> u64 {
        self.lost.len() as u64
    }

    /// Returns why writes may be lost, if any may be.
    pub fn cause(&self) -> Option<Cause> {
        let cause = if self.is_on_disk {
            Cause::DataLoss
        } else {
            Cause::MemoryLoss
        };
        if !self.lost.is_empty() {
            Some(cause)
        } else {
            None
        }
    }

    /// Returns why `partition` may have lost writes, if it may have.
    pub fn cause_in(&self, partition: PartitionId) -> Option<Cause> {
        self.cause().filter(|_| self.lost.contains_key(&partition))
    }

    /// Returns the partition of `key`, or the first one if no cluster has formed.
    pub fn partition(&self, key: &str) -> PartitionId {
        let topology = self.topology.as_ref();
        topology.map_or(PartitionId(0), |topology| {
            topology.partition(key.as_bytes())
        })
    }

    /// Returns the partitions that may have lost writes.
    pub fn excused(&self) -> impl Iterator<Item = PartitionId> {
        self.lost.keys().copied()
    }

    /// Returns whether `operation` may have made or seen a write whose loss is excused.
    pub fn cover(&self, operation: &ClientOperation) -> bool {
        let topology = self.topology.as_ref();
        let partition = topology.map(|topology| topology.partition(operation.key.as_bytes()));
        let mut times = partition
            .and_then(|partition| self.lost.get(&partition))
            .into_iter()
            .flatten();
        let returned_at = operation.returned_at.unwrap_or(Duration::MAX);
        times.any(|lost| operation.invoked_at <= lost.end && lost.start <= returned_at)
    }
}

impl fmt::Display for Excuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.lost)
    }
}

/// Returns the number of the node `id`.
pub(super) fn number(id: &str) -> Option<u32> {
    id.strip_prefix("node-")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_writes_that_no_member_holds_are_excused() {
        let at = Duration::from_secs;
        let mut holders = Holders {
            until: BTreeMap::from([(2, at(5)), (3, at(3))]),
            written: at(5),
            outvoted: None,
            lost: Vec::new(),
        };
        holders.note_loss(at(7));
        assert_eq!(holders.lost, [], "node 2 holds every write");
        holders.until.remove(&2);
        holders.note_loss(at(8));
        holders.note_loss(at(9));
        assert_eq!(holders.lost.pop(), Some(at(3)..at(9) + LAST_LEASE));
        assert_eq!(holders.lost, []);
    }
}
