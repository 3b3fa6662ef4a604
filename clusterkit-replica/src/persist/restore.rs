//! Restores the stores from the WAL at startup, or checks that durable ones match the WAL.
//!
//! This is the second pass over the WAL, after `index`. It has one record in memory at a time, and
//! applies committed entries as it meets them. Of each log, only the tail stays in memory. The
//! stores of a partition may be at different positions: each store gets the entries that it lacks,
//! up to the position of the most advanced store.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use clusterkit::error::describe as describe_error;
use clusterkit::id::PartitionId;
use clusterkit_core::health::RETIRED;

use crate::machine::adapter::AnyStore;
use crate::machine::retired::HAS_DATA;
use crate::machine::{DEFAULT, Machine, NamedState};
use crate::persist::index::Indexed;
use crate::persist::record::{self, Change};
use crate::persist::spool::Spool;
use crate::persist::wal::FILE;
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::protocol::log::{Entry, Log, LogLimits};
use crate::store::StoreError;

/// What an operator can do about a store that does not match the WAL.
const ADVICE: &str = "start the node with the store and the data directory that belong together";

/// A replica during the second pass.
struct Replay {
    partition: PartitionId,
    index: Indexed,
    log: Log,
    /// The last entry that all stores have.
    applied: Position,
    /// Where the store of each state starts.
    sources: Vec<Source>,
}

/// Where a store gets its data from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The store has itself kept the entries up to this sequence number.
    Itself(u64),
    Spool,
    Pages,
}

/// Restores the replicas of the WAL into `machine`, and returns them. Changes nothing if a store
/// does not match them, or lacks one of their states.
pub(crate) fn restore(
    machine: &Machine,
    disk: &Disk,
    indexed: BTreeMap<PartitionId, Indexed>,
) -> Result<BTreeMap<PartitionId, ReplicaState>, StoreError> {
    let mut spools = if machine.stores().any(AnyStore::keeps_snapshots) {
        disk.spools().recover()?
    } else {
        Vec::new()
    };
    let mut replicas = BTreeMap::new();
    for (partition, index) in indexed {
        let is_spooled = spools
            .iter()
            .any(|spool| spool.has(partition, index.position));
        replicas.insert(
            partition,
            Replay::new(machine, partition, index, is_spooled)?,
        );
    }
    for (&partition, replica) in &replicas {
        let position = replica.index.position;
        let spool = spools
            .iter_mut()
            .find(|spool| spool.has(partition, position));
        let reset = replica.reset(machine, spool);
        reset.map_err(|error| unreadable(partition, &describe_error(&*error)))?;
    }
    spools.into_iter().for_each(Spool::delete);

    let mut reader = disk.wal().reader()?.0;
    let mut number = 0;
    let limits = LogLimits::new(machine.memory, replicas.len(), 0);
    while let Some(bytes) = reader.read()? {
        let changes = record::decode(&bytes)?;
        drop(bytes);
        for change in changes {
            number += 1;
            let (Change::Log(partition, ..)
            | Change::Data(partition, ..)
            | Change::Again(partition, ..)
            | Change::Mixed(partition, ..)) = change
            else {
                continue;
            };
            let replica = replicas.get_mut(&partition);
            let Some(replica) = replica.filter(|replica| replica.index.since <= number) else {
                continue;
            };
            match change {
                Change::Log(_, after, entries) => {
                    replica.append(machine, disk, number, after, entries)?;
                    replica
                        .log
                        .trim(replica.committed().min(replica.applied.seq), limits);
                }
                Change::Data(.., pages) | Change::Again(.., pages) | Change::Mixed(.., pages) => {
                    let filled = replica.fill(machine, Source::Pages, pages.into_iter().map(Ok));
                    filled.map_err(|error| unreadable(partition, &describe_error(&*error)))?;
                }
                _ => {}
            }
        }
    }
    let finish = |(partition, replica): (_, Replay)| Ok((partition, replica.finish()?));
    replicas.into_iter().map(finish).collect()
}

/// Applies the entries of a restored replica that are not known to be committed. The replica must
/// never be in sync again afterwards.
pub(crate) fn apply_tail(
    machine: &Machine,
    disk: &Disk,
    partition: PartitionId,
    replica: &mut ReplicaState,
) -> Result<(), StoreError> {
    let applied = replica.applied();
    let tail = replica
        .entries_after(applied, usize::MAX)
        .unwrap_or_default();
    let mut batch = Vec::new();
    for (seq, entry) in (applied.seq + 1..).zip(tail) {
        let epoch = entry.epoch();
        let mut due = machine.prepare(Position { epoch, seq }, entry)?;
        machine.read(partition, &mut due, false)?;
        batch.push(due);
    }
    if machine.apply_batch(partition, &mut batch, Some(disk))? < batch.len() {
        return Err(rejected(machine, partition));
    }
    for due in &batch {
        machine.record(partition, due);
    }
    replica.set_applied(replica.last());
    Ok(())
}

impl Replay {
    /// Checks that the stores match `index`. If `is_spooled`, a spool file has the snapshot.
    fn new(
        machine: &Machine,
        partition: PartitionId,
        index: Indexed,
        is_spooled: bool,
    ) -> Result<Self, StoreError> {
        if let Some((_, error)) = &index.unreadable {
            return Err(unreadable(partition, error));
        }
        for (name, _) in &index.layout.kept {
            machine.mark_used(name)?;
        }
        let states = machine.states.iter();
        let sources = states.map(|state| find_source(state, partition, &index, is_spooled));
        let sources = sources.collect::<Result<_, _>>()?;
        let mut log = Log::after(index.position);
        log.advance_time(index.time);
        Ok(Self {
            partition,
            log,
            applied: index.position,
            sources,
            index,
        })
    }

    /// Empties the stores that need a snapshot, and restores it if it is in a `spool`.
    fn reset(&self, machine: &Machine, spool: Option<&mut Spool>) -> Result<(), StoreError> {
        machine.forget(self.partition, self.index.layout.pages_at);
        if machine.encodes_answers() {
            machine
                .halts
                .expect_results(self.partition, self.index.results.clone());
        }
        for (store, source) in machine.stores().zip(&self.sources) {
            if !matches!(source, Source::Itself(_)) {
                store.clear(self.partition)?;
            }
        }
        let Some(spool) = spool.filter(|_| self.sources.contains(&Source::Spool)) else {
            return Ok(());
        };
        let pages = std::iter::from_fn(|| spool.next_page().transpose());
        self.fill(machine, Source::Spool, pages)
    }

    /// Restores `pages`, but skips the pages of the stores whose source is not `source`.
    fn fill(
        &self,
        machine: &Machine,
        source: Source,
        pages: impl Iterator<Item = io::Result<Bytes>>,
    ) -> Result<(), StoreError> {
        let mut filled = BTreeSet::new();
        for page in pages {
            let page = page?;
            let state = machine.state_of(&page)?;
            if state.is_none_or(|state| self.sources[state] == source) {
                machine.restore(self.partition, &page)?;
                filled.extend(state);
            }
        }
        let stores = filled.into_iter().map(|state| &machine.states[state].store);
        stores
            .filter(|store| store.keeps_snapshots())
            .try_for_each(|store| store.keep_snapshot(self.partition, self.index.layout.pages_at))
    }

    /// Returns the last entry that the store of `state` has before the log is replayed.
    fn start_of(&self, state: usize) -> u64 {
        match self.sources[state] {
            Source::Itself(seq) => seq,
            Source::Spool | Source::Pages => self.index.layout.pages_at.seq,
        }
    }

    /// Returns the last entry that is known to be committed.
    fn committed(&self) -> u64 {
        let committed = self.index.checkpoint.map(|checkpoint| checkpoint.committed);
        let committed = committed.filter(|position| self.index.has_entry(*position));
        committed.map_or(0, |position| position.seq)
    }

    /// Appends those `entries` of the change `number` that no later change replaces, and applies
    /// the committed ones.
    fn append(
        &mut self,
        machine: &Machine,
        disk: &Disk,
        number: u64,
        after: u64,
        entries: Vec<Entry>,
    ) -> Result<(), StoreError> {
        // The first pass has ignored entries after a gap, or a later change replaces them.
        if after > self.log.last().seq {
            return Ok(());
        }
        let last_valid = self.index.position.seq + self.index.surviving(number);
        let partition = self.partition;
        let pages_at = self.index.layout.pages_at.seq;
        // An entry that any store has applied is committed, or a quorum has it.
        let starts = (0..self.sources.len()).map(|state| self.start_of(state));
        let newest = starts.fold(pages_at, u64::max);
        let target = self.committed().max(newest);
        let mut batch = Vec::new();
        let before = self.applied;
        for entry in entries.into_iter().skip(self.index.covered(after)) {
            let epoch = entry.epoch();
            let seq = self.log.last().seq + 1;
            if seq > last_valid {
                break;
            }
            // The stores must reach the same position before the replica can halt.
            let may_halt = seq > newest;
            let has_halted = machine.halts.lasting(partition).is_some();
            if seq <= target && seq == self.applied.seq + 1 && !(has_halted && may_halt) {
                let mut due = machine.prepare(Position { epoch, seq }, entry.clone())?;
                due.was_kept = due.state.is_some_and(|state| seq <= self.start_of(state));
                due.is_inherited = true;
                // The state has ignored a field of its snapshot, so that snapshot's page is used in
                // place of its data. Applying this entry would make the page outdated.
                if let Some(state) = due.state.filter(|_| has_halted && !due.was_kept)
                    && machine.halts.unread(partition, state).is_some()
                {
                    return Err(rejected(machine, partition));
                }
                match machine.read(partition, &mut due, true) {
                    Ok(()) => {
                        self.applied = due.position;
                        batch.push(due);
                    }
                    Err(_) if may_halt => {}
                    Err(error) => return Err(unreadable(partition, &error)),
                }
            }
            self.log.push(entry);
        }
        // The node starts without a damaged replica, and fetches it again.
        let is_damaged = || machine.damaged().contains(&partition);
        if batch.is_empty() || is_damaged() {
            return Ok(());
        }
        match machine.apply_batch(partition, &mut batch, Some(disk)) {
            Ok(applied) => batch.truncate(applied),
            Err(error) => return is_damaged().ok_or(error),
        }
        let applied = batch.last().map_or(before, |due| due.position);
        if applied < self.applied && applied.seq < newest {
            return Err(rejected(machine, partition));
        }
        self.applied = applied;
        for due in batch.iter_mut().filter(|due| due.position.seq > pages_at) {
            match self.index.answers.remove(&due.position) {
                Some(answer) if due.was_kept => due.encoded = Some(answer),
                None if due.id.is_some() && machine.must_log_answer(due) => {
                    disk.submit_answer(partition, due);
                }
                _ => {}
            }
            machine.record(partition, due);
        }
        Ok(())
    }

    fn finish(self) -> Result<ReplicaState, StoreError> {
        let partition = self.partition;
        let found = self.log.last();
        let expected = self.index.last();
        if found != expected {
            return Err(format!(
                "{FILE} has changed while it was read: partition {partition} ends at {found}, not \
                 at {expected}"
            )
            .into());
        }
        let base = self.log.base();
        let mut replica = ReplicaState::from_wal(base, self.log.slice(base.seq, usize::MAX));
        replica.advance_time(self.log.time());
        replica.set_applied(self.applied);
        let compacted_write = self.index.last_write.filter(|write| *write <= base);
        replica.restore_trimmed_write(self.log.trimmed_write.or(compacted_write));
        replica.set_quorum(self.index.quorum);
        replica.restore_checkpoint(self.index.checkpoint);
        Ok(replica)
    }
}

/// Checks that the store of `state` matches `index`, and returns where it gets its data from.
fn find_source(
    state: &NamedState,
    partition: PartitionId,
    index: &Indexed,
    is_spooled: bool,
) -> Result<Source, StoreError> {
    let expected = index.layout.kept.iter().find(|entry| entry.0 == state.name);
    let kept = state.store.kept(partition)?;
    let expected = expected.map(|entry| entry.1);
    // A store may report a snapshot's position before the last page has arrived, because the pages
    // may contain the position. So that position alone does not prove that the store is complete.
    let is_usable = |kept: &Position| match expected {
        Some(expected) => (!is_spooled && *kept == expected) || index.has_entry(*kept),
        None => *kept != index.layout.pages_at && index.has_entry(*kept),
    };
    let is_newer = kept > Some(index.last()) && !index.was_emptied;
    match (kept.filter(is_usable), expected) {
        (Some(kept), _) => Ok(Source::Itself(kept.seq)),
        (None, Some(_)) if is_spooled => Ok(Source::Spool),
        (None, None) if !is_newer => Ok(Source::Pages),
        (None, _) if state.versions.own == RETIRED && !state.store.may_keep() => {
            Err(HAS_DATA.into())
        }
        (None, Some(_)) if kept.is_none() && state.store.internals().mark_lost(partition) => {
            Ok(Source::Itself(index.layout.pages_at.seq))
        }
        (None, _) => {
            let has = kept.map_or_else(
                || String::from("nothing"),
                |position| format!("operation {position}"),
            );
            let store = describe(state);
            let after = index.position;
            let count = index.count;
            Err(format!(
                "{store} has kept {has} of partition {partition}, but {FILE} has only the {count} \
                 entries after operation {after}: {ADVICE}; if other nodes have all partitions, \
                 you can also move the stores of all states and {FILE} aside"
            )
            .into())
        }
    }
}

fn describe(state: &NamedState) -> String {
    match &*state.name {
        DEFAULT => String::from("the store"),
        name => format!("the store of the state `{name}`"),
    }
}

/// Returns the error for data that a store has rejected at a point at which its replica cannot
/// halt.
fn rejected(machine: &Machine, partition: PartitionId) -> StoreError {
    let halt = machine.halts.get(partition);
    let reason = halt.map(|halt| format!("at {}: {}", halt.position, halt.reason));
    unreadable(partition, &reason.unwrap_or_default())
}

fn unreadable(partition: PartitionId, error: &dyn std::fmt::Display) -> StoreError {
    format!("the application cannot read its data of partition {partition}: {error}").into()
}

/// Checks that no store has durable data of `partitions`, of which the WAL knows nothing.
pub(crate) fn expect_empty(
    machine: &Machine,
    partitions: impl Iterator<Item = PartitionId>,
) -> Result<(), StoreError> {
    let mut replicas =
        partitions.flat_map(|partition| machine.states.iter().map(move |state| (state, partition)));
    match replicas.find_map(|(state, partition)| {
        Some((state, partition, state.store.kept(partition).transpose()?))
    }) {
        Some((.., Err(error))) => Err(error),
        Some((state, partition, Ok(kept))) => Err(format!(
            "{} has kept operation {kept} of partition {partition}, but {FILE} is missing, \
             damaged or from another cluster: {ADVICE}; if other nodes have all partitions, you \
             can also move the stores of all states aside",
            describe(state)
        )
        .into()),
        None => Ok(()),
    }
}
