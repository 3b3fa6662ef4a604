//! [`Copy`]: the rules of replication for one copy of one partition. Sans-IO.
//!
//! The control plane says who the primary is and which copies are in sync ([`Record`]). The primary orders the
//! operations in its log and sends them to the other copies. An operation is committed when every *required* copy
//! has it: those in sync, and those that this primary has admitted. Committed operations are applied in order, on
//! every copy.
//!
//! 1. A copy obeys no primary with a lower epoch than it has seen, in a message or in the log of the cluster.
//! 2. A copy takes operations only after the same position as in the log of the primary. Operations that the primary
//!    does not have are cut off. They were never committed.
//! 3. A new primary begins with an entry of its own epoch. Nothing is committed before that entry is. So every copy
//!    has the log of the new primary before anything is acknowledged.
//! 4. A copy that is not in sync follows the primary under its stage. When it has every committed operation, the
//!    primary admits it: from then on it is required. Only then does the copy report to the cluster.
//! 5. A copy has an entry when it is durable, if the copies are kept on disks.
//! 6. A required copy leaves only when the cluster counts it as behind, because it may be promoted until then.
//! 7. A copy from a disk may be an old one, without any sign of it. It becomes primary only after it has followed a primary, or
//!    after a comparison with the other members: then it has taken over the log with the highest last position.
//!
//! `quorum` has the rules for operations that the primary applies before they are committed, `minimum` those for too few
//! in-sync replicas.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use clusterkit::{Epoch, PartitionId, RaftId, StageId, UnixMillis};
use clusterkit_core::planted;
use clusterkit_core::time::Instant;

use crate::position::Position;
use crate::protocol::log::{Entry, Log};

#[cfg(test)]
mod formats;
pub(crate) mod log;
mod messages;
mod minimum;
#[cfg(test)]
mod model;
mod quorum;
mod record;
#[cfg(test)]
mod tests;

pub(crate) use messages::{Append, NotFollowed, Reply, Sent};
pub(crate) use record::{Checkpoint, Quorum, Record};

/// How long a required copy may stay behind before the cluster is told.
const PATIENCE: Duration = Duration::from_millis(500);

/// How long the primary keeps its log for a node that copies its data, after each part.
const PINNED: Duration = Duration::from_secs(60);

/// The longest log that the primary keeps for copies that may not be promoted, in bytes.
const KEPT_BYTES: usize = 256 << 20;

/// How far another copy is, as its primary knows.
#[derive(Clone, Debug, Default)]
struct Progress {
    /// The next entry to send.
    next: u64,
    /// The copy has the log of this primary up to this number.
    held: u64,
    /// The commit mark that the copy knows.
    told: u64,
    /// The stage under which the copy follows this primary, if it is not complete.
    follows: Option<StageId>,
    is_admitted: bool,
    /// Whether the copy knows that.
    knows_admission: bool,
    /// The newest one that the copy has received. An earlier build does not keep it.
    heard: Option<Quorum>,
    keeps: Option<Quorum>,
    /// Since when the copy answers without taking entries.
    refuses_since: Option<Instant>,
    /// When the cluster was told last that the copy does not follow.
    reported: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Primacy {
    epoch: Epoch,
    /// The first entry of this primary, or its first one since the ISR has grown to the minimum.
    first: u64,
    /// Once this entry is applied, so is everything that was acknowledged before this primary began.
    acknowledged: u64,
    /// The entries that are not committed yet, and that were acknowledged by this primary alone.
    may_be_lost: BTreeSet<u64>,
    others: BTreeMap<RaftId, Progress>,
    /// The logs that nodes need which copy the data, and until when.
    pinned: BTreeMap<RaftId, (u64, Instant)>,
    /// The entries that wait only for a majority. `None`: this primary never had one.
    for_majority: Option<VecDeque<u64>>,
}

impl Primacy {
    /// Returns whether this primary appended the entry `seq` itself. As in Raft, entries of earlier epochs
    /// are committed only with such an entry.
    fn has_appended(&self, seq: u64) -> bool {
        planted!(CommitEarlierEpochByCount => return true);
        seq >= self.first
    }
}

/// A point in the log of one copy.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mark {
    /// How often entries were cut off before.
    cuts: u64,
    seq: u64,
}

/// One copy of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copy {
    record: Record,
    /// The highest epoch seen.
    obeyed: Epoch,
    log: Log,
    commit: u64,
    applied: Position,
    /// How much of the log is durable. `None`: the copy is only in memory.
    stored: Option<Mark>,
    primacy: Option<Primacy>,
    /// The stage and the epoch in which a primary has admitted this copy.
    admitted: Option<(StageId, Epoch)>,
    quorum: Option<Quorum>,
    /// Whether the copy may lack acknowledged operations: it comes from a disk, or its primary waits only for a majority.
    is_unproven: bool,
    /// The last one in the WAL.
    checkpoint: Option<Checkpoint>,
    /// How many copies this node has. They share the memory for old operations.
    pub(crate) on_node: usize,
}

impl Copy {
    /// Returns a copy that is kept on a disk, where it had this log after this position.
    pub(crate) fn on_disk(position: Position, entries: Vec<Entry>) -> Self {
        let mut copy = Self {
            stored: Some(Mark::default()),
            ..Self::default()
        };
        copy.restart_at(position);
        for entry in entries {
            copy.log.push(entry);
        }
        copy.log.unsaved();
        copy.stored = Some(copy.mark());
        copy.is_unproven = true;
        planted!(RestoredStoreIsTruth => copy.is_unproven = false);
        copy
    }

    /// Takes the news that the store has kept its data up to `position`, which is in the log.
    pub(crate) const fn has_applied(&mut self, position: Position) {
        self.applied = position;
    }

    /// Returns the last entry that this copy has, on its disk if it has one.
    fn held(&self) -> u64 {
        planted!(HeldBeforeFsync => return self.mark().seq);
        self.stored.unwrap_or_else(|| self.mark()).seq
    }

    /// Returns whether the log knows `position`.
    pub(crate) fn knows(&self, position: Position) -> bool {
        self.log.position(position.seq) == Some(position)
    }

    /// Returns the last entry that is both committed and applied. The log must keep the later ones.
    pub(crate) fn finished(&self) -> u64 {
        self.commit.min(self.applied.seq)
    }

    fn mark(&self) -> Mark {
        let cuts = self.stored.map_or(0, |stored| stored.cuts);
        let seq = self.log.last().seq;
        Mark { cuts, seq }
    }

    /// Returns the entries that are not on the disk yet, after which number they follow, and the mark that
    /// [`Self::handle_stored`] takes when they are.
    pub(crate) fn unsaved(&mut self) -> Option<(u64, Vec<Entry>, Mark)> {
        self.stored?;
        let (after, entries) = self.log.unsaved()?;
        Some((after, entries, self.mark()))
    }

    /// Lets [`Self::unsaved`] return all entries after `seq`.
    pub(crate) fn save_log_again(&mut self, seq: u64) {
        self.log.save_again(seq);
        self.checkpoint = None;
    }

    /// Takes the news that the log up to `mark` is durable.
    pub(crate) fn handle_stored(&mut self, mark: Mark) {
        if let Some(stored) = &mut self.stored
            && stored.cuts == mark.cuts
        {
            stored.seq = stored.seq.max(mark.seq);
            self.advance();
        }
    }

    /// Removes the entries after `seq`.
    fn cut_after(&mut self, seq: u64) {
        if seq >= self.log.last().seq {
            return;
        }
        self.log.cut_after(seq);
        if let Some(stored) = &mut self.stored {
            stored.cuts += 1;
            stored.seq = stored.seq.min(seq);
        }
    }

    /// Takes the present record of the partition.
    pub(crate) fn take_record(&mut self, record: Record, wall: UnixMillis) {
        self.obeyed = self.obeyed.max(record.epoch);
        let epoch = record.epoch;
        let is_new = self
            .primacy
            .as_ref()
            .is_none_or(|primacy| primacy.epoch != epoch);
        let resumes = self.is_held_back() && !record.is_below_minimum;
        let was_established = self.is_established();
        self.record = record;
        if !self.record.is_primary || self.obeyed > epoch || self.is_unproven {
            self.primacy = None;
            return;
        }
        if is_new {
            let first = self.log.last().seq + 1;
            // A primary that only gets a new epoch still knows what it has acknowledged.
            let (acknowledged, may_be_lost) = match self.primacy.take() {
                Some(earlier) if was_established => (self.applied.seq, earlier.may_be_lost),
                _ => (self.acknowledged_until(), BTreeSet::new()),
            };
            self.primacy = Some(Primacy {
                epoch,
                first,
                acknowledged,
                may_be_lost,
                others: BTreeMap::new(),
                pinned: BTreeMap::new(),
                for_majority: None,
            });
            self.push(None, wall);
        } else if let Some(primacy) = self.primacy.as_mut().filter(|_| resumes) {
            primacy.first = self.log.last().seq + 1;
            self.push(None, wall);
        }
        let Some(primacy) = &mut self.primacy else {
            return;
        };
        let record = &self.record;
        for &node in &record.complete {
            let known = primacy.others.entry(node).or_insert_with(|| Progress {
                next: primacy.first,
                ..Progress::default()
            });
            (known.is_admitted, known.follows) = (false, None);
        }
        primacy.others.retain(|node, progress| {
            let is_complete = record.complete.contains(node);
            // A new stage begins with a new request of the copy.
            let stage = record.copying.get(node);
            is_complete || (stage.is_some() && progress.follows.as_ref() == stage)
        });
        self.advance();
    }

    /// Returns whether this copy must be compared with the other members before it can be primary.
    pub(crate) const fn must_compare(&self) -> bool {
        self.is_unproven && self.record.is_primary
    }

    /// Answers the primary of `epoch`, which compares the copies. Returns the last position in this log.
    pub(crate) fn compare(&mut self, epoch: Epoch) -> Option<Position> {
        if epoch < self.obeyed {
            return None;
        }
        if epoch > self.obeyed {
            (self.obeyed, self.primacy) = (epoch, None);
        }
        Some(self.log.last())
    }

    /// Returns the entries after `position`, about `max_bytes` long, or `None` if this log does not have `position`.
    pub(crate) fn after(&self, position: Position, max_bytes: usize) -> Option<Vec<Entry>> {
        self.knows(position)
            .then(|| self.log.slice(position.seq, max_bytes))
    }

    /// Takes over entries of another copy after `position`, and cuts the log only where it differs. Returns the number of
    /// the last of them, or `None` if this copy has applied other ones.
    pub(crate) fn take_over(&mut self, position: Position, entries: Vec<Entry>) -> Option<u64> {
        let mut seq = position.seq;
        for entry in entries {
            seq += 1;
            if self.log.entry(seq).is_some_and(|known| known.0 == entry.0) {
                continue;
            }
            if seq <= self.applied.seq {
                return None;
            }
            self.cut_after(seq - 1);
            self.log.push(entry);
        }
        Some(seq)
    }

    /// Ends the comparison: this copy has everything that the others have.
    pub(crate) fn prove(&mut self, wall: UnixMillis) {
        self.is_unproven = false;
        self.take_record(self.record.clone(), wall);
    }

    pub(crate) const fn is_primary(&self) -> bool {
        self.primacy.is_some()
    }

    pub(crate) const fn takes_part(&self) -> bool {
        self.record.takes_part
    }

    /// Returns whether this copy is the primary of `epoch`.
    pub(crate) fn is_primary_in(&self, epoch: Epoch) -> bool {
        self.primacy
            .as_ref()
            .is_some_and(|primacy| primacy.epoch == epoch)
    }

    /// Returns whether this primary has everything that was ever acknowledged, so that it can answer reads.
    pub(crate) fn is_established(&self) -> bool {
        let needed = |it: &Primacy| match self.is_below_minimum() {
            true => it.acknowledged,
            false => it.first,
        };
        let primacy = self.primacy.as_ref();
        primacy.is_some_and(|primacy| self.applied.seq >= needed(primacy))
    }

    pub(crate) const fn applied(&self) -> Position {
        self.applied
    }

    /// Returns the time that the next operation has at least.
    pub(crate) fn time(&self) -> UnixMillis {
        self.log.time()
    }

    /// Takes the news that an operation in the data has this time.
    pub(crate) fn begins_at(&mut self, time: UnixMillis) {
        self.log.begins_at(time);
    }

    /// Returns the epoch of the partition.
    pub(crate) const fn epoch(&self) -> Epoch {
        self.record.epoch
    }

    /// Returns whether the operations that are not finished yet have at most `max_bytes`.
    pub(crate) fn has_under_way_at_most(&self, max_bytes: usize) -> bool {
        self.log.size() <= max_bytes || self.log.size_after(self.finished()) <= max_bytes
    }

    /// Returns the number of members that are in sync.
    pub(crate) fn copies(&self) -> u32 {
        u32::try_from(self.record.in_sync).unwrap_or(u32::MAX)
    }

    /// Returns whether a primary of `epoch` has admitted this copy under `stage`.
    pub(crate) fn is_admitted(&self, stage: StageId, epoch: Epoch) -> bool {
        self.admitted == Some((stage, epoch))
    }

    /// Returns whether this copy has the operation at `position`, and has it on its disk if it has one.
    pub(crate) fn has(&self, position: Position) -> bool {
        position.seq <= self.held() && position <= self.log.last()
    }

    /// Returns whether all required copies have everything that this primary has.
    pub(crate) fn is_even(&self) -> bool {
        let last = self.log.last().seq;
        self.primacy.iter().all(|it| self.replicated(it) >= last)
    }

    /// Adds an operation as the primary.
    pub(crate) fn push(&mut self, op: Option<bytes::Bytes>, wall: UnixMillis) -> Position {
        let time = self.log.time().max(wall);
        self.log.push(Entry(self.record.epoch, time, op));
        self.advance();
        self.log.last()
    }

    /// Returns whether a commit must wait for the replica on `node`: it is in the ISR, or admitted to it.
    fn is_required(&self, node: RaftId, progress: &Progress) -> bool {
        planted!(AckBeforeCopies => return false);
        planted!(AckBeforeReported if progress.reported.is_some() => return false);
        planted!(AdmitLate => return self.record.complete.contains(&node));
        progress.is_admitted || self.record.complete.contains(&node)
    }

    /// Returns the last entry that every required replica has.
    fn replicated(&self, primacy: &Primacy) -> u64 {
        let others = primacy.others.iter();
        let required = others.filter(|(node, it)| self.is_required(**node, it));
        required.map(|(_, it)| it.held).fold(self.held(), u64::min)
    }

    /// Commits what every required copy has.
    fn advance(&mut self) {
        let Some(primacy) = &self.primacy else { return };
        let held = self.replicated(primacy);
        if primacy.has_appended(held) {
            self.commit = self.commit.max(self.committable(held));
        }
        if let Some(primacy) = &mut self.primacy {
            while primacy.may_be_lost.first() <= Some(&self.commit)
                && primacy.may_be_lost.pop_first().is_some()
            {}
        }
        self.revise_quorum();
    }

    /// Returns the next entry that may be applied, and counts it as applied. A store is never ahead of the disk.
    pub(crate) fn next_to_apply(&mut self) -> Option<(Position, Entry)> {
        let seq = self.applied.seq + 1;
        if seq > self.held() || (seq > self.commit && !self.has_majority(seq)) {
            return None;
        }
        if let Some(waiting) = self
            .primacy
            .as_mut()
            .and_then(|it| it.for_majority.as_mut())
        {
            waiting.pop_front_if(|next| *next == seq);
        }
        let entry = self.log.entry(seq)?.clone();
        self.applied = self.log.position(seq)?;
        Some((self.applied, entry))
    }

    /// Returns the next operations for `node`, about `max_bytes` long, or `None` if it needs nothing now.
    pub(crate) fn next_append(
        &mut self,
        partition: PartitionId,
        node: RaftId,
        max_bytes: usize,
    ) -> Option<Append> {
        planted!(AckBeforeCopies if self.is_established() => self.primacy.as_ref()?.others.get(&node)?.follows?);
        let quorum = self.own_quorum();
        let primacy = self.primacy.as_mut()?;
        let progress = primacy.others.get_mut(&node)?;
        let entries = self.log.slice(progress.next - 1, max_bytes);
        let is_told =
            progress.told >= self.commit && (progress.knows_admission || !progress.is_admitted);
        if entries.is_empty() && is_told && progress.heard == quorum {
            return None;
        }
        Some(Append {
            partition,
            epoch: primacy.epoch,
            after: self.log.position(progress.next - 1)?,
            entries,
            commit: self.commit,
            admitted: progress.follows.filter(|_| progress.is_admitted),
            quorum: quorum.filter(|_| progress.keeps != quorum),
            follows: progress.follows,
        })
    }

    /// Returns the copies that lack operations, or do not know of their admission.
    pub(crate) fn lacking(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.others(|it| it.next <= self.log.last().seq || (it.is_admitted && !it.knows_admission))
    }

    /// Returns the copies that do not know yet what is committed, or how many members may lack an operation.
    pub(crate) fn untold(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.others(|it| it.told < self.commit || it.heard != self.own_quorum())
    }

    /// Returns the replicas that follow this primary, each with the number of entries that it has not acknowledged.
    pub(crate) fn lags(&self) -> impl Iterator<Item = (RaftId, u64)> + '_ {
        let last = self.log.last().seq;
        let others = self.primacy.iter().flat_map(|primacy| &primacy.others);
        others.map(move |(node, it)| (*node, last.saturating_sub(it.next - 1)))
    }

    /// Returns whether time alone can give this copy nothing to do: nothing to tell, to report or to drop.
    pub(crate) fn is_at_rest(&self) -> bool {
        let last = self.log.last().seq;
        let mut behind = self.others(|it| it.held < last).chain(self.untold());
        behind.next().is_none() && self.primacy.iter().all(|it| it.pinned.is_empty())
    }

    fn others<'a>(
        &'a self,
        test: impl Fn(&Progress) -> bool + 'a,
    ) -> impl Iterator<Item = RaftId> + 'a {
        let others = self.primacy.iter().flat_map(|primacy| &primacy.others);
        let found = others.filter(move |(_, progress)| test(progress));
        found.map(|(node, _)| *node)
    }

    /// Takes operations from a primary.
    pub(crate) fn handle_append(&mut self, append: Append) -> Reply {
        let is_stale = append.epoch < self.obeyed;
        planted!(ObeyLowerEpoch => let is_stale = false);
        if is_stale {
            return Reply::Refused;
        }
        if !self.record.takes_part {
            return Reply::Later;
        }
        if append.epoch > self.obeyed {
            (self.obeyed, self.primacy) = (append.epoch, None);
            planted!(CutAtOwnCommit => self.cut_after(self.commit));
        }
        let after = append.after;
        let known = self.log.position(after.seq);
        planted!(NoLogMatching => let known = known.and(Some(after)));
        if known != Some(after) {
            return match self.log.common(after) {
                Some(common) if common.seq >= self.applied.seq => Reply::Differs(common),
                _ => Reply::Useless,
            };
        }
        let Some(seq) = self.take_over(after, append.entries) else {
            return Reply::Useless;
        };
        self.commit = self.commit.max(append.commit.min(seq));
        if let Some(stage) = append.admitted {
            self.admitted = Some((stage, append.epoch));
        }
        // The number describes the replicas that have everything committed.
        let keeps = self.take_quorum(append.quorum.filter(|_| seq >= append.commit));
        self.log.trim(self.finished(), self.on_node);
        self.is_unproven = self.may_lack() > 0;
        match keeps {
            true => Reply::Keeps(seq),
            false => Reply::Held(seq),
        }
    }

    /// Takes the answer of `node` to `sent`. Returns false if `node` must copy everything again.
    pub(crate) fn handle_reply(
        &mut self,
        node: RaftId,
        sent: Sent,
        reply: Reply,
        now: Instant,
    ) -> bool {
        let (commit_now, applied) = (self.commit, self.applied.seq);
        let Some(primacy) = self
            .primacy
            .as_mut()
            .filter(|primacy| primacy.epoch == sent.epoch)
        else {
            return true;
        };
        // The replica may be what this primary needs to commit its first entry.
        let complete_at = commit_now.max(applied).max(primacy.first);
        // A late answer about an earlier stage says nothing about this one: the copy may have begun anew.
        let progress = primacy.others.get_mut(&node);
        let Some(progress) = progress.filter(|it| it.follows == sent.follows) else {
            return true;
        };
        match reply {
            Reply::Held(seq) | Reply::Keeps(seq) => {
                progress.heard = progress.heard.max(sent.quorum);
                if reply == Reply::Keeps(seq) {
                    progress.keeps = progress.keeps.max(sent.quorum);
                }
                progress.next = progress.next.max(seq + 1);
                progress.told = progress.told.max(sent.commit);
                progress.knows_admission |= sent.tells_admission;
                if seq > progress.held {
                    progress.held = seq;
                    progress.refuses_since = None;
                }
                if progress.follows.is_some() && progress.held >= complete_at {
                    progress.is_admitted = true;
                }
                self.advance();
                self.trim(now);
            }
            Reply::Differs(position) => match self.log.common(position) {
                Some(common) => progress.next = common.seq + 1,
                None => return false,
            },
            Reply::Useless => return false,
            Reply::Refused | Reply::Later => {
                progress.refuses_since.get_or_insert(now);
            }
        }
        true
    }

    /// Drops the part of the log that no other copy needs.
    pub(crate) fn trim(&mut self, now: Instant) {
        let finished = self.finished();
        let Some(primacy) = &mut self.primacy else {
            return;
        };
        primacy.pinned.retain(|_, (_, until)| now < *until);
        if self.log.size() > KEPT_BYTES {
            // The others must copy everything again.
            let complete = &self.record.complete;
            let others = &mut primacy.others;
            others.retain(|node, progress| progress.is_admitted || complete.contains(node));
            primacy.pinned.clear();
        }
        let held = primacy.others.values().map(|progress| progress.next - 1);
        let pinned = primacy.pinned.values().map(|(seq, _)| *seq);
        let needed = held.chain(pinned).fold(finished, u64::min);
        self.log.trim(needed, self.on_node);
    }

    /// Returns the required copies that lack entries and have taken none for too long, each with the epoch of this
    /// primary. `silent_since` has the nodes that do not answer. A copy that still does not follow is returned again later.
    pub(crate) fn stuck(
        &mut self,
        silent_since: &BTreeMap<RaftId, Instant>,
        now: Instant,
    ) -> Vec<(Epoch, RaftId)> {
        let last = self.log.last().seq;
        let Some(primacy) = &mut self.primacy else {
            return Vec::new();
        };
        let mut stuck = Vec::new();
        let is_long_ago = |at: Instant| now.saturating_since(at) >= PATIENCE;
        for (node, progress) in &mut primacy.others {
            planted!(AckBeforeCopies if progress.held < last => progress.refuses_since.get_or_insert(now));
            let is_required = progress.is_admitted || self.record.complete.contains(node);
            let silent_since = silent_since.get(node).copied();
            let mut since = silent_since.into_iter().chain(progress.refuses_since);
            if is_required
                && progress.held < last
                && since.any(is_long_ago)
                && progress.reported.is_none_or(is_long_ago)
            {
                progress.reported = Some(now);
                stuck.push((primacy.epoch, *node));
            }
        }
        stuck
    }

    /// Returns the last applied position, and the last one in the log.
    pub(crate) fn ends(&self) -> (Position, Position) {
        (self.applied, self.log.last())
    }

    /// Lets `node` follow this primary under `stage`. `ends` are the last position that it has applied, and the last one
    /// in its log. Returns the epoch of the primary.
    pub(crate) fn follow(
        &mut self,
        node: RaftId,
        stage: StageId,
        (applied, last): (Position, Position),
    ) -> Result<Epoch, NotFollowed> {
        let primacy = self.primacy.as_mut().ok_or(NotFollowed::NotPrimary)?;
        if self.record.copying.get(&node) != Some(&stage) {
            return Err(NotFollowed::UnknownStage);
        }
        // Where a position is the same in both logs, everything before it is.
        let shared = [last, applied].into_iter();
        let mut shared = shared.filter(|end| self.log.position(end.seq) == Some(*end));
        let shared = shared.next().ok_or(NotFollowed::NeedsData)?;
        primacy.pinned.remove(&node);
        let known = primacy.others.get(&node);
        let known = known.filter(|known| known.follows == Some(stage));
        let progress = Progress {
            next: shared.seq + 1,
            held: shared.seq,
            follows: Some(stage),
            // The copy may know of its admission, and report it at any time.
            is_admitted: known.is_some_and(|known| known.is_admitted),
            ..Progress::default()
        };
        // A joining node that has reported is required, whatever it says now.
        let is_complete = self.record.complete.contains(&node);
        match primacy.others.get_mut(&node) {
            Some(known) if is_complete => known.next = known.next.min(progress.next),
            _ => drop(primacy.others.insert(node, progress)),
        }
        Ok(primacy.epoch)
    }

    /// Keeps the log after the applied position for `node`, which copies the data under `stage`.
    pub(crate) fn pin(
        &mut self,
        node: RaftId,
        stage: StageId,
        now: Instant,
    ) -> Result<Position, NotFollowed> {
        let primacy = self.primacy.as_mut().ok_or(NotFollowed::NotPrimary)?;
        if self.record.copying.get(&node) != Some(&stage) {
            return Err(NotFollowed::UnknownStage);
        }
        // Only a new replica may end such a wait. It takes the log along that it needs to lose nothing.
        let mut others = primacy.others.values();
        let waits = self.record.is_below_minimum || others.any(|it| it.reported.is_some());
        let first = if waits { 0 } else { primacy.first };
        if !(first..=self.commit).contains(&self.applied.seq) {
            // The node asks again. Earlier builds know no better answer.
            return Err(NotFollowed::UnknownStage);
        }
        primacy
            .pinned
            .insert(node, (self.applied.seq, now + PINNED));
        Ok(self.applied)
    }

    /// Goes on keeping the log for `node`, which still copies the data.
    pub(crate) fn pin_longer(&mut self, node: RaftId, now: Instant) {
        let pinned = self.primacy.as_mut().map(|it| &mut it.pinned);
        if let Some((_, until)) = pinned.and_then(|it| it.get_mut(&node)) {
            *until = now + PINNED;
        }
    }

    /// Begins anew with the data up to `applied`, without a log.
    pub(crate) fn restart_at(&mut self, applied: Position) {
        self.log = Log::after(applied);
        if let Some(stored) = &mut self.stored {
            (stored.cuts, stored.seq) = (stored.cuts + 1, applied.seq);
        }
        (self.applied, self.commit) = (applied, applied.seq);
        (self.primacy, self.admitted, self.checkpoint) = (None, None, None);
    }
}
