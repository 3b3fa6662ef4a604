//! [`Space`]: decides when the WAL is compacted, and when writes are refused for lack of disk
//! space. Sans-IO; `writer` drives it.
//!
//! A compaction writes all live data into a second file, so that much space must stay available,
//! plus a reserve for the Raft store and for deletes. The space that is available beyond both is
//! the *headroom*. A write takes twice its size from the headroom: once in the WAL, and once as
//! possibly live data. Only a compaction shows how much data is live. A store with a write buffer
//! uses its disk space only later, so further space is set aside for it, which also lasts until the
//! next compaction.
//!
//! A compaction starts before the headroom is used up. The disk is *full* when little headroom is
//! left after a compaction.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use clusterkit::id::PartitionId;
use clusterkit::internal::{MemoryBudget, Pool};

use crate::store::PAGE_BYTES;

/// A WAL of up to this many bytes is compacted only for lack of space.
const SMALL_WAL_BYTES: i64 = 8 << 20;

/// The reserve is a sixteenth of the space that the WAL has or could take, and at least this many
/// bytes.
const RESERVE_MIN_BYTES: i64 = 4 << 20;

/// With this headroom, not even the largest operation waits for a compaction.
const AMPLE_HEADROOM_BYTES: i64 = 32 << 20;

/// How many times its size a buffered change may take on the disk: a small record makes a B-tree
/// copy two pages.
const FLUSH_AMPLIFICATION: i64 = 64;

/// How many times its size a large value may take in a store: redb rounds it up to a power of two.
const VALUE_AMPLIFICATION: i64 = 2;

/// The number of bytes that must always stay free. Not even a delete may take them.
const FLOOR_BYTES: i64 = 32 << 10;

/// The available space of a disk that does not report it.
const UNLIMITED: i64 = 1 << 60;

/// The number of watchdog ticks (5 s) for which a disk counts as full after a refused write. It is
/// also the backoff after a failed compaction.
const HOLD_TICKS: u32 = 20;

/// The shortest pause between two compactions on a full disk, in ticks: 1 s.
const PAUSE_TICKS: u32 = 4;

/// After this many ticks without a write, the WAL is idle: 1 s.
const IDLE_TICKS: u32 = 4;

/// The decision whether a write is admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Accept,
    /// The write should wait, because a compaction may make room for it.
    Wait,
    Refuse,
}

/// The use of one disk. All sizes are bytes.
#[derive(Debug, Default)]
pub(crate) struct Space {
    available: i64,
    wal: i64,
    /// The size of the WAL after the last compaction.
    compacted: i64,
    /// How much of `compacted` may stem from writes during that compaction. This part postpones the
    /// next compaction only under load.
    concurrent: i64,
    /// The ticks since the last write.
    idle_ticks: u32,
    /// The size of the write buffers of the stores. A compaction has to flush them, so the WAL may
    /// grow by that much more before one is due.
    buffer_capacity: i64,
    memory: MemoryBudget,
    /// What was submitted to the WAL and is not written yet.
    pending: i64,
    /// The estimated size of each partition: its last snapshot, and the entries since.
    sizes: BTreeMap<PartitionId, i64>,
    /// The sum of `sizes`.
    live: i64,
    /// What the stores may still need for the entries of each partition.
    claims: BTreeMap<PartitionId, i64>,
    /// The sum of `claims`.
    claimed: i64,
    /// What the stores need for the snapshots that are being fetched.
    incoming: BTreeMap<PartitionId, Weak<i64>>,
    compaction: Option<Compaction>,
    /// Whether another compaction could free more space than the last one did.
    is_dirty: bool,
    is_requested: bool,
    /// Whether the node is shutting down.
    is_last: bool,
    /// The available space after the last compaction, if it failed.
    failed_with: Option<i64>,
    /// The ticks until the next compaction for lack of space.
    backoff: u32,
    is_full: bool,
    /// The ticks for which the disk counts as full in any case.
    hold: u32,
    /// Whether the last write to the WAL found no space.
    is_blocked: bool,
}

#[derive(Debug, Default)]
struct Compaction {
    copied: i64,
    /// The size of the entries that were first submitted while the compaction ran.
    new_entries: i64,
    /// The available space that the compaction must leave.
    floor: i64,
    ticks: u32,
}

fn signed(bytes: impl TryInto<i64>) -> i64 {
    bytes.try_into().unwrap_or(UNLIMITED).min(UNLIMITED)
}

impl Space {
    /// Returns the use of a disk whose WAL has these partitions, each with the size of its snapshot
    /// and of its entries.
    pub(crate) fn new(partitions: impl Iterator<Item = (PartitionId, usize, usize)>) -> Self {
        let mut space = Self::default();
        for (partition, snapshot, entries) in partitions {
            space.resize(partition, signed(snapshot + entries));
            space.compacted += signed(snapshot);
        }
        space.is_dirty = true;
        space
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.is_full
    }

    fn free(&self) -> i64 {
        self.available - self.pending
    }

    fn copied(&self) -> i64 {
        self.compaction
            .as_ref()
            .map_or(0, |compaction| compaction.copied)
    }

    fn reserve(&self) -> i64 {
        RESERVE_MIN_BYTES.max((self.available + self.wal + self.copied()) / 16)
    }

    fn headroom(&self) -> i64 {
        self.free() - (self.live - self.copied()).max(0) - self.claimed - self.reserve()
    }

    const fn claim_for(&self, entry_bytes: i64) -> i64 {
        if self.buffer_capacity > 0 {
            VALUE_AMPLIFICATION * entry_bytes
        } else {
            0
        }
    }

    /// Returns how much headroom entries of `entry_bytes` take.
    const fn cost(&self, entry_bytes: i64) -> i64 {
        2 * entry_bytes + self.claim_for(entry_bytes)
    }

    fn is_low(&self) -> bool {
        self.headroom() < self.reserve() / 4
    }

    fn may_reclaim(&self) -> bool {
        self.compaction.is_some() || (self.is_dirty && self.backoff == 0)
    }

    fn size(&self, partition: PartitionId) -> i64 {
        self.sizes.get(&partition).copied().unwrap_or(0)
    }

    /// Returns the estimated size of `partition` in the WAL.
    pub(crate) fn size_of(&self, partition: PartitionId) -> u64 {
        self.size(partition).unsigned_abs()
    }

    /// Returns how much more data fits after the next compaction, unless the disk does not report
    /// its space.
    pub(crate) fn room(&self) -> Option<u64> {
        let garbage = (self.wal + self.copied() - self.live).max(0);
        let room = if self.is_full {
            0
        } else {
            (self.headroom() + self.claimed + garbage) / 2
        };
        if self.available < UNLIMITED {
            Some(room.max(0).unsigned_abs())
        } else {
            None
        }
    }

    pub(crate) fn set_buffer_capacity(&mut self, bytes: usize) {
        self.buffer_capacity = signed(bytes);
    }

    pub(crate) const fn set_memory(&mut self, memory: MemoryBudget) {
        self.memory = memory;
    }

    /// Returns how much a store may buffer, so that its flush still finds space.
    pub(crate) fn buffer_room(&self) -> usize {
        // A delete frees nothing until it is flushed.
        if self.is_full {
            return 0;
        }
        usize::try_from(self.headroom().max(0) / FLUSH_AMPLIFICATION).unwrap_or(usize::MAX)
    }

    fn resize(&mut self, partition: PartitionId, size: i64) {
        self.live += size - self.sizes.insert(partition, size).unwrap_or(0);
        debug_assert!(0 <= size && size <= self.live, "the sum lacks a partition");
    }

    /// Records that entries of `partition` were submitted to the WAL.
    pub(crate) fn appended(&mut self, partition: PartitionId, bytes: usize) {
        self.resize(partition, self.size(partition) + signed(bytes));
        self.pending += signed(bytes);
        self.is_dirty = true;
        self.idle_ticks = 0;
        if let Some(compaction) = &mut self.compaction {
            compaction.new_entries += signed(bytes);
        }
    }

    /// Records that `bytes` of the appended entries are old ones, which the compaction has
    /// submitted again.
    pub(crate) fn resubmitted(&mut self, bytes: usize) {
        if let Some(compaction) = &mut self.compaction {
            compaction.new_entries -= signed(bytes);
        }
    }

    /// Sets space aside for the stores, which will apply these entries of `partition`.
    pub(crate) fn claim(&mut self, partition: PartitionId, bytes: usize) {
        let claim = self.claim_for(signed(bytes));
        *self.claims.entry(partition).or_default() += claim;
        self.claimed += claim;
    }

    fn release_claim(&mut self, partition: PartitionId) {
        self.claimed -= self.claims.remove(&partition).unwrap_or(0);
        debug_assert!(self.claimed >= 0, "more was released than claimed");
    }

    /// Records that a snapshot was submitted that replaces the data of `partition`.
    pub(crate) fn replaced(&mut self, partition: PartitionId, bytes: usize) {
        self.release_claim(partition);
        self.resize(partition, 0);
        self.appended(partition, bytes);
    }

    /// Records that the compaction is about to write its snapshot of `partition`.
    pub(crate) fn snapshotted(&mut self, partition: PartitionId, bytes: usize) {
        // The compaction submits the entries that the stores lack again, which renews their claim.
        self.release_claim(partition);
        self.resize(partition, signed(bytes));
        self.pending += signed(bytes);
        if let Some(compaction) = &mut self.compaction {
            compaction.copied += signed(bytes);
        }
    }

    /// Records the `available` space and the size of the `wal`, after `written` of the submitted
    /// bytes were written.
    pub(crate) fn measured(&mut self, available: Option<u64>, wal: u64, written: usize) {
        self.available = available.map_or(UNLIMITED, signed);
        self.wal = signed(wal);
        self.pending -= signed(written);
        debug_assert!(self.pending >= 0, "more was written than submitted");
        self.is_blocked = false;
        let has_grown = |before| self.available > before + self.reserve() / 4;
        if self.failed_with.is_some_and(has_grown) {
            self.failed_with = None;
            self.is_dirty = true;
        }
        self.is_full = if self.is_low() {
            self.is_full || !self.may_reclaim()
        } else {
            self.hold > 0
        };
    }

    /// Records that a write to the WAL found no space, whatever the disk reports.
    pub(crate) const fn blocked(&mut self) {
        self.is_blocked = true;
        self.refused();
    }

    /// Records that a write was refused: the disk counts as full for a while, also if smaller
    /// writes would fit.
    pub(crate) const fn refused(&mut self) {
        self.is_full = true;
        self.hold = HOLD_TICKS;
    }

    /// Counts a tick of the watchdog.
    pub(crate) const fn tick(&mut self) {
        self.hold = self.hold.saturating_sub(1);
        self.backoff = self.backoff.saturating_sub(1);
        if let Some(compaction) = &mut self.compaction {
            compaction.ticks += 1;
        }
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        if self.idle_ticks >= IDLE_TICKS {
            self.compacted -= self.concurrent;
            self.concurrent = 0;
        }
    }

    fn can_write(&self, bytes: usize) -> bool {
        !self.is_blocked && signed(bytes) + FLOOR_BYTES <= self.free()
    }

    /// Decides about a write on the primary.
    pub(crate) fn admit(&mut self, bytes: usize, is_delete: bool) -> Admission {
        let fits = !self.is_full && self.cost(signed(bytes)) <= self.headroom();
        if fits || (is_delete && self.can_write(bytes)) {
            return Admission::Accept;
        }
        if !self.is_full && self.may_reclaim() {
            self.is_requested |= self.compaction.is_none();
            return Admission::Wait;
        }
        if !self.is_full {
            self.refused();
        }
        Admission::Refuse
    }

    /// Returns whether this replica accepts entries from its primary. It uses half of the reserve
    /// for the entries that are sent before the primary knows of the full disk. If the partition
    /// needs this replica (`is_needed`), the primary accepts only deletes.
    pub(crate) fn accepts_entries(&self, bytes: usize, is_needed: bool) -> bool {
        let size = signed(bytes);
        let fits = self.cost(size) <= self.headroom() + self.reserve() / 2;
        // Large entries are writes that several primaries have accepted at once. They must leave
        // space for the stores, because a store that finds no space stops the node.
        let unflushed = self.claimed / VALUE_AMPLIFICATION;
        // The next compaction may copy the unflushed entries.
        let spares_stores = self.claim_for(size) <= FLOOR_BYTES
            || self.cost(size) + self.claimed + unflushed <= self.free();
        bytes == 0 || ((fits || (is_needed && spares_stores)) && self.can_write(bytes))
    }

    /// Reserves the space for a snapshot of `partition` against other snapshots, until the result
    /// is dropped.
    pub(crate) fn claim_snapshot(&mut self, partition: PartitionId, bytes: usize) -> Arc<i64> {
        let claim = Arc::new(self.claim_for(signed(bytes + bytes.min(PAGE_BYTES))));
        self.incoming.retain(|_, claim| claim.strong_count() > 0);
        self.incoming.insert(partition, Arc::downgrade(&claim));
        claim
    }

    /// Returns whether this replica accepts a snapshot of `partition`. The snapshot may use most of
    /// the reserve if the replica `is_needed`, or if the snapshot makes the partition smaller:
    /// otherwise a replica that has missed deletes could never catch up.
    pub(crate) fn accepts_snapshot(
        &mut self,
        partition: PartitionId,
        bytes: usize,
        is_needed: bool,
    ) -> bool {
        let old = self.size(partition);
        let new = signed(bytes);
        let limit = if is_needed || new <= old - old / 8 {
            (self.headroom() + self.reserve() / 4 * 3).max(0)
        } else {
            self.headroom()
        };
        let others = self
            .incoming
            .iter()
            .filter(|(other, _)| **other != partition);
        let taken: i64 = others
            .filter_map(|(_, claim)| Some(*claim.upgrade()?))
            .sum();
        // The last page in the snapshot's spool file is not included in any measurement of the
        // space yet.
        let unmeasured = self.claim_for(signed(bytes.min(PAGE_BYTES)));
        let accepts = 2 * new - old + unmeasured + taken <= limit && self.can_write(bytes);
        self.is_requested |= !accepts && self.is_dirty;
        accepts
    }

    /// Lets the next compaction start soon, so that deleted data leaves the disk.
    pub(crate) const fn request_compaction(&mut self) {
        self.is_requested = true;
    }

    /// Requests a compaction even if it frees nothing.
    pub(super) const fn request_rewrite(&mut self) {
        self.is_dirty = true;
        self.is_requested = true;
    }

    /// Requests the compaction before a shutdown.
    pub(crate) const fn request_last(&mut self) {
        self.is_last = true;
        self.request_rewrite();
    }

    pub(crate) const fn is_last(&self) -> bool {
        self.is_last
    }

    /// Returns whether a compaction is running, or a requested compaction is about to start.
    pub(crate) fn awaits_compaction(&self) -> bool {
        self.compaction.is_some() || (self.is_requested && self.may_reclaim())
    }

    /// Returns the size from which the WAL is compacted although there is space.
    fn wal_limit(&self) -> i64 {
        self.small_wal() + 2 * self.compacted
    }

    /// Returns the size from which a WAL without snapshots is compacted although there is space.
    pub(super) fn small_wal(&self) -> i64 {
        (SMALL_WAL_BYTES + self.buffer_capacity).min(signed(self.memory.share(Pool::Wal)))
    }

    fn wants_compaction(&self) -> bool {
        // Space is tight once three quarters of the headroom after the last compaction are used.
        // The rest is for the writes during the next compaction.
        let is_tight = self.cost(self.wal - self.compacted) >= 3 * self.headroom();
        is_tight || self.is_full || self.is_requested
    }

    /// Returns whether the compaction may take its time: nothing waits for it, and the WAL is only
    /// a little too large.
    pub(crate) fn is_compaction_routine(&self) -> bool {
        let limit = self.wal_limit();
        let is_awaited =
            self.wants_compaction() || self.is_last || self.headroom() < AMPLE_HEADROOM_BYTES;
        (limit..limit + limit / 8).contains(&self.wal) && !is_awaited
    }

    /// Starts a compaction if one is due. Returns whether it has.
    pub(crate) fn start_compaction(&mut self) -> bool {
        let is_large = self.wal > self.wal_limit();
        let is_wanted = self.wants_compaction();
        let is_due = self.compaction.is_none() && (is_large || (is_wanted && self.may_reclaim()));
        if is_due {
            self.is_dirty = false;
            self.is_requested = false;
            self.failed_with = None;
            self.compaction = Some(Compaction {
                copied: 0,
                new_entries: 0,
                floor: (self.reserve() / 4).min(self.available / 2),
                ticks: 0,
            });
        }
        is_due
    }

    /// Returns whether the compaction has room for a snapshot of `partition`.
    pub(crate) fn can_compact(&mut self, partition: PartitionId, bytes: usize) -> bool {
        self.resize(partition, signed(bytes));
        let floor = self
            .compaction
            .as_ref()
            .map_or(0, |compaction| compaction.floor);
        signed(bytes) + floor <= self.free()
    }

    /// Records the end of the compaction, with the `available` space and the size of the `wal`
    /// after it.
    pub(crate) fn end_compaction(&mut self, is_complete: bool, available: Option<u64>, wal: u64) {
        let ended = self.compaction.take().unwrap_or_default();
        let ticks = ended.ticks;
        self.measured(available, wal, 0);
        self.compacted = self.wal;
        self.concurrent = if is_complete {
            // An entry that arrives while its partition is being copied is in the file twice.
            (2 * ended.new_entries).min(self.wal - ended.copied).max(0)
        } else {
            0
        };
        self.is_full |= self.is_low();
        if !is_complete {
            self.failed_with = Some(self.available);
            self.backoff = ticks.max(HOLD_TICKS);
        } else if self.is_full {
            self.backoff = ticks.max(PAUSE_TICKS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_needed_follower_keeps_room_for_its_store_and_a_compaction_but_takes_deletes() {
        const ENTRY: usize = 1 << 20;
        let mut space = Space::default();
        let partition = PartitionId(0);
        let mut count = 0;
        space.set_buffer_capacity(ENTRY);
        space.measured(Some(40 << 20), 0, 0);
        while space.accepts_entries(ENTRY, true) {
            space.appended(partition, ENTRY);
            space.claim(partition, ENTRY);
            count += 1;
        }
        assert_eq!(count, 10);
        assert!(space.accepts_entries(100, true));
        space.snapshotted(partition, 0);
        assert!(space.accepts_entries(ENTRY, false));
    }

    #[test]
    fn two_snapshots_do_not_count_on_the_same_space() {
        let mut space = Space::default();
        space.set_buffer_capacity(1 << 20);
        space.measured(Some(40 << 20), 0, 0);
        let claim = space.claim_snapshot(PartitionId(0), 10 << 20);
        let mut accepts = |number| space.accepts_snapshot(PartitionId(number), 10 << 20, true);
        assert!(accepts(0) && !accepts(1));
        drop(claim);
        assert!(accepts(1));
    }

    #[test]
    fn writes_during_a_compaction_postpone_the_next_one_only_until_the_wal_is_idle() {
        const PLENTY: Option<u64> = Some(1 << 30);
        const WAL: usize = 20 << 20;
        for are_new in [true, false] {
            let mut space = Space::default();
            space.measured(PLENTY, WAL as u64, 0);
            assert!(space.start_compaction());
            space.appended(PartitionId(0), WAL);
            space.resubmitted(if are_new { 0 } else { WAL });
            space.measured(PLENTY, 2 * WAL as u64, WAL);
            space.end_compaction(true, PLENTY, WAL as u64);
            for _ in 0..IDLE_TICKS {
                assert!(!space.start_compaction());
                space.tick();
            }
            assert_eq!(space.start_compaction(), are_new);
        }
    }

    #[test]
    fn a_compaction_hurries_when_anything_depends_on_it() {
        const PLENTY: Option<u64> = Some(1 << 30);
        const LARGE: u64 = SMALL_WAL_BYTES.unsigned_abs() + 1;
        let reasons: [fn(&mut Space); 5] = [
            Space::request_last,
            Space::request_compaction,
            Space::refused,
            |space| space.measured(PLENTY, 2 * LARGE, 0),
            |space| space.measured(Some(20 << 20), LARGE, 0),
        ];
        for hurry in reasons {
            let mut space = Space::default();
            space.measured(PLENTY, LARGE, 0);
            assert!(space.start_compaction() && space.is_compaction_routine());
            hurry(&mut space);
            assert!(!space.is_compaction_routine());
        }
    }
}
