//! [`Machine`]: the state machine that the log of a partition drives. It consists of the
//! application's states, the request ids (`ids`) and the histories of the change feeds (`history`).
//!
//! All states of a partition share its log. `operation` encodes to which state an entry belongs,
//! and `pages` does the same for the pages of a snapshot. `adapter` hides the application's types.
//!
//! This folder owns the stores, and the pool on which they may block. It knows nothing of the
//! cluster or the WAL, and does not order the calls of a store: `partitions` does.

pub(crate) mod adapter;
pub(crate) mod answers;
pub(crate) mod bases;
pub(crate) mod chunks;
pub(crate) mod divergence;
pub(crate) mod drift;
mod due;
pub(crate) mod format;
pub(crate) mod halts;
pub(crate) mod history;
pub(crate) mod ids;
mod kinds;
pub(crate) mod logged;
pub(crate) mod operation;
pub(crate) mod pages;
mod rebuild;
mod remembered;
pub(crate) mod results;
pub(crate) mod retired;
mod sessions;
pub(crate) mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use clusterkit::error::{ConfigError, StartError};
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::internal::MemoryBudget;
use clusterkit::options::Execution;
use clusterkit_base::codec::{Fingerprint, value};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::health::RETIRED;
use clusterkit_core::planted;
use tokio::sync::{Notify, Semaphore};
use xxhash_rust::xxh3::xxh3_64;

use self::adapter::{AnyStore, Rejected, Unreadable};
pub(crate) use self::answers::AnyAnswer;
use self::bases::Bases;
use self::divergence::Divergence;
use self::drift::Drift;
use self::due::Action;
pub(crate) use self::due::Due;
use self::halts::{Cause, Halts};
use self::history::{History, Record};
use self::ids::{IdLimits, Ids, Remembered};
use self::logged::ReadWal;
pub(crate) use self::operation::DEFAULT;
use self::operation::{Dedup, Encoded, Operation};
use self::versions::{Upgrades, Versions, check_version, decode_upgrade};
use crate::error::Error;
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::rt::calls::Calls;
use crate::store::StoreError;
use crate::store::buffer::WriteBuffer;

/// The largest operation, in bytes: a value of 8 MiB, with room for its key and its encoding.
const OPERATION_MAX_BYTES: usize = (8 << 20) + (64 << 10);

/// How many calls of the store run on the pool for blocking work at the same time.
const STORE_CALLS_MAX: u32 = 64;

const NAME_MAX_BYTES: usize = 32;

pub(crate) struct Machine {
    /// The default state comes first. Other code names a state by its index.
    pub(crate) states: Vec<NamedState>,
    pub(crate) ids: Ids,
    pub(crate) halts: Halts,
    pub(crate) drift: Drift,
    pub(crate) divergence: Divergence,
    /// The fields whose stored values may be dropped.
    pub(crate) removed_fields: Vec<String>,
    /// The entries that an operator has chosen to skip.
    pub(crate) skipped: Vec<(PartitionId, Epoch, u64)>,
    pub(crate) memory: MemoryBudget,
    /// Whether the next start could have an operation to replay, or lack a part of a history.
    pub(crate) has_applied: AtomicBool,
    /// The number of operations that this process has applied.
    pub(crate) operations: AtomicU64,
    /// Notifies after operations were applied. `partitions` does that once for many entries.
    pub(crate) changed: Notify,
    pub(crate) bases: Bases,
    pub(crate) calls: Arc<Calls>,
    is_blocking: bool,
    execution: Execution,
    /// Why the store cannot apply operations any more.
    store_failure: OnceLock<String>,
    /// Notifies that `store_failure` is set.
    store_has_failed: Notify,
    store_calls: Arc<Semaphore>,
}

pub(crate) struct NamedState {
    pub(crate) name: String,
    pub(crate) store: Arc<dyn AnyStore>,
    pub(crate) history: Option<History>,
    pub(crate) versions: Versions,
    /// Whether the cluster may have data of this state. Until it does, the state is in no snapshot,
    /// so other nodes may lack the state.
    is_used: AtomicBool,
    /// The number of operations that were applied since the metrics last read and reset this
    /// counter.
    pub(crate) applied: AtomicU64,
}

impl NamedState {
    pub(crate) fn new(name: &str, store: Arc<dyn AnyStore>) -> Self {
        Self {
            name: name.to_owned(),
            versions: Versions::new(store.version()),
            store,
            history: None,
            is_used: AtomicBool::new(name == DEFAULT),
            applied: AtomicU64::new(0),
        }
    }

    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    pub(crate) fn mark_used(&self) {
        self.is_used.store(true, Ordering::Release);
    }
}

/// Checks the name of a state, which is also part of a file name.
pub(crate) fn check_name(name: &str) -> Result<(), StartError> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    if (1..=NAME_MAX_BYTES).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let limit = format_args!("1 to {NAME_MAX_BYTES} of the characters a-z, 0-9, `-` and `_`");
    Err(StartError::Config(ConfigError::new("state", name, limit)))
}

/// Returns the file of the state `name`, if its store is `OnDisk`.
pub(crate) fn store_file(name: &str) -> String {
    match name {
        DEFAULT => String::from("replica.store"),
        name => format!("replica.{name}.store"),
    }
}

/// Returns a hash that distinguishes one entry from another.
pub(crate) fn fingerprint(entry: &[u8]) -> u64 {
    xxh3_64(entry)
}

#[derive(Debug, thiserror::Error)]
#[error(
    "this node lacks the state `{}`, which the cluster has: start it with that state; no data \
     was deleted",
    .0.escape_debug()
)]
pub(crate) struct MissingState(String);

impl Machine {
    pub(crate) fn new(states: Vec<NamedState>, limits: IdLimits, calls: Arc<Calls>) -> Self {
        let histories = states.iter().filter_map(|state| state.history.as_ref());
        let history_bytes = histories.map(History::max_bytes).max().unwrap_or(0);
        Self {
            is_blocking: states.iter().any(|state| state.store.is_blocking()),
            states,
            ids: Ids::new(limits),
            halts: Halts::default(),
            drift: Drift::default(),
            divergence: Divergence::default(),
            removed_fields: Vec::new(),
            skipped: Vec::new(),
            memory: MemoryBudget::default(),
            has_applied: AtomicBool::new(false),
            operations: AtomicU64::new(0),
            changed: Notify::new(),
            bases: Bases::new(history_bytes),
            calls,
            execution: Execution::Inline,
            store_failure: OnceLock::new(),
            store_has_failed: Notify::new(),
            store_calls: Arc::new(Semaphore::new(STORE_CALLS_MAX as usize)),
        }
    }

    /// Returns the machine for a node whose blocking work runs as `execution` says.
    pub(crate) fn run_on(self, execution: Execution) -> Arc<Self> {
        Arc::new(Self { execution, ..self })
    }

    /// Returns whether any of the stores [may block](crate::Store::is_blocking).
    pub(crate) const fn is_blocking(&self) -> bool {
        self.is_blocking
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = &dyn AnyStore> {
        self.states.iter().map(|state| &*state.store)
    }

    pub(crate) fn write_buffers(&self) -> impl Iterator<Item = &dyn WriteBuffer> {
        self.stores().filter_map(AnyStore::write_buffer)
    }

    /// Returns the states that may have data, each with its index.
    pub(crate) fn used(&self) -> impl Iterator<Item = (usize, &NamedState)> {
        self.states
            .iter()
            .enumerate()
            .filter(|entry| entry.1.is_used())
    }

    /// Returns the states that may have data in `partition`, each with its index.
    pub(crate) fn used_in(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = (usize, &NamedState)> {
        self.used()
            .filter(move |(_, state)| !state.versions.is_retired(partition))
    }

    pub(crate) fn index_of(&self, name: &str) -> Result<usize, MissingState> {
        let index = self.states.iter().position(|state| state.name == name);
        index.ok_or_else(|| MissingState(name.to_owned()))
    }

    /// Records that there is data of the state `name`, and returns its index.
    pub(crate) fn mark_used(&self, name: &str) -> Result<usize, MissingState> {
        let index = self.index_of(name)?;
        if !self.states[index].is_used() {
            self.states[index].mark_used();
        }
        Ok(index)
    }

    pub(crate) fn history(&self, name: &str) -> Option<&History> {
        self.states[self.index_of(name).ok()?].history.as_ref()
    }

    fn histories(&self) -> impl Iterator<Item = (usize, &History)> {
        let states = self.states.iter().enumerate();
        states.filter_map(|(index, state)| Some((index, state.history.as_ref()?)))
    }

    /// Records the versions of the states that the cluster uses.
    pub(crate) fn observe_versions(&self, versions: &BTreeMap<String, u32>) {
        for (name, &version) in versions {
            if let Ok(index) = self.index_of(name) {
                self.states[index].versions.raise_cluster(version);
            }
        }
    }

    pub(crate) fn encodes_answers(&self) -> bool {
        self.stores().all(AnyStore::encodes_answers)
    }

    /// Checks that this build has the state of an entry, and the version to which it upgrades.
    pub(crate) fn check_operation(&self, bytes: &[u8]) -> Result<(), StoreError> {
        let operation = Operation::decode(bytes);
        let own = self.states[self.mark_used(operation.state)?].versions.own;
        Ok(check_version(
            operation.state,
            decode_upgrade(operation.record).unwrap_or(0),
            "this build",
            own,
        )?)
    }

    /// Returns whether this build can read the entry with these `bytes` completely.
    pub(crate) fn can_read(&self, bytes: &[u8]) -> bool {
        let operation = Operation::decode(bytes);
        self.index_of(operation.state).is_ok_and(|index| {
            let state = &self.states[index];
            decode_upgrade(operation.record).map_or_else(
                || {
                    state
                        .store
                        .read(operation.record, Some(&self.removed_fields))
                        .is_ok()
                },
                |version| version <= state.versions.own,
            )
        })
    }

    /// Returns whether this build would encode the operation in `bytes` with the same fields.
    pub(crate) fn could_write(&self, bytes: &[u8]) -> bool {
        let operation = Operation::decode(bytes);
        self.index_of(operation.state).is_ok_and(|index| {
            let read = self.states[index].store.read(operation.record, Some(&[]));
            read.is_ok_and(|(_, has_other_fields)| !has_other_fields)
        })
    }

    /// Decodes `due`, the next entry of `partition`, for its store. An error halts the replica.
    pub(crate) fn read(
        &self,
        partition: PartitionId,
        due: &mut Due,
        is_strict: bool,
    ) -> Result<(), Unreadable> {
        let Some(state) = due.state else {
            return Ok(());
        };
        let read = self.choose_action(partition, &self.states[state], due, is_strict);
        planted!(SkipUnreadableEntry if read.is_err() => return Ok(()));
        due.action = read.inspect_err(|error| {
            let cause = Cause::Entry(due.bytes.clone());
            // After a panic, the data may already differ, so the halt for that panic stays in
            // place.
            if self.halts.get(partition).is_none() {
                self.halts
                    .halt(partition, due.position, cause, &error.to_string());
            }
        })?;
        Ok(())
    }

    fn choose_action(
        &self,
        partition: PartitionId,
        state: &NamedState,
        due: &mut Due,
        is_strict: bool,
    ) -> Result<Action, Unreadable> {
        let Position { epoch, seq } = due.position;
        let is_skipped = !due.was_kept && self.skipped.contains(&(partition, epoch, seq));
        due.version = state.versions.before(partition, seq);
        if let Some(version) = decode_upgrade(due.record()) {
            check_version(&state.name, version, "this build", state.versions.own)
                .map_err(Unreadable::Other)?;
            due.needs_encoded = false;
            // Each new primary may repeat an upgrade that is not applied yet.
            if version <= due.version {
                return Ok(Action::Nothing);
            }
            state
                .versions
                .upgrades
                .with(partition, |upgrades| upgrades.insert(seq, version));
            if version == RETIRED {
                return Ok(Action::Nothing);
            }
            if !is_skipped {
                return Ok(Action::Upgrade(version));
            }
        } else if due.version == RETIRED {
            return Ok(Action::Nothing);
        } else if due.was_kept {
            return Ok(Action::Apply(None));
        }
        if is_skipped {
            tracing::warn!(%partition, position = %due.position, "skipping an entry, as the \
                options say");
            due.result = None;
            return Ok(Action::Nothing);
        }
        let removed = is_strict.then_some(&self.removed_fields[..]);
        let (op, has_other_fields) = state.store.read(due.record(), removed)?;
        // A state in memory cannot drift, because it is encoded by the build that compares it.
        if has_other_fields && state.store.may_keep() {
            self.drift.mark(partition, Some(due.bytes.clone()));
        }
        Ok(Action::Apply(Some(op)))
    }

    /// Finds the state of `entry`. [`Self::read`] comes next.
    pub(crate) fn prepare(&self, position: Position, entry: Entry) -> Result<Due, MissingState> {
        let operation = entry.op().map(Operation::decode);
        let state = operation
            .as_ref()
            .map(|operation| self.mark_used(operation.state));
        let state = state.transpose()?;
        let Operation {
            id,
            floor,
            input,
            is_atomic,
            record,
            ..
        } = operation.unwrap_or(Operation::plain(DEFAULT, &[]));
        let length = record.len();
        let bytes = entry.2.unwrap_or_default();
        Ok(Due {
            position,
            time: entry.1,
            state,
            id,
            floor,
            input,
            is_atomic,
            record_at: bytes.len() - length,
            bytes,
            version: 0,
            action: Action::Nothing,
            result: Some(0),
            fingerprint: Fingerprint::default(),
            effect: None,
            was_kept: false,
            is_inherited: false,
            needs_encoded: id.is_some()
                || state.is_some_and(|index| self.states[index].history.is_some()),
            encoded: None,
            writer: None,
            answer: None,
        })
    }

    /// Applies one entry to a store that does not block.
    pub(crate) fn apply(&self, partition: PartitionId, due: &mut Due) {
        let Some(state) = due.state else { return };
        match self.states[state].store.apply(partition, due) {
            Ok(()) => self.hash_effect(partition, state, due),
            Err(error) => self.fail(error.to_string()),
        }
    }

    /// Gives each store its entries of `batch`, in the order of the log. Returns the number of
    /// entries that were applied, which is lower if a store rejects an entry: the replica then
    /// halts at that entry.
    pub(crate) fn apply_batch(
        &self,
        partition: PartitionId,
        batch: &mut [Due],
        wal: Option<&dyn ReadWal>,
    ) -> Result<usize, StoreError> {
        let mut due = batch
            .iter_mut()
            .filter(|due| due.state.is_some() && !due.was_kept)
            .peekable();
        while let Some(state) = due.peek().and_then(|due| due.state) {
            let run = std::iter::from_fn(|| due.next_if(|due| due.state == Some(state)));
            let Err(error) = self.apply_run(partition, state, run.collect(), wal) else {
                continue;
            };
            let rejected = error.downcast::<Rejected>()?;
            for state in &self.states {
                let forget = |upgrades: &mut Upgrades| upgrades.split_off(&rejected.position.seq);
                state.versions.upgrades.with_existing(partition, forget);
            }
            self.halts.halt_after_error(partition, &rejected);
            return Ok(batch.partition_point(|due| due.position < rejected.position));
        }
        Ok(batch.len())
    }

    /// Applies consecutive entries of `state`.
    fn apply_run(
        &self,
        partition: PartitionId,
        state: usize,
        mut run: Vec<&mut Due>,
        wal: Option<&dyn ReadWal>,
    ) -> Result<(), StoreError> {
        let store = &self.states[state].store;
        // Entries are applied one by one if the store needs a rollback, because no operation may
        // see the changes of a failed operation.
        let length = store.internals().rollback().map_or(run.len(), |_| 1);
        for batch in run.chunks_mut(length) {
            store.apply_batch(partition, batch.iter_mut().map(|due| &mut **due).collect())?;
            for due in batch {
                self.rebuild(partition, due.position, wal)?;
                self.hash_effect(partition, state, due);
            }
        }
        Ok(())
    }

    /// Remembers the request id of `due`, if it has one.
    pub(crate) fn remember(&self, partition: PartitionId, due: &Due, is_pending: bool) {
        let Some(id) = due.id else { return };
        let op = due
            .floor
            .map(u64::from)
            .or_else(|| due.input.map(u64::from));
        let write = Remembered {
            id,
            op: op.unwrap_or_else(|| fingerprint(&due.bytes)),
            has_input: due.input.is_some(),
            is_sequenced: due.floor.is_some(),
            at: due.position,
            time: due.time,
            answer: due.encoded.clone(),
            is_pending,
        };
        self.ids.insert(partition, write);
    }

    /// Adds an applied entry to the request ids and the histories.
    pub(crate) fn record(&self, partition: PartitionId, due: &Due) {
        self.remember(partition, due, false);
        self.halts.record(partition, due);
        let is_operation = matches!(due.action, Action::Apply(_));
        for (index, history) in self.histories() {
            match &due.encoded {
                _ if due.state != Some(index) || !is_operation => {
                    history.advance(partition, due.position)
                }
                Some(answer) => {
                    // A copy, because the entry may share its allocation with those of other
                    // states.
                    let op = bytes::Bytes::copy_from_slice(due.record());
                    let record = Record::new(due.position, due.time, op, answer.clone());
                    history.push(partition, record);
                }
                None => history.reset(partition, due.position),
            }
        }
        if let Some(state) = due.state {
            self.states[state].applied.fetch_add(1, Ordering::Relaxed);
            self.operations.fetch_add(1, Ordering::Relaxed);
            self.has_applied.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a restart cannot compute the answer of `due` again, because its store may
    /// have kept it.
    pub(crate) fn must_log_answer(&self, due: &Due) -> bool {
        let may_keep = |state: usize| self.states[state].store.may_keep();
        due.encoded.is_some() && due.state.is_some_and(may_keep)
    }

    /// Forgets everything about `partition` except the data in the stores. The partition continues
    /// after a snapshot at `position`.
    pub(crate) fn forget(&self, partition: PartitionId, position: Position) {
        self.ids.clear(partition);
        self.halts.reset(partition, position);
        self.drift.clear(partition);
        for state in &self.states {
            state.versions.upgrades.remove(partition);
        }
        for (_, history) in self.histories() {
            history.reset(partition, position);
        }
    }

    /// Deletes all data of `partition`, which continues after a snapshot at `position`.
    pub(crate) fn clear(
        &self,
        partition: PartitionId,
        position: Position,
    ) -> Result<(), StoreError> {
        self.forget(partition, position);
        self.stores().try_for_each(|store| store.clear(partition))
    }

    pub(crate) fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError> {
        for (_, state) in self.used_in(partition) {
            if !state.store.is_partition_empty(partition)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the size of `partition` in the stores that know it.
    pub(crate) async fn partition_size(self: &Arc<Self>, partition: PartitionId) -> Option<u64> {
        let size = move |machine: &Self| {
            let sizes = machine
                .used_in(partition)
                .filter_map(|(_, state)| state.store.partition_size(partition));
            Ok(sizes.reduce(u64::saturating_add))
        };
        if self.is_blocking() {
            self.call_store(size).await.ok()?
        } else {
            size(self).ok()?
        }
    }

    pub(crate) fn damaged(&self) -> BTreeSet<PartitionId> {
        self.stores().flat_map(AnyStore::damaged).collect_tree()
    }

    pub(crate) fn is_damaged(&self, partition: PartitionId) -> bool {
        self.damaged().contains(&partition)
    }

    /// Returns the entry for `record`, an operation of `state`. `is_atomic` is true once the
    /// cluster has the feature level for atomic entries.
    pub(crate) fn encode(
        &self,
        state: usize,
        dedup: Dedup,
        record: &[u8],
        is_delete: bool,
        is_atomic: bool,
    ) -> Result<Encoded, Error> {
        let bytes = record.len();
        let limit = OPERATION_MAX_BYTES;
        if bytes > limit {
            return Err(Error::TooLarge { bytes, limit });
        }
        if !is_atomic && record.starts_with(&[value::MARKED]) {
            let needs =
                "an operation with `Some(None)` or `Some(())` needs feature level 13".into();
            return Err(Error::NotUpgraded { needs });
        }
        let state = &self.states[state].name;
        let (id, floor, input) = match dedup {
            Dedup::None => (None, None, None),
            Dedup::Sequence(id, floor) => (Some(id), floor, None),
            Dedup::RequestId(id, input) => (Some(id), None, Some(input.in_state(state))),
        };
        let operation = Operation {
            state,
            id,
            floor,
            input,
            is_atomic,
            record,
        };
        Ok(Encoded {
            bytes: operation.encode(),
            id,
            floor,
            input,
            needs_previous: false,
            is_delete,
        })
    }

    /// Runs `call` on the pool for blocking work. Dropping the future does not stop a call that has
    /// begun. A panic is an error.
    pub(crate) async fn call_store<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let permit = Arc::clone(&self.store_calls).acquire_owned().await?;
        // The machine is dropped before the permit, because a shutdown waits for the permit before
        // it lets go of the store.
        let held = (Arc::clone(self), permit);
        let calling = self.execution.run(move || {
            let held = held;
            call(&held.0)
        });
        calling.await?
    }

    /// Drops `ended` on the pool for blocking work: that closes snapshots of the store, and deletes
    /// files.
    pub(crate) async fn drop_blocking<T: Send + 'static>(self: &Arc<Self>, ended: Vec<T>) {
        if !ended.is_empty() {
            let closing = self.call_store(|_| {
                drop(ended);
                Ok(())
            });
            drop(closing.await);
        }
    }

    /// Waits until no call runs on the pool.
    pub(crate) async fn calls_ended(&self) {
        drop(self.store_calls.acquire_many(STORE_CALLS_MAX).await);
    }

    /// Records that no further operation can be applied, which stops the node.
    pub(crate) fn fail(&self, error: String) {
        if self.store_failure.set(error).is_ok() {
            self.store_has_failed.notify_one();
        }
    }

    pub(crate) fn failure(&self) -> Option<&String> {
        self.store_failure.get()
    }

    /// Waits for [`Self::fail`]. Only one task may wait.
    pub(crate) async fn failed(&self) {
        self.store_has_failed.notified().await;
    }
}
