//! [`LocalPartition`]: what the lock of one replica protects. `Partitions::update` and
//! `Partitions::peek` lend it out.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_core::time::Instant;
use tokio::sync::OwnedSemaphorePermit;

use crate::ack::Ack;
use crate::error::Error;
use crate::host::view::{ClusterView, PartitionView};
use crate::machine::Machine;
use crate::machine::answers::Writer;
use crate::partitions::alarms::Timing;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::protocol::condition::{Condition, Flaw};

/// A partition accepts a further operation, of any size, while at most this many bytes are in
/// flight.
const IN_FLIGHT_MAX_BYTES: usize = 4 << 20;

/// An idle partition keeps room for at most this many writes in flight.
const IN_FLIGHT_KEPT: usize = 16;

/// The replica of one partition on this node, with its bookkeeping.
pub(crate) struct LocalPartition {
    pub(crate) id: PartitionId,
    machine: Arc<Machine>,
    pub(crate) replica: ReplicaState,
    /// The version of the last view that the replica has seen.
    pub(super) version: u64,
    pub(crate) min_in_sync: u32,
    /// The last entry that the log had when this process started.
    pub(super) inherited: Position,
    /// The approximate size of the replica's snapshot, in bytes.
    pub(crate) size: usize,
    /// The number of replicas on the node, and the size, from which the log has its limits.
    pub(super) limited_for: Option<(usize, usize)>,
    /// The number of members, in sync or not.
    members: u32,
    /// The operations that this primary has accepted and not completed yet, in their order.
    pub(super) in_flight: VecDeque<InFlight>,
    /// The cached read index for bounded-staleness reads, and the time at which it covered every
    /// acknowledged write.
    pub(crate) cached_read_index: Option<(Instant, Position)>,
    /// The failed operation whose partial changes are still in a store: see `rebuild`.
    pub(super) torn_by: Option<Position>,
    /// Only [`Self::condition`] reads this field and the next two.
    is_restoring: bool,
    is_stranded: bool,
    hold: Option<Hold>,
    /// Whether a restore of the cluster from a backup is unfinished, so that writes are refused.
    pub(crate) awaits_restore: bool,
    /// Whether the partition is in `Partitions::unapplied`, or about to be applied.
    pub(crate) awaits_apply: bool,
    /// The size of the log while this is a follower that waits for the store. Otherwise 0.
    pub(super) backlog: usize,
    /// The size of the last entries from the primary, if the disk had no space for them.
    /// Otherwise 0.
    pub(crate) refused_bytes: usize,
    /// Whether the partition is in `Partitions::active`.
    pub(super) is_active: bool,
    /// The end of the log at the last tick of this primary.
    pub(super) ticked_seq: u64,
    /// Whether a task waits for the next update.
    pub(super) is_awaited: bool,
    /// Whether another thread reads a non-blocking store, so that no entry may be applied: see
    /// `Partitions::between_operations`.
    pub(crate) is_lent: bool,
    /// Whether the partition is in `Partitions::uncheckpointed`.
    pub(super) awaits_checkpoint: bool,
    /// Whether the entries of the current update wait for `Partitions::flushed`, so that a request
    /// takes one fsync.
    pub(crate) defers_fsync: bool,
    /// Whether writes wait for an unresponsive peer.
    pub(crate) is_stalled: bool,
    /// The epoch, and the sum of the states' versions, for which this primary has already appended
    /// the upgrade entries.
    pub(super) upgraded: Option<(Epoch, u64)>,
    /// The timers of the partition. This is only set on a primary that has timers.
    pub(super) timing: Option<Box<Timing>>,
}

pub(super) struct InFlight {
    pub(super) seq: u64,
    /// `None`: the write is a timer's, uses [`Ack::Primary`], or its result was sent.
    pub(super) writer: Option<Writer>,
    pub(super) ack: Ack,
    permit: OwnedSemaphorePermit,
}

/// Keeps a follower from applying the entries after `seq`, for the comparison `transfer`: see
/// `backup::compare`.
#[derive(Clone, Copy)]
struct Hold {
    transfer: u64,
    seq: u64,
}

impl LocalPartition {
    pub(super) fn new(id: PartitionId, replica: ReplicaState, machine: &Arc<Machine>) -> Self {
        Self {
            id,
            machine: Arc::clone(machine),
            inherited: replica.last(),
            replica,
            version: 0,
            min_in_sync: 1,
            size: 0,
            limited_for: None,
            members: 1,
            in_flight: VecDeque::new(),
            cached_read_index: None,
            torn_by: None,
            is_restoring: false,
            is_stranded: false,
            hold: None,
            awaits_restore: false,
            awaits_apply: false,
            backlog: 0,
            refused_bytes: 0,
            is_active: false,
            ticked_seq: 0,
            is_awaited: false,
            is_lent: false,
            awaits_checkpoint: false,
            defers_fsync: false,
            is_stalled: false,
            upgraded: None,
            timing: None,
        }
    }

    /// Returns what this replica may do.
    pub(crate) fn condition(&self) -> Condition<impl Fn(Flaw) -> bool> {
        let Self {
            id,
            machine,
            replica,
            ..
        } = self;
        Condition(move |flaw| match flaw {
            Flaw::Unclean => replica.is_unclean(),
            Flaw::Restoring => self.is_restoring,
            Flaw::Damaged => machine.is_damaged(*id),
            Flaw::Stranded => self.is_stranded && !replica.is_catching_up(),
            Flaw::Torn => self.torn_by.is_some(),
            Flaw::Suspect => {
                let mut mismatches = replica.mismatches().iter();
                // A replica that has drifted, because another build has written its data, is not a
                // suspect: a verdict leaves it to `backup::align`.
                mismatches.any(|mismatch| !machine.divergence.is_harmless(mismatch.trigger))
                    && machine.drift.get(*id).is_none()
            }
            Flaw::Halted | Flaw::Unreadable | Flaw::Diverged | Flaw::Panicked | Flaw::Tainted => {
                machine
                    .halts
                    .get(*id)
                    .is_some_and(|halt| halt.cause.flaw() == flaw)
            }
            Flaw::Drifted => machine.drift.get(*id).is_some(),
            Flaw::Aligning => machine.drift.aligning() == Some(*id),
            Flaw::Held => {
                !replica.is_primary()
                    && self
                        .hold
                        .is_some_and(|hold| hold.seq <= replica.applied().seq)
            }
        })
    }

    /// Returns true if the replica has no flaw that keeps it from applying entries or serving
    /// requests. Every call asks that, and this is quicker than the table of [`Condition`].
    fn is_sound(&self) -> bool {
        let is_sound = !self.is_restoring
            && self.torn_by.is_none()
            && self.hold.is_none()
            && self.replica.mismatches().is_empty()
            && !self.machine.halts.may_have_any();
        // Another thread may halt the replica meanwhile.
        debug_assert!(
            !is_sound
                || (self.condition().may_apply()
                    && self.condition().may_lead()
                    && self.condition().may_serve_reads())
                || self.machine.halts.may_have_any(),
            "a flaw is missing from the shortcut"
        );
        is_sound
    }

    pub(crate) fn can_apply(&self) -> bool {
        let may_apply = || {
            let condition = self.condition();
            let is_retry = |flaw| flaw == Flaw::Halted && self.machine.halts.is_retry_due(self.id);
            Condition(|flaw| condition.has(flaw) && !is_retry(flaw)).may_apply()
        };
        self.replica.can_apply() && !self.is_lent && (self.is_sound() || may_apply())
    }

    pub(super) fn may_serve_reads(&self) -> bool {
        self.is_sound() || self.condition().may_serve_reads()
    }

    /// Fails if the condition of this replica makes it refuse the requests that only a primary can
    /// serve.
    pub(crate) fn check_may_lead(&self) -> Result<(), Error> {
        if self.is_sound() || self.condition().may_lead() {
            return Ok(());
        }
        if self.condition().has(Flaw::Suspect) || self.condition().has(Flaw::Diverged) {
            return Err(Error::Diverged { partition: self.id });
        }
        let halt = self.machine.halts.get(self.id);
        let cause = halt.map(|halt| format!(" at {} on this node: {}", halt.position, halt.reason));
        let needs = format!(
            "partition {} has halted{}",
            self.id,
            cause.unwrap_or_default()
        );
        Err(Error::NotUpgraded { needs })
    }

    pub(super) const fn set_restoring(&mut self, is_restoring: bool) {
        self.is_restoring = is_restoring;
    }

    pub(crate) const fn set_stranded(&mut self, is_stranded: bool) {
        self.is_stranded = is_stranded;
    }

    /// Keeps a follower from applying the entries after `seq`, for `transfer`. Replaces an earlier
    /// hold.
    pub(crate) const fn hold_at(&mut self, transfer: u64, seq: u64) {
        self.hold = Some(Hold { transfer, seq });
    }

    /// Moves the hold of `transfer`, so that the entries up to `seq` may be applied. `None` ends
    /// the hold.
    pub(crate) fn move_hold(&mut self, transfer: u64, seq: Option<u64>) {
        if self.hold.is_some_and(|hold| hold.transfer == transfer) {
            self.hold = seq.map(|seq| Hold { transfer, seq });
        }
    }

    /// Returns the ISR size that a write needs when it is accepted, and again when it is
    /// acknowledged.
    pub(crate) fn needs(&self, ack: Ack) -> u32 {
        ack.needs(self.min_in_sync, self.members)
    }

    /// Returns whether the ISR is large enough for a write with [`Ack::All`].
    pub(crate) fn has_min_in_sync(&self) -> bool {
        self.replica.isr_size() >= self.needs(Ack::All)
    }

    /// Returns the shares of the write budget that the operations in flight hold.
    pub(crate) fn permits(&mut self) -> impl Iterator<Item = &mut OwnedSemaphorePermit> {
        self.in_flight.iter_mut().map(|write| &mut write.permit)
    }

    /// Returns whether another operation may be in flight.
    pub(crate) fn has_room(&self) -> bool {
        self.replica.has_in_flight_at_most(IN_FLIGHT_MAX_BYTES)
            && self
                .timing
                .as_ref()
                .is_none_or(|timing| !timing.holds_writes)
    }

    /// Returns the last operation in flight whose writer has stopped waiting: after a timeout,
    /// after [`Ack::Primary`], or because a job was cancelled. A read that missed this operation
    /// would tell the writer that it was not written. Below `min_in_sync`, reads do not wait for
    /// the operations that are held back.
    pub(super) fn last_abandoned(&self) -> u64 {
        let will_complete =
            |write: &InFlight| write.ack == Ack::Primary || !self.replica.is_below_minimum();
        let mut waiting = self
            .in_flight
            .iter()
            .rev()
            .filter(|write| will_complete(write));
        let last_abandoned = waiting.find(|write| write.writer.iter().all(Writer::is_abandoned));
        last_abandoned.map_or(0, |write| write.seq)
    }

    /// Returns the last position that a read must have applied, if this replica is an established
    /// primary.
    pub(crate) fn read_index(&self) -> Option<Position> {
        let applied = self.replica.applied();
        let seq = applied.seq.max(self.last_abandoned());
        if self.replica.is_established() && self.condition().is_complete() {
            Some(Position { seq, ..applied })
        } else {
            None
        }
    }

    /// Gives the replica its assignment in `view`, unless it has seen that view or a newer one.
    pub(super) fn observe(&mut self, view: &ClusterView<'_>) {
        if self.version >= view.version() {
            return;
        }
        self.version = view.version();
        self.awaits_restore = view.awaits_restore();
        self.min_in_sync = view.min_in_sync();
        let record = view.partition(self.id);
        let assignment = record.and_then(PartitionView::assignment);
        let awaits_member =
            assignment.is_some() && record.is_some_and(PartitionView::awaits_member);
        let assignment = assignment.unwrap_or_default();
        self.members = u32::try_from(assignment.members).unwrap_or(u32::MAX);
        self.replica.set_assignment(assignment);
        self.replica.set_awaits_member(awaits_member);
    }

    /// Appends `op` as the primary, and holds `permit` until it is complete. `writer` gets
    /// the answer.
    pub(crate) fn append(
        &mut self,
        op: Bytes,
        ack: Option<Ack>,
        wall: UnixMillis,
        permit: OwnedSemaphorePermit,
        writer: Option<Writer>,
    ) -> Position {
        debug_assert!(op.len() <= permit.num_permits(), "the budget lacks a write");
        let position = self.replica.append(Some(op), wall);
        match ack {
            None => self.replica.mark_default_write(),
            Some(Ack::All) => {}
            Some(Ack::Quorum) => self.replica.mark_quorum_write(),
            Some(Ack::Primary) => self.replica.mark_primary_write(),
        }
        debug_assert!(
            self.in_flight
                .back()
                .is_none_or(|last| last.seq < position.seq),
            "the writes in flight are not sorted"
        );
        self.in_flight.push_back(InFlight {
            seq: position.seq,
            writer,
            ack: ack.unwrap_or(Ack::All),
            permit,
        });
        position
    }

    /// Returns the write in flight whose entry is `seq`.
    pub(super) fn in_flight_at(&mut self, seq: u64) -> Option<&mut InFlight> {
        let index = self.in_flight.binary_search_by_key(&seq, |write| write.seq);
        self.in_flight.get_mut(index.ok()?)
    }

    /// Releases the writes that are complete.
    pub(super) fn release_completed(&mut self) {
        let completed = self.replica.completed_seq();
        while self
            .in_flight
            .pop_front_if(|write| write.seq <= completed)
            .is_some()
        {}
        if self.in_flight.is_empty() && self.in_flight.capacity() > IN_FLIGHT_KEPT {
            self.in_flight = VecDeque::new();
        }
    }
}
