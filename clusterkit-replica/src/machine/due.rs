//! [`Due`]: a committed entry on its way through the machine.

use std::any::Any;
use std::num::NonZeroU64;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit_base::codec::Fingerprint;

use super::answers::{AnyAnswer, Writer};
use super::ids::IdHash;
use super::operation::{InputHash, half};
use crate::position::Position;
use crate::protocol::checks::{Checked, Hashes, OpKind, SHAPE_BITS};
use crate::protocol::log::Entry;

pub(crate) struct Due {
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    /// The index of the entry's state, or `None` for a no-op entry.
    pub(crate) state: Option<usize>,
    pub(crate) id: Option<IdHash>,
    pub(super) floor: Option<NonZeroU64>,
    pub(super) input: Option<InputHash>,
    pub(super) is_atomic: bool,
    /// The bytes of the entry, and where the application's operation begins in them.
    pub(super) bytes: Bytes,
    pub(super) record_at: usize,
    /// The version of the entry's state before the entry is applied.
    pub(super) version: u32,
    pub(super) action: Action,
    /// A hash of the answer for the WAL, or `None` if `apply` has panicked or was skipped.
    pub(super) result: Option<u64>,
    /// The hash of the answer. Followers compare it, and the hash in `effect`, with the primary's
    /// hashes.
    pub(super) fingerprint: Fingerprint,
    pub(super) effect: Option<u64>,
    /// Whether the store had already applied this entry before the start of this process.
    pub(crate) was_kept: bool,
    /// Whether an earlier process had this entry in its log, and so may have stopped because of it.
    pub(crate) is_inherited: bool,
    /// Whether a request id or a change feed needs `encoded`.
    pub(crate) needs_encoded: bool,
    /// The answer as a record. It is empty if `apply` has panicked, and `None` if this replica does
    /// not know the answer.
    pub(crate) encoded: Option<Bytes>,
    pub(crate) writer: Option<Writer>,
    pub(super) answer: Option<AnyAnswer>,
}

/// What an entry asks of its store.
pub(super) enum Action {
    /// Apply an operation. The decoded operation is held here from `Machine::read` until it is
    /// applied.
    Apply(Option<Box<dyn Any + Send>>),
    /// Convert the data to this version.
    Upgrade(u32),
    Nothing,
}

impl Due {
    pub(crate) fn record(&self) -> &[u8] {
        &self.bytes[self.record_at..]
    }

    pub(crate) const fn is_upgrade(&self) -> bool {
        matches!(self.action, Action::Upgrade(_))
    }

    /// Returns whether the replicas compare the result of this entry. A panic is handled by `halts`
    /// instead.
    pub(super) const fn is_checked(&self) -> bool {
        self.is_atomic && self.result.is_some() && matches!(self.action, Action::Apply(_))
    }

    pub(super) fn checked(&self, kind: OpKind) -> Checked {
        let effect = self.effect.map_or(0, half);
        let Fingerprint { values, shape, .. } = self.fingerprint;
        let answer = (half(values) & !SHAPE_BITS) | (half(shape) & SHAPE_BITS);
        Checked {
            epoch: self.position.epoch,
            kind,
            hashes: Hashes(self.position.seq, answer, effect),
        }
    }

    /// Converts this value back into a log entry, so that it can be returned to the log.
    pub(crate) fn into_entry(self) -> Entry {
        let op = self.state.map(|_| self.bytes);
        Entry(self.position.epoch, self.time, op)
    }

    /// Sends the answer to the writer, which may have stopped waiting.
    pub(crate) fn reply(&mut self) {
        if let Some((writer, answer)) = self.writer.take().zip(self.answer.take()) {
            writer.send(answer);
        }
    }
}
