//! [`Index`]: the first pass over the WAL at startup. It finds out which changes are still valid,
//! and keeps none of their data but the answers. `restore` is the second pass, which streams them
//! into the store.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_core::planted;

use crate::machine::DEFAULT;
use crate::machine::results::Results;
use crate::persist::record::{Change, Layout, Owner};
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Checkpoint, Quorum};

/// Checks that the application has the state and the version of an entry.
pub(crate) type CheckOperation<'a> = &'a dyn Fn(&[u8]) -> Result<(), String>;

/// What the WAL has.
#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) owner: Owner,
    pub(super) replicas: BTreeMap<PartitionId, Indexed>,
    /// The number of changes so far. They are numbered from 1 on.
    changes: u64,
}

/// What the WAL has of one replica: a snapshot at `position`, and `count` entries.
#[derive(Debug, Default)]
pub(crate) struct Indexed {
    /// The number of its first change that is still valid: the snapshot, if there is one.
    pub(super) since: u64,
    pub(super) position: Position,
    /// The start of the log according to the snapshot's record. `position` is later than this while
    /// the entries from there on are missing.
    recorded_start: Position,
    pub(super) time: UnixMillis,
    pub(super) layout: Layout,
    /// The answers of the entries, as far as the WAL has them.
    pub(super) answers: BTreeMap<Position, Bytes>,
    /// Whether the replica was deleted before these entries. A crash may have undone that in the
    /// store.
    pub(super) was_emptied: bool,
    pub(super) count: u64,
    /// Each epoch among the entries, paired with the number of entries that precede its first
    /// entry.
    epochs: Vec<(u64, Epoch)>,
    /// The changes that truncated the log, each with the number of entries that it left. Both
    /// numbers ascend.
    truncations: Vec<(u64, u64)>,
    /// The first entry that fails the check: the number of entries before it, and the error.
    pub(super) unreadable: Option<(u64, String)>,
    pub(super) snapshot_bytes: usize,
    /// The size of the entries, including truncated ones.
    pub(super) log_bytes: usize,
    pub(super) quorum: Option<Quorum>,
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) last_write: Option<Position>,
    pub(super) results: VecDeque<Results>,
}

impl Index {
    /// Returns the replicas, after the last change.
    pub(super) fn into_replicas(mut self) -> BTreeMap<PartitionId, Indexed> {
        for replica in self.replicas.values_mut() {
            replica.skip_missing_entries();
            debug_assert!(
                replica.layout.pages_at.seq <= replica.last().seq,
                "the log ends before the pages of its snapshot"
            );
            if replica.position != replica.recorded_start {
                // A durable store that is behind the snapshot's pages can no longer catch up with
                // them, so its position must not count as a match.
                for (_, kept) in &mut replica.layout.kept {
                    *kept = replica.position;
                }
            }
        }
        self.replicas
    }

    pub(super) fn add(&mut self, change: Change, check: CheckOperation<'_>) {
        self.changes += 1;
        let number = self.changes;
        let size = change.size();
        let empty = |was_emptied| Indexed {
            since: number,
            was_emptied,
            ..Indexed::default()
        };
        match change {
            Change::Log(partition, after, entries) => {
                let replica = self.replicas.entry(partition);
                let replica = replica.or_insert_with(|| empty(false));
                replica.append(number, after, &entries, check);
            }
            Change::Data(partition, position, time, _)
            | Change::Again(partition, position, time, _)
            | Change::Kept(partition, position, time)
            | Change::Mixed(partition, position, time, ..) => {
                let (pages_at, kept) = match &change {
                    Change::Mixed(.., layout, _) => (layout.pages_at, layout.kept.clone()),
                    Change::Kept(..) => (position, vec![(DEFAULT.into(), position)]),
                    _ => (position, Vec::new()),
                };
                let replica = self.replicas.entry(partition).or_default();
                *replica = Indexed {
                    position,
                    recorded_start: position,
                    time,
                    layout: Layout { pages_at, kept },
                    // Keep the answers from the snapshot's position on, because entries are applied
                    // while a compaction reads its snapshot.
                    answers: replica.answers.split_off(&pages_at),
                    snapshot_bytes: size,
                    quorum: replica.quorum,
                    ..empty(matches!(change, Change::Data(..)) && position == Position::START)
                };
            }
            Change::Quorum(partition, quorum) => {
                // For a deleted replica, this is the only change that a compacted file has.
                let replica = self.replicas.entry(partition);
                replica.or_insert_with(|| empty(true)).quorum = quorum;
            }
            Change::Checkpoint(partition, checkpoint) => {
                if let Some(replica) = self.replicas.get_mut(&partition) {
                    replica.checkpoint = Some(checkpoint);
                }
            }
            Change::Answer(partition, position, answer) => {
                let replica = self.replicas.entry(partition);
                let replica = replica.or_insert_with(|| empty(false));
                replica.answers.insert(position, answer);
                replica.log_bytes += size;
            }
            Change::Results(partition, results) => {
                if let Some(replica) = self.replicas.get_mut(&partition) {
                    replica.results.push_back(results);
                }
            }
            Change::LastWrite(partition, position) => {
                if let Some(replica) = self.replicas.get_mut(&partition) {
                    replica.last_write = Some(position);
                }
            }
            Change::Owner(owner) => {
                if owner.cluster != self.owner.cluster {
                    self.replicas.clear();
                }
                self.owner = owner;
            }
        }
    }
}

impl Indexed {
    /// Replaces the entries that follow the sequence number `after`, as the change `number` does.
    ///
    /// A compacted file receives new entries while it still lacks earlier ones. All of these
    /// entries are written again after the snapshot.
    fn append(&mut self, number: u64, after: u64, entries: &[Entry], check: CheckOperation<'_>) {
        if after > self.last().seq {
            self.skip_missing_entries();
        } else if after <= self.recorded_start.seq {
            self.truncate(number, 0);
            self.return_to_recorded_start();
        }
        if after <= self.last().seq {
            self.truncate(number, after.saturating_sub(self.position.seq));
            for entry in entries.iter().skip(self.covered(after)) {
                self.push(entry, check);
            }
        }
    }

    /// Undoes [`Self::skip_missing_entries`], because those entries have come after all.
    fn return_to_recorded_start(&mut self) {
        planted!(LateTailIsLost => return);
        self.position = self.recorded_start;
    }

    /// Lets the log begin at the position of the snapshot's pages, if the log ends before that
    /// position. A compaction writes the entries up to that position after it has written the
    /// pages, so a WAL that loses its end can be left with only the pages. Without this skip, a
    /// primary would send those entries again, and the store would apply them twice.
    fn skip_missing_entries(&mut self) {
        if self.last().seq < self.layout.pages_at.seq {
            self.position = self.layout.pages_at;
            self.count = 0;
            self.epochs.clear();
            self.truncations.clear();
            self.unreadable = None;
        }
    }

    fn push(&mut self, entry: &Entry, check: CheckOperation<'_>) {
        if self
            .epochs
            .last()
            .is_none_or(|last| last.1 != entry.epoch())
        {
            self.epochs.push((self.count, entry.epoch()));
        }
        if self.unreadable.is_none()
            && let Some(Err(error)) = entry.op().map(check)
        {
            self.unreadable = Some((self.count, error));
        }
        self.count += 1;
        self.log_bytes += entry.size();
    }

    /// Records that the change `number` leaves at most `count` entries.
    fn truncate(&mut self, number: u64, count: u64) {
        if count >= self.count {
            return;
        }
        self.count = count;
        self.epochs.retain(|(before, _)| *before < count);
        self.unreadable.take_if(|(before, _)| *before >= count);
        self.truncations.retain(|(_, left)| *left < count);
        debug_assert!(
            self.truncations.last() <= Some(&(number, count)),
            "truncations ascend"
        );
        debug_assert_eq!(
            self.epochs.is_empty(),
            count == 0,
            "every entry has an epoch"
        );
        self.truncations.push((number, count));
    }

    /// Returns how many of the entries that follow the sequence number `after` are in the snapshot.
    pub(super) fn covered(&self, after: u64) -> usize {
        usize::try_from(self.position.seq.saturating_sub(after)).unwrap_or(usize::MAX)
    }

    /// Returns how many entries of the log survive all changes after the change `number`.
    pub(super) fn surviving(&self, number: u64) -> u64 {
        let mut later = self
            .truncations
            .iter()
            .filter(|(change, _)| *change > number);
        later.next().map_or(self.count, |(_, left)| *left)
    }

    pub(super) fn last(&self) -> Position {
        Position {
            epoch: self
                .epochs
                .last()
                .map_or(self.position.epoch, |last| last.1),
            seq: self.position.seq + self.count,
        }
    }

    /// Returns whether one of the entries has `position`.
    pub(super) fn has_entry(&self, position: Position) -> bool {
        let count = position.seq.saturating_sub(self.position.seq);
        let epoch = self.epochs.iter().rfind(|(before, _)| *before < count);
        count <= self.count && epoch.is_some_and(|found| found.1 == position.epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_ends_before_the_pages_of_its_snapshot_continues_after_them() {
        let partition = PartitionId(1);
        let epoch = Epoch(3);
        let at = |seq| Position { epoch, seq };
        let log = |after| Change::Log(partition, after, vec![Entry(epoch, UnixMillis(0), None)]);
        for (later, last) in [
            (vec![], 20),
            (vec![log(10)], 20),
            (vec![log(10), log(20)], 21),
        ] {
            let layout = Layout {
                pages_at: at(20),
                kept: Vec::new(),
            };
            let mut index = Index::default();
            let snapshot = Change::Mixed(partition, at(10), UnixMillis(0), layout, Vec::new());
            for change in [snapshot].into_iter().chain(later) {
                index.add(change, &|_| Ok(()));
            }
            let replica = &index.into_replicas()[&partition];
            assert_eq!((replica.position, replica.last()), (at(20), at(last)));
        }
    }
}
