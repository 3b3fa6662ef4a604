//! [`Adapter`]: makes an application's [`Store`] an [`AnyStore`], whose operations are bytes, and
//! records its calls for the watchdog.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_base::codec::{self, CodecError, value};
use clusterkit_core::health::RETIRED;
use xxhash_rust::xxh3::xxh3_64;

use super::due::{Action, Due};
use super::results::hash_answer;
use crate::error::Error;
use crate::position::{Position, Write};
use crate::rt::calls::Calls;
use crate::store::answer::{copy_record, is_rejection, typed_record};
use crate::store::buffer::WriteBuffer;
use crate::store::internals::{self, StoreInternals};
use crate::store::{Snapshot, Store, StoreError, catch_apply, ignored_field, scratch};

/// The most timers of a state that fire in one commit. Other writes of the partition wait behind
/// them.
const TIMER_BATCH_MAX: usize = 128;

/// The operation of a timer.
pub(crate) struct TimerOp {
    pub(crate) record: Vec<u8>,
    pub(crate) is_delete: bool,
}

/// A [`Store`] without its types. Most methods are those of that trait.
pub(crate) trait AnyStore: Any + Send + Sync {
    fn version(&self) -> u32;
    fn internals(&self) -> &dyn StoreInternals;
    /// Returns the variants of its operations, if these are an enum.
    fn variants(&self) -> &'static [&'static str];
    fn type_name(&self) -> &'static str;
    /// Decodes an operation. If `removed` is given, it fails when this build would ignore a field
    /// that is not in that list, or would change a value. The returned flag then tells whether this
    /// build would write the operation with different fields.
    fn read(
        &self,
        record: &[u8],
        removed: Option<&[String]>,
    ) -> Result<(Box<dyn Any + Send>, bool), Unreadable>;
    fn apply(&self, partition: PartitionId, due: &mut Due) -> Result<(), StoreError>;
    fn apply_batch(&self, partition: PartitionId, batch: Vec<&mut Due>) -> Result<(), StoreError>;
    fn write_buffer(&self) -> Option<&dyn WriteBuffer>;
    /// Returns the next timer, if its operation needs at most `version`.
    fn next_timer(&self, partition: PartitionId, version: u32) -> Option<(UnixMillis, TimerOp)>;
    /// Returns the due timers before the first one that needs more than `version`.
    fn due_timers(&self, partition: PartitionId, version: u32, now: UnixMillis) -> Vec<TimerOp>;
    fn encodes_answers(&self) -> bool;
    /// Returns whether the store has applied nothing after `kept`.
    fn ends_at(&self, partition: PartitionId, kept: Position) -> bool;
    fn is_blocking(&self) -> bool;
    fn may_keep(&self) -> bool;
    fn kept(&self, partition: PartitionId) -> Result<Option<Position>, StoreError>;
    fn sync(&self, partition: PartitionId) -> Result<(), StoreError>;
    fn keeps_snapshots(&self) -> bool;
    fn keep_snapshot(&self, partition: PartitionId, position: Position) -> Result<(), StoreError>;
    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot>;
    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>>;
    fn damaged(&self) -> BTreeSet<PartitionId>;
    fn failure(&self) -> Option<String>;
    fn reclaim_space(&self) -> Result<(), StoreError>;
    fn drop_cache(&self) -> Result<(), StoreError>;
    fn import(&self, page: Bytes) -> Result<Vec<Bytes>, StoreError>;
    fn check_page(&self, page: Bytes) -> Result<bool, StoreError>;
    fn retain_keys(
        &self,
        page: Bytes,
        belongs: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Bytes, StoreError>;
    fn partition_size(&self, partition: PartitionId) -> Option<u64>;
    fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError>;
    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError>;
    fn clear(&self, partition: PartitionId) -> Result<(), StoreError>;
}

/// Why this build cannot use an entry or a snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unreadable {
    #[error("unknown field `{}`", .0.escape_debug())]
    Field(String),
    #[error("{0}")]
    Other(String),
}

/// The error for an entry that a store has rejected. The store has applied all operations of the
/// batch before `position`, and none after it. Only the affected replica must halt.
#[derive(Debug, thiserror::Error)]
#[error("the store has failed to apply entry {position}")]
pub(crate) struct Rejected {
    pub(crate) position: Position,
    /// Whether the operation is known to have had no effect, so that it can be tried again.
    pub(super) is_undone: bool,
    pub(super) source: StoreError,
}

pub(crate) type EncodeAnswer<A> = fn(&A) -> Result<scratch::Record, CodecError>;

pub(crate) struct Adapter<S: Store> {
    store: S,
    calls: Arc<Calls>,
    encode_answer: Option<EncodeAnswer<S::Answer>>,
    variants: &'static [&'static str],
    /// The position of the last change that this process made to each partition, if the store may
    /// be durable. `None` means that the partition was cleared.
    last: Mutex<BTreeMap<PartitionId, Option<Position>>>,
}

impl<S: Store> Adapter<S> {
    pub(crate) fn new(
        store: S,
        calls: &Arc<Calls>,
        encode_answer: Option<EncodeAnswer<S::Answer>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            calls: Arc::clone(calls),
            encode_answer,
            variants: value::variants::<S::Op>(),
            last: Mutex::default(),
        })
    }

    pub(crate) fn view<T>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&S::View) -> T,
    ) -> Result<T, Error> {
        let _call = self.calls.begin("Store::view");
        // Check for torn data under the lock of the store, because an operation may have failed
        // since the read was admitted.
        let rollback = self.store.internals().rollback();
        let is_torn = || rollback.is_some_and(|rollback| rollback.is_torn(partition));
        let found = self
            .store
            .view(partition, |view| (!is_torn()).then(|| read(view)));
        let found = self.checked(found).map_err(Error::Store)?;
        found.ok_or(Error::TooOld { partition })
    }

    /// Returns `value`, unless the store has reported a [failure](Store::failure), in which case
    /// the value may be a placeholder.
    fn checked<T>(&self, value: T) -> Result<T, StoreError> {
        self.store
            .failure()
            .map_or(Ok(value), |error| Err(error.into()))
    }

    fn last(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Option<Position>>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_last(&self, partition: PartitionId, position: Option<Position>) {
        if self.store.may_keep() {
            self.last().insert(partition, position);
        }
    }

    /// Encodes `op` as a record, and checks that the record can be decoded again.
    pub(crate) fn encode(op: &S::Op) -> Result<Vec<u8>, StoreError> {
        let read_back = |record: &[u8]| {
            Self::decode(record, Some(&[]))
                .map_err(|error| format!("serde cannot read back what it has written: {error}"))
        };
        let mut record = value::encode("operation", op)?;
        // A field that is written but not read would make the entry seem to be from another build.
        if let (op, true) = read_back(&record)? {
            record = value::encode("operation", &op)?;
            read_back(&record)?;
        }
        Ok(record)
    }

    fn decode(record: &[u8], removed: Option<&[String]>) -> Result<(S::Op, bool), Unreadable> {
        let op = value::decode("operation", record)
            .map_err(|error| Unreadable::Other(describe(&error)))?;
        let Some((removed, Ok(again))) =
            removed.map(|removed| (removed, scratch::encode("operation", &op)))
        else {
            return Ok((op, false));
        };
        let has_other_fields = codec::has_other_fields(record, &again);
        let ignored = ignored_field::<S::Op>(record, &again, removed).map_err(Unreadable::Other)?;
        ignored.map_or(Ok((op, has_other_fields)), |field| {
            Err(Unreadable::Field(field))
        })
    }

    /// Returns the operation of `due`, if it has one.
    fn take_write(due: &mut Due) -> Option<Write<S::Op>> {
        let op = match &mut due.action {
            Action::Apply(op) => Some(op.take()?),
            Action::Upgrade(_) | Action::Nothing => None,
        };
        due.encoded = due.needs_encoded.then(Bytes::new);
        let op = op?
            .downcast()
            .expect("invariant: this store has read the entry");
        Some(Write {
            version: due.version,
            is_atomic: due.is_atomic,
            ..Write::new(due.position, due.time, *op)
        })
    }

    fn finish(&self, due: &mut Due, answer: Option<S::Answer>) {
        let Some(answer) = answer else {
            due.result = None;
            return;
        };
        let record = self.encode_answer.map(|encode| {
            encode(&answer).inspect_err(|error| {
                tracing::error!(position = %due.position, %error, "cannot encode an answer");
            })
        });
        let encoded = record
            .as_ref()
            .map(|record| record.as_deref().unwrap_or_default());
        due.result = Some(encoded.map_or(0, hash_answer));
        if let Some(record) = typed_record(&answer).or(encoded) {
            match codec::fingerprint(record).filter(|_| !is_rejection(&answer)) {
                Some(fingerprint) => due.fingerprint = fingerprint,
                None => due.fingerprint.values = xxh3_64(record),
            }
        }
        due.encoded = encoded.filter(|_| due.needs_encoded).map(copy_record);
        due.answer = if due.writer.is_some() {
            Some(Box::new(answer) as _)
        } else {
            None
        };
    }

    /// Converts the data to a new version, if `due` is an upgrade entry.
    fn upgrade(&self, partition: PartitionId, due: &mut Due) -> Result<(), StoreError> {
        let Action::Upgrade(to) = due.action else {
            return Ok(());
        };
        let _call = self.calls.begin_in_pool("Store::upgrade");
        self.set_last(partition, Some(due.position));
        let write = Write {
            version: due.version,
            ..Write::new(due.position, due.time, to)
        };
        let upgraded = catch_apply(partition, due.position, || {
            internals::upgrade(&self.store, partition, write)
        });
        due.result = self.checked(upgraded)?.transpose()?.map(|()| 0);
        Ok(())
    }

    /// Runs `apply` for the entries of `batch`. An error becomes [`Rejected`] if it is known which
    /// entry has caused it.
    ///
    /// Finding that entry requires a store whose position shows that it has undone the batch. The
    /// entries are then applied one by one. Any other store stops its node, and gets these entries
    /// one by one after the restart.
    fn isolate(
        &self,
        partition: PartitionId,
        batch: &mut [&mut Due],
        apply: &dyn Fn(&mut [&mut Due]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let Some(first) = batch.first() else {
            return Ok(());
        };
        let position = first.position;
        let is_transactional = self.store.keeps_snapshots();
        let is_suspect = first.is_inherited && !is_transactional && self.store.is_blocking();
        if !is_suspect || batch.len() == 1 {
            let before = self.last().get(&partition).copied();
            let Err(source) = apply(batch) else {
                return Ok(());
            };
            // If the store has a write buffer, the error may come from a flush instead of an entry.
            let is_sound = self.store.failure().is_none()
                && self.store.write_buffer().is_none()
                && !self.store.damaged().contains(&partition);
            let is_undone =
                is_sound && is_transactional && self.is_before(partition, position, before);
            if !(is_undone || (is_sound && is_suspect)) {
                return Err(source);
            }
            match before {
                Some(before) => self.set_last(partition, before),
                None => drop(self.last().remove(&partition)),
            }
            if batch.len() == 1 {
                return Err(Box::new(Rejected {
                    position,
                    is_undone,
                    source,
                }));
            }
        }
        batch.chunks_mut(1).try_for_each(|single| {
            let due = &mut *single[0];
            if matches!(due.action, Action::Apply(None)) {
                due.action = Action::Apply(Some(self.read(due.record(), None)?.0));
            }
            self.isolate(partition, single, apply)
        })
    }

    /// Returns whether the store has no entry at or after `position`, and still has `last`, the
    /// last change that this process made.
    fn is_before(
        &self,
        partition: PartitionId,
        position: Position,
        last: Option<Option<Position>>,
    ) -> bool {
        let kept = self.sync(partition).and_then(|()| self.kept(partition));
        kept.is_ok_and(|kept| kept < Some(position) && last.is_none_or(|last| last == kept))
    }

    fn apply_operations(
        &self,
        partition: PartitionId,
        batch: &mut [&mut Due],
    ) -> Result<(), StoreError> {
        let taken = batch
            .iter_mut()
            .filter_map(|due| Some((Self::take_write(due)?, due)));
        let (writes, batch): (Vec<_>, Vec<_>) = taken.unzip();
        let Some(last) = writes.last() else {
            return Ok(());
        };
        let _call = self.calls.begin_in_pool("Store::apply_batch");
        self.set_last(partition, Some(last.position));
        let answers = self.checked(self.store.apply_batch(partition, writes)?)?;
        let found = answers.len();
        let expected = batch.len();
        if found != expected {
            return Err(
                format!("apply_batch returned {found} results for {expected} operations").into(),
            );
        }
        for (due, answer) in batch.into_iter().zip(answers) {
            self.finish(due, answer);
        }
        Ok(())
    }

    /// Calls `method`, one of the store's timer methods. If it panics, the store counts as having
    /// no timers.
    fn ask_timers<T: Default>(
        &self,
        partition: PartitionId,
        method: &'static str,
        ask: impl FnOnce() -> T,
    ) -> T {
        let _call = self.calls.begin(method);
        catch_unwind(AssertUnwindSafe(|| self.checked(ask()).unwrap_or_default())).unwrap_or_else(
            |_| {
                tracing::error!(%partition, "the application panicked in {method}");
                T::default()
            },
        )
    }

    fn encode_timer(partition: PartitionId, version: u32, op: &S::Op) -> Option<TimerOp> {
        if S::needs_version(op) > version || version == RETIRED {
            return None;
        }
        let record = Self::encode(op).inspect_err(|error| {
            tracing::error!(%partition, %error, "cannot encode the operation of a timer");
        });
        Some(TimerOp {
            record: record.ok()?,
            is_delete: S::is_delete(op),
        })
    }

    fn watched(&self, snapshot: Box<dyn Snapshot>) -> Box<dyn Snapshot> {
        Box::new(self.checked(Watched(snapshot, Arc::clone(&self.calls))))
    }
}

impl<S: Store> AnyStore for Adapter<S> {
    fn version(&self) -> u32 {
        S::VERSION
    }

    fn internals(&self) -> &dyn StoreInternals {
        self.store.internals()
    }

    fn variants(&self) -> &'static [&'static str] {
        self.variants
    }

    fn type_name(&self) -> &'static str {
        std::any::type_name::<S>()
    }

    fn read(
        &self,
        record: &[u8],
        removed: Option<&[String]>,
    ) -> Result<(Box<dyn Any + Send>, bool), Unreadable> {
        let (op, has_other_fields) = Self::decode(record, removed)?;
        Ok((Box::new(op), has_other_fields))
    }

    fn apply(&self, partition: PartitionId, due: &mut Due) -> Result<(), StoreError> {
        let Some(write) = Self::take_write(due) else {
            return self.upgrade(partition, due);
        };
        let _call = self.calls.begin("Store::apply");
        self.set_last(partition, Some(due.position));
        let apply = || self.store.apply(partition, write);
        let answer = self.checked(catch_apply(partition, due.position, apply))?;
        self.finish(due, answer);
        Ok(())
    }

    fn apply_batch(
        &self,
        partition: PartitionId,
        mut batch: Vec<&mut Due>,
    ) -> Result<(), StoreError> {
        for run in batch.chunk_by_mut(|due, next| !due.is_upgrade() && !next.is_upgrade()) {
            self.isolate(partition, run, &|run| {
                self.apply_operations(partition, run)?;
                run.last_mut()
                    .map_or(Ok(()), |due| self.upgrade(partition, due))
            })?;
        }
        Ok(())
    }

    // No request waits for a flush, so the watchdog does not time it. If it hangs, the buffer fills
    // and `apply_batch` hangs.
    fn write_buffer(&self) -> Option<&dyn WriteBuffer> {
        self.store.write_buffer()
    }

    fn next_timer(&self, partition: PartitionId, version: u32) -> Option<(UnixMillis, TimerOp)> {
        let ask = || self.store.next_timer(partition);
        let (due, op) = self.ask_timers(partition, "Store::next_timer", ask)?;
        Some((due, Self::encode_timer(partition, version, &op)?))
    }

    fn due_timers(&self, partition: PartitionId, version: u32, now: UnixMillis) -> Vec<TimerOp> {
        let ask = || self.store.due_timers(partition, now, TIMER_BATCH_MAX);
        let ops = self.ask_timers(partition, "Store::due_timers", ask);
        ops.iter()
            .take(TIMER_BATCH_MAX)
            .map_while(|op| Self::encode_timer(partition, version, op))
            .collect()
    }

    fn encodes_answers(&self) -> bool {
        self.encode_answer.is_some()
    }

    fn ends_at(&self, partition: PartitionId, kept: Position) -> bool {
        let last = self.last().get(&partition).copied();
        last.is_none_or(|last| last == Some(kept))
    }

    fn is_blocking(&self) -> bool {
        self.store.is_blocking()
    }

    fn may_keep(&self) -> bool {
        self.store.may_keep()
    }

    fn kept(&self, partition: PartitionId) -> Result<Option<Position>, StoreError> {
        let _call = self.calls.begin("Store::kept");
        self.checked(self.store.kept(partition))
    }

    fn sync(&self, partition: PartitionId) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::sync");
        self.store.sync(partition)
    }

    fn keeps_snapshots(&self) -> bool {
        self.store.keeps_snapshots()
    }

    fn keep_snapshot(&self, partition: PartitionId, position: Position) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::keep_snapshot");
        self.set_last(partition, Some(position));
        self.store.keep_snapshot(partition, position)
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        let _call = self.calls.begin("Store::snapshot");
        self.watched(self.store.snapshot(partition))
    }

    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        let _call = self.calls.begin("Store::canonical_snapshot");
        Some(self.watched(self.store.canonical_snapshot(partition)?))
    }

    fn damaged(&self) -> BTreeSet<PartitionId> {
        self.store.damaged()
    }

    fn failure(&self) -> Option<String> {
        self.store.failure()
    }

    fn reclaim_space(&self) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::reclaim_space");
        self.store.reclaim_space()
    }

    fn drop_cache(&self) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::drop_cache");
        self.store.drop_cache()
    }

    fn import(&self, page: Bytes) -> Result<Vec<Bytes>, StoreError> {
        self.store.import(page)
    }

    fn check_page(&self, page: Bytes) -> Result<bool, StoreError> {
        let _call = self.calls.begin("Store::check_page");
        self.store.check_page(page)
    }

    fn retain_keys(
        &self,
        page: Bytes,
        belongs: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Bytes, StoreError> {
        let _call = self.calls.begin("Store::retain_keys");
        self.store.retain_keys(page, belongs)
    }

    fn partition_size(&self, partition: PartitionId) -> Option<u64> {
        let _call = self.calls.begin("Store::partition_size");
        self.store.partition_size(partition)
    }

    fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError> {
        let _call = self.calls.begin("Store::is_partition_empty");
        self.checked(self.store.is_partition_empty(partition)?)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::restore");
        self.store.restore(partition, page)
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        let _call = self.calls.begin("Store::clear");
        self.set_last(partition, None);
        self.store.clear(partition)
    }
}

/// A snapshot whose calls are recorded.
struct Watched(Box<dyn Snapshot>, Arc<Calls>);

impl Snapshot for Watched {
    fn next_page(&mut self, max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let _call = self.1.begin("Snapshot::next_page");
        self.0.next_page(max_bytes)
    }
}
