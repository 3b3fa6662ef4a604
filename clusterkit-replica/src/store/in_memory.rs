//! [`InMemory`]: the [`Store`] for a [`State`]. `savepoint` undoes its failed operations.

use std::collections::BTreeSet;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_base::codec::has_other_fields;
use clusterkit_base::codec::value::{self, Digest};
use xxhash_rust::xxh3::xxh3_64;

use crate::position::{Position, Write};
use crate::store::internals::{Rollback, Step, StoreInternals};
use crate::store::savepoint::{Changes, Policy, Slot};
use crate::store::{PerPartition, Snapshot, State, Store, StoreError, ignored_field, recode};

/// How many bytes of a state are hashed for each operation, on average. A small state is thus
/// hashed often, and a large one rarely.
const SAMPLED_BYTES: usize = 8;
const EAGERLY_SAMPLED_BYTES: usize = 16 << 10;

/// This many bytes are also hashed for each millisecond, so that a state which is rarely written is
/// hashed after each write.
const SAMPLED_BYTES_PER_MS: usize = 4;

/// A larger state is left to the scrub, because writes wait while a sample is hashed.
const SAMPLE_MAX_BYTES: usize = 1 << 20;

/// A type may serialize a `HashMap` as a list. Its digest then varies by chance, so a small state
/// is decoded several times.
const DECODINGS_MAX: usize = 16;

/// A [`Store`] that keeps one [`State`] for each partition in memory.
///
/// [`Replica::start`](crate::Replica::start) also writes every operation to the WAL, and restores
/// this store from it after a restart.
pub struct InMemory<T> {
    slots: PerPartition<Slot<T>>,
    policy: Policy,
    /// The partitions that have the changes of a failed operation. A partition is added under the
    /// lock of its slot.
    torn: Mutex<BTreeSet<PartitionId>>,
    /// Whether any partition has ever been torn. It avoids the lookup in `torn` until the first one
    /// is.
    was_torn: AtomicBool,
}

impl<T> Default for InMemory<T> {
    fn default() -> Self {
        Self {
            slots: PerPartition::default(),
            policy: Policy::default(),
            torn: Mutex::default(),
            was_torn: AtomicBool::new(false),
        }
    }
}

impl<T> fmt::Debug for InMemory<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemory").finish_non_exhaustive()
    }
}

impl<T: State> InMemory<T> {
    /// Returns the state of one partition from its `page` in a backup, for [`Store::import`].
    ///
    /// # Errors
    /// The page is from another store, or `T` would drop a field of it or change a value.
    pub fn decode(page: &[u8]) -> Result<T, StoreError> {
        if let Some(field) = Self::default().ignored_field(page, &[])? {
            return Err(
                format!("the state has the unknown field `{}`", field.escape_debug()).into(),
            );
        }
        Ok(value::decode("state", page)?)
    }

    fn torn(&self) -> MutexGuard<'_, BTreeSet<PartitionId>> {
        self.torn.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a snapshot whose one page `encode` makes from a copy of the state.
    fn single_page(
        &self,
        partition: PartitionId,
        encode: fn(&T) -> Result<Vec<u8>, StoreError>,
    ) -> Box<dyn Snapshot> {
        Box::new(self.slots.with(partition, |slot| {
            if self.is_torn(partition) {
                return Err("the partition is undoing a failed operation".into());
            }
            Ok(SinglePage(Some(slot.state.clone()), encode))
        }))
    }
}

fn digest<T: State>(state: &T) -> Result<Digest, StoreError> {
    let canonical = state.canonical().ok_or("`canonical` has returned `None`")?;
    Ok(value::digest("state", &canonical)?)
}

fn canonical_page<T: State>(state: &T) -> Result<Vec<u8>, StoreError> {
    Ok(digest(state)?.hash.to_be_bytes().into())
}

impl<T: State> Store for InMemory<T> {
    type Op = T::Op;
    type Answer = T::Answer;
    type View = T;

    const VERSION: u32 = T::VERSION;

    fn needs_version(op: &T::Op) -> u32 {
        T::needs_version(op)
    }

    fn upgrade(
        &self,
        partition: PartitionId,
        _: Position,
        from: u32,
        to: u32,
    ) -> Result<(), StoreError> {
        self.slots.with(partition, |slot| slot.upgrade(from, to));
        Ok(())
    }

    fn apply(&self, partition: PartitionId, write: Write<T::Op>) -> T::Answer {
        let time = write.time;
        let (answer, changes) = self.slots.with(partition, |slot| {
            slot.times = [slot.times[1], time.0];
            let applied = slot.apply(write, self.policy.guards(slot, time));
            if applied.1 == Changes::Torn {
                self.was_torn.store(true, Ordering::Release);
                self.torn().insert(partition);
            }
            applied
        });
        if changes != Changes::Kept && self.policy.record_failure(time, changes) && answer.is_ok() {
            tracing::warn!(
                "`apply` has returned a rejection, and each one costs a copy of its partition: \
                 reject in `State::check` instead"
            );
        }
        answer.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn is_blocking(&self) -> bool {
        false
    }

    fn is_delete(op: &T::Op) -> bool {
        T::is_delete(op)
    }

    fn next_timer(&self, partition: PartitionId) -> Option<(UnixMillis, T::Op)> {
        let next = |slot: &mut Slot<T>| slot.state.next_timer();
        let next = self.slots.with_existing(partition, next);
        next.unwrap_or_else(|| T::default().next_timer())
    }

    fn due_timers(&self, partition: PartitionId, now: UnixMillis, limit: usize) -> Vec<T::Op> {
        self.view(partition, |state| state.due_timers(now, limit))
    }

    fn may_keep(&self) -> bool {
        false
    }

    fn view<R>(&self, partition: PartitionId, read: impl FnOnce(&T) -> R) -> R {
        self.slots.with(partition, |slot| read(&slot.state))
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        self.single_page(partition, |state| Ok(value::encode("state", state)?))
    }

    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        T::default().canonical()?;
        Some(self.single_page(partition, canonical_page))
    }

    fn check_page(&self, page: Bytes) -> Result<bool, StoreError> {
        let decoded = value::decode::<T>("state", &page).map(|_| true);
        Ok(decoded.map_err(|error| {
            format!(
                "the snapshot is not from an InMemory store with this State: {}",
                describe(&error)
            )
        })?)
    }

    fn retain_keys(
        &self,
        page: Bytes,
        belongs: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Bytes, StoreError> {
        let mut state: T = value::decode("state", &page)?;
        if !state.retain_keys(belongs) {
            return Err("the application does not implement `State::retain_keys`".into());
        }
        Ok(value::encode("state", &state)?.into())
    }

    fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError> {
        let encoded = self.view(partition, |state| value::encode("state", state))?;
        Ok(encoded == value::encode("state", &T::default())?)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let restored = Slot::new(value::decode("state", &page)?, page.len());
        self.slots.with(partition, |slot| *slot = restored);
        Ok(())
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.slots.remove(partition);
        self.torn().remove(&partition);
        Ok(())
    }

    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl<T: State> StoreInternals for InMemory<T> {
    fn ignored_field(&self, page: &[u8], removed: &[String]) -> Result<Option<String>, StoreError> {
        let Some(again) = recode::<T>(page) else {
            return Ok(None);
        };
        Ok(ignored_field::<T>(page, &again, removed)?)
    }

    fn computes_canonical(&self, page: &[u8], canonical: &[u8]) -> bool {
        let decodings = (SAMPLE_MAX_BYTES / page.len().max(1)).clamp(1, DECODINGS_MAX);
        // A field that the other build lacks has its default here, and so is not in the digest.
        recode::<T>(page).is_some_and(|again| !has_other_fields(page, &again))
            && (0..decodings).all(|_| {
                value::decode::<T>("state", page)
                    .is_ok_and(|state| canonical_page(&state).is_ok_and(|own| own == canonical))
            })
    }

    fn effect(&self, partition: PartitionId, position: Position, is_eager: bool) -> Option<u64> {
        let budget = if is_eager {
            EAGERLY_SAMPLED_BYTES
        } else {
            SAMPLED_BYTES
        };
        self.slots.with(partition, |slot| {
            // The intervals are powers of two, so that replicas sample at common positions even if
            // their estimates of the size differ.
            let interval = slot.bytes.div_ceil(budget).next_power_of_two() as u64;
            let period = slot
                .bytes
                .div_ceil(SAMPLED_BYTES_PER_MS)
                .next_power_of_two() as u64;
            let [previous, time] = slot.times;
            let is_due =
                position.seq.is_multiple_of(interval) || previous / period != time / period;
            if slot.bytes > SAMPLE_MAX_BYTES || !is_due || self.is_torn(partition) {
                return None;
            }
            let sample = catch_unwind(AssertUnwindSafe(|| digest(&slot.state)))
                .ok()?
                .ok()?;
            slot.bytes = sample.bytes;
            Some(xxh3_64(&sample.hash.to_le_bytes()))
        })
    }

    fn rollback(&self) -> Option<&dyn Rollback> {
        Some(self)
    }
}

impl<T: State> Rollback for InMemory<T> {
    fn rely_on_wal(&self) {
        self.policy.has_wal.store(true, Ordering::Relaxed);
    }

    fn is_torn(&self, partition: PartitionId) -> bool {
        self.was_torn.load(Ordering::Acquire) && self.torn().contains(&partition)
    }

    fn rebuild(
        &self,
        partition: PartitionId,
        page: Option<Bytes>,
        steps: Vec<Write<Step>>,
    ) -> Result<(), StoreError> {
        let state = page.map(|page| value::decode("state", &page)).transpose()?;
        let mut rebuilt = Slot::<T>::new(state.unwrap_or_default(), 0);
        for step in steps {
            match &step.op {
                Step::Apply(record) => {
                    let write = step.with_op(value::decode("operation", record)?);
                    if rebuilt.apply(write, true).1 == Changes::Torn {
                        return Err("`apply` is not deterministic".into());
                    }
                }
                Step::Upgrade(to) => {
                    // It may have panicked the first time too.
                    let _ = catch_unwind(AssertUnwindSafe(|| rebuilt.upgrade(step.version, *to)));
                }
            }
        }
        rebuilt.save();
        self.slots.with(partition, |slot| {
            *slot = rebuilt;
            self.torn().remove(&partition);
        });
        Ok(())
    }
}

/// The snapshot of a state in memory: one page, which the function makes from the state.
struct SinglePage<T>(Option<T>, fn(&T) -> Result<Vec<u8>, StoreError>);

impl<T: Send> Snapshot for SinglePage<T> {
    fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let page = self.0.take().map(|state| self.1(&state).map(Bytes::from));
        page.transpose()
    }
}

#[cfg(test)]
mod tests {
    use clusterkit::id::Epoch;
    use serde::{Deserialize, Serialize};

    use super::*;

    const P: PartitionId = PartitionId(0);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Note {
        text: String,
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Noted {
        text: String,
        #[serde(default)]
        memo: u32,
    }

    impl State for Noted {
        type Op = String;
        type Answer = ();

        fn apply(&mut self, write: Write<String>) {
            self.text = write.op;
        }
    }

    fn is_comparable(theirs: &impl Serialize) -> bool {
        let page = value::encode("state", theirs).unwrap();
        let digest = value::digest("state", theirs).unwrap().hash.to_be_bytes();
        InMemory::<Noted>::default().computes_canonical(&page, &digest)
    }

    #[test]
    fn a_build_that_has_removed_a_field_is_not_compared() {
        assert!(is_comparable(&Noted::default()));
        assert!(!is_comparable(&Note::default()));
    }

    #[test]
    fn the_first_write_after_a_pause_is_sampled() {
        let store = InMemory::<Noted>::default();
        let is_sampled = |seq, time| {
            let position = Position {
                epoch: Epoch(1),
                seq,
            };
            store.apply(
                P,
                Write::new(position, UnixMillis(time), "a".repeat(30_000)),
            );
            store.effect(P, position, false).is_some()
        };
        let writes = [(1, 1_000), (2, 1_010), (3, 60_000), (4, 60_010)];
        assert_eq!(
            writes.map(|(seq, time)| is_sampled(seq, time)),
            [true, false, true, false]
        );
    }
}
