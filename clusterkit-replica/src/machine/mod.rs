//! [`Machine`]: the state machine that the log of a partition drives. It consists of the application's states, the
//! request ids (`ids`) and the histories of the change feeds (`feed::history`).
//!
//! All states of a partition share its log. `operation` says to which one an entry belongs, and `pages` the same for
//! the pages of a snapshot. `adapter` hides the application's types.

pub(crate) mod adapter;
mod due;
pub(crate) mod ids;
pub(crate) mod operation;
pub(crate) mod pages;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use clusterkit::PartitionId;
use xxhash_rust::xxh3::xxh3_64;

use self::adapter::AnyStore;
pub(crate) use self::due::{AnyAnswer, Due};
use self::ids::{IdLimits, Ids, Remembered};
pub(crate) use self::operation::DEFAULT;
use self::operation::Operation;
use crate::feed::history::{History, Record};
use crate::monitor::calls::Calls;
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::store::StoreError;

pub(crate) struct Machine {
    /// The default state comes first. Other code names a state by its index.
    pub(crate) states: Vec<NamedState>,
    pub(crate) ids: Ids,
    pub(crate) calls: Arc<Calls>,
}

pub(crate) struct NamedState {
    pub(crate) name: String,
    pub(crate) store: Arc<dyn AnyStore>,
    pub(crate) history: Option<History>,
    /// Whether the cluster may have data of this state. Until then it is in no snapshot, so other nodes may lack it.
    is_used: AtomicBool,
    /// The number of operations since the metrics last took it.
    pub(crate) applied: AtomicU64,
}

impl NamedState {
    pub(crate) fn new(name: &str, store: Arc<dyn AnyStore>) -> Self {
        Self {
            name: name.to_owned(),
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

/// Returns what tells the operations of two writes with the same id apart.
pub(crate) fn fingerprint(entry: &[u8]) -> u64 {
    xxh3_64(entry)
}

#[derive(Debug, thiserror::Error)]
#[error(
    "this node lacks the state `{}`, which the cluster has: start it with that state; no data was deleted",
    .0.escape_debug()
)]
pub(crate) struct MissingState(String);

impl Machine {
    pub(crate) fn new(states: Vec<NamedState>, limits: IdLimits, calls: Arc<Calls>) -> Self {
        let ids = Ids::new(limits);
        Self { states, ids, calls }
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = &dyn AnyStore> {
        self.states.iter().map(|it| &*it.store)
    }

    /// Returns the states that may have data, each with its index.
    pub(crate) fn used(&self) -> impl Iterator<Item = (usize, &NamedState)> {
        self.states.iter().enumerate().filter(|it| it.1.is_used())
    }

    pub(crate) fn index_of(&self, name: &str) -> Result<usize, MissingState> {
        let index = self.states.iter().position(|it| it.name == name);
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
        states.filter_map(|(index, it)| Some((index, it.history.as_ref()?)))
    }

    /// Checks that the application can decode the operation of an entry.
    pub(crate) fn check_operation(&self, bytes: &[u8]) -> Result<(), StoreError> {
        let operation = Operation::decode(bytes);
        let store = &self.states[self.mark_used(operation.state)?].store;
        Ok(store.check_operation(operation.record)?)
    }

    /// Finds the state of `entry`.
    pub(crate) fn prepare(&self, position: Position, entry: Entry) -> Result<Due, MissingState> {
        let operation = entry.op().map(Operation::decode);
        let state = operation.as_ref().map(|it| self.mark_used(it.state));
        let state = state.transpose()?;
        let (id, length) = operation.map_or((None, 0), |it| (it.id, it.record.len()));
        let bytes = entry.2.unwrap_or_default();
        Ok(Due {
            position,
            time: entry.1,
            state,
            id,
            record_at: bytes.len() - length,
            bytes,
            was_kept: false,
            needs_encoded: id.is_some()
                || state.is_some_and(|it| self.states[it].history.is_some()),
            encoded: None,
            writer: None,
            answer: None,
        })
    }

    /// Applies one entry to a store that does not block.
    pub(crate) fn apply(&self, partition: PartitionId, due: &mut Due) {
        if let Some(state) = due.state {
            self.states[state].store.apply(partition, due);
        }
    }

    /// Gives each store its entries of `batch`.
    pub(crate) fn apply_batch(
        &self,
        partition: PartitionId,
        batch: &mut [Due],
    ) -> Result<(), StoreError> {
        for (index, state) in self.used() {
            let own = batch.iter_mut();
            let own = own.filter(|it| it.state == Some(index) && !it.was_kept);
            state.store.apply_batch(partition, own.collect())?;
        }
        Ok(())
    }

    /// Remembers the request id of `due`, if it has one.
    pub(crate) fn remember(&self, partition: PartitionId, due: &Due, is_pending: bool) {
        let Some(id) = due.id else { return };
        let write = Remembered {
            id,
            op: fingerprint(&due.bytes),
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
        for (index, history) in self.histories() {
            match &due.encoded {
                _ if due.state != Some(index) => history.advance(partition, due.position),
                Some(answer) => {
                    let op = due.bytes.slice(due.record_at..);
                    let record = Record::new(due.position, due.time, op, answer.clone());
                    history.push(partition, record);
                }
                None => history.reset(partition, due.position),
            }
        }
        if let Some(state) = due.state {
            self.states[state].applied.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns whether a restart cannot compute the answer of `due` again, because its store may have kept it.
    pub(crate) fn must_log_answer(&self, due: &Due) -> bool {
        let may_keep = |state: usize| self.states[state].store.may_keep();
        due.encoded.is_some() && due.state.is_some_and(may_keep)
    }

    /// Forgets the request ids and the histories of `partition`, which continues after a snapshot at `position`.
    pub(crate) fn forget(&self, partition: PartitionId, position: Position) {
        self.ids.clear(partition);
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
        self.stores().try_for_each(|it| it.clear(partition))
    }

    pub(crate) fn is_partition_empty(&self, partition: PartitionId) -> Result<bool, StoreError> {
        for (_, state) in self.used() {
            if !state.store.is_partition_empty(partition)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(crate) fn damaged(&self) -> BTreeSet<PartitionId> {
        self.stores().flat_map(AnyStore::damaged).collect()
    }
}
