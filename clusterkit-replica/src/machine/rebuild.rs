//! Rebuilds an in-memory state from the WAL, without the operation that has failed halfway.
//! `store::savepoint` is the cheaper way to undo an operation, and `partitions::rebuild` decides
//! when a rebuild runs.

use clusterkit::id::PartitionId;
use clusterkit_core::health::RETIRED;

use super::Machine;
use super::logged::{Logged, ReadWal};
use super::operation::Operation;
use super::pages::page_of_state;
use super::versions::decode_upgrade;
use crate::position::{Position, Write};
use crate::protocol::log::Entry;
use crate::store::StoreError;
use crate::store::internals::{Rollback, Step};

impl Machine {
    fn rollbacks(&self) -> impl Iterator<Item = (usize, &dyn Rollback)> {
        let stores = self.stores().enumerate();
        stores.filter_map(|(state, store)| Some((state, store.internals().rollback()?)))
    }

    pub(crate) fn rely_on_wal(&self) {
        self.rollbacks().for_each(|(_, store)| store.rely_on_wal());
    }

    /// Returns whether a state of `partition` has the changes of a failed operation.
    pub(crate) fn is_torn(&self, partition: PartitionId) -> bool {
        self.rollbacks().any(|(_, store)| store.is_torn(partition))
    }

    /// Gives a torn state of `partition` the data that it had before the entry `failed`. Blocks.
    pub(crate) fn rebuild(
        &self,
        partition: PartitionId,
        failed: Position,
        wal: Option<&dyn ReadWal>,
    ) -> Result<(), StoreError> {
        for (state, store) in self
            .rollbacks()
            .filter(|(_, store)| store.is_torn(partition))
        {
            let rebuild = || {
                let logged = wal
                    .ok_or("the node has no WAL")?
                    .read_partition(partition)?;
                let page = page_of_state(&logged.pages, &self.states[state].name);
                store.rebuild(
                    partition,
                    page,
                    self.steps(partition, state, &logged, failed)?,
                )
            };
            rebuild().map_err(|error: StoreError| {
                format!(
                    "cannot undo the failed operation {failed} of partition {partition}: {error}"
                )
            })?;
        }
        Ok(())
    }

    /// Returns the entries of `state` between the pages of `logged` and the entry `failed`.
    fn steps(
        &self,
        partition: PartitionId,
        state: usize,
        logged: &Logged,
        failed: Position,
    ) -> Result<Vec<Write<Step>>, StoreError> {
        let state = &self.states[state];
        let mut steps = Vec::new();
        for seq in logged.pages_at.seq + 1..failed.seq {
            let entry = logged.entries.get(&seq);
            let Entry(epoch, time, bytes) =
                entry.ok_or_else(|| format!("the WAL lacks entry {seq}"))?;
            let Some(bytes) = bytes else { continue };
            let operation = Operation::decode(bytes);
            if operation.state != state.name || self.skipped.contains(&(partition, *epoch, seq)) {
                continue;
            }
            let version = state.versions.before(partition, seq);
            let step = match decode_upgrade(operation.record) {
                None => Step::Apply(bytes.slice_ref(operation.record)),
                Some(to) if version < to && to != RETIRED => Step::Upgrade(to),
                Some(_) => continue,
            };
            steps.push(Write {
                version,
                is_atomic: operation.is_atomic,
                ..Write::new(Position { epoch: *epoch, seq }, *time, step)
            });
        }
        Ok(steps)
    }
}
