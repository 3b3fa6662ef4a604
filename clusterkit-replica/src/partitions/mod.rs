//! [`Partitions`]: the replicas on this node, each under its lock, and the rules that keep log, WAL
//! and store in step.
//!
//! Every state change goes through [`Partitions::update`]: it gives the replica its current
//! assignment, and afterwards applies committed entries and schedules the IO. `apply` has the rules
//! for calling the store, and `reads` lets other code see the store at a known position. `install`
//! replaces a replica by a snapshot.
//!
//! This folder calls the stores, submits changes to the WAL and fills the outboxes. It sends
//! nothing to a peer, and admits no write.

mod alarms;
mod apply;
mod checkpoints;
pub(crate) mod fetched;
mod flush;
pub(crate) mod install;
pub(crate) mod local;
mod pool;
mod reads;
mod rebuild;
pub(crate) mod time;
mod timers;
mod update;
mod upgrades;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, TryLockError};
use std::time::Duration;

use clusterkit::id::PartitionId;
use tokio::sync::{Mutex as AsyncMutex, Notify, RwLock, watch};

use self::alarms::Alarms;
use self::local::LocalPartition;
use crate::host::Host;
use crate::host::view::ClusterView;
use crate::machine::Machine;
use crate::net::Peers;
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::rt::queue::PartitionQueue;
use crate::rt::ready::Ready;
use crate::store::StoreError;

pub(crate) struct Partitions {
    machine: Arc<Machine>,
    disk: Option<Arc<Disk>>,
    host: Arc<Host>,
    peers: Arc<Peers>,
    /// One slot for each partition, once the node has started.
    slots: OnceLock<Box<[Slot]>>,
    /// The number of replicas on this node.
    replica_count: AtomicUsize,
    /// The partitions with entries for a blocking store.
    unapplied: Arc<Ready>,
    /// Notifies that a write buffer may be due for a flush.
    unflushed: Notify,
    /// Held while a store with a write buffer applies a batch, and until the answers are submitted.
    applying: Mutex<()>,
    /// Held from the freeze of a write buffer to its flush.
    flushing: AsyncMutex<()>,
    /// The sum of [`LocalPartition::backlog`].
    backlog: watch::Sender<usize>,
    /// Held while a page in memory is restored, because each page takes twice its size during that
    /// time.
    filling: AsyncMutex<()>,
    /// Held while a replica is set aside.
    setting_aside: AsyncMutex<()>,
    /// The partitions whose primary is this node, and that might not be idle.
    active: PartitionQueue,
    /// The partitions that must be reconciled before this node acts as their primary.
    unreconciled: PartitionQueue,
    /// The partitions whose commit index is ahead of their last checkpoint.
    uncheckpointed: PartitionQueue,
    /// The partitions that wait for `rebuild`.
    torn: PartitionQueue,
    /// The followers that wait for a verdict. `doubted` has the followers whose mismatches have
    /// been harmless so far.
    pub(crate) suspected: PartitionQueue,
    pub(crate) doubted: PartitionQueue,
    alarms: Alarms,
}

impl Partitions {
    pub(crate) fn new(
        machine: &Arc<Machine>,
        disk: Option<&Arc<Disk>>,
        host: &Arc<Host>,
        peers: &Arc<Peers>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            disk: disk.cloned(),
            host: Arc::clone(host),
            peers: Arc::clone(peers),
            slots: OnceLock::new(),
            replica_count: AtomicUsize::new(0),
            unapplied: Arc::default(),
            unflushed: Notify::new(),
            applying: Mutex::new(()),
            flushing: AsyncMutex::new(()),
            backlog: watch::Sender::new(0),
            filling: AsyncMutex::new(()),
            setting_aside: AsyncMutex::new(()),
            active: PartitionQueue::default(),
            unreconciled: PartitionQueue::default(),
            uncheckpointed: PartitionQueue::default(),
            torn: PartitionQueue::default(),
            suspected: PartitionQueue::default(),
            doubted: PartitionQueue::default(),
            alarms: Alarms::default(),
        })
    }

    /// Takes the `replicas` from the WAL, once the node has started. Empties all other partitions
    /// of the store.
    pub(crate) async fn load(
        &self,
        mut replicas: BTreeMap<PartitionId, ReplicaState>,
    ) -> Result<(), StoreError> {
        let mut others: Vec<PartitionId> = self.host.node().topology().partitions().collect();
        others.retain(|partition| !replicas.contains_key(partition));
        let clear = |machine: &Machine| {
            let mut others = others.into_iter();
            others.try_for_each(|partition| machine.clear(partition, Position::START))
        };
        self.machine.call_store(clear).await?;
        let mut recover = |number| match self.disk {
            Some(_) => replicas
                .remove(&PartitionId(number))
                .unwrap_or_else(|| ReplicaState::from_wal(Position::START, Vec::new())),
            None => ReplicaState::default(),
        };
        let damaged = self.machine.damaged();
        let slot = |number| {
            let mut local =
                LocalPartition::new(PartitionId(number), recover(number), &self.machine);
            // The replay of the WAL has stopped at the damage.
            local.set_restoring(damaged.contains(&PartitionId(number)));
            Slot {
                local: Mutex::new(local),
                changed: Notify::new(),
                locks: OnceLock::new(),
            }
        };
        let slots = (0..self.host.node().topology().partition_count())
            .map(slot)
            .collect();
        let _ = self.slots.set(slots);
        Ok(())
    }

    fn slot(&self, partition: PartitionId) -> Option<&Slot> {
        self.slots.get()?.get(partition.index())
    }

    pub(crate) fn locks(&self, partition: PartitionId) -> Result<&Locks, StoreError> {
        let slot = self.slot(partition).ok_or("there is no such partition")?;
        Ok(slot.locks.get_or_init(Box::default))
    }

    pub(crate) fn count(&self) -> usize {
        self.slots.get().map_or(0, |slots| slots.len())
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.count()).map(PartitionId::from_index)
    }

    pub(crate) fn update_all(&self) {
        for partition in self.ids() {
            self.update(partition, |_| ());
        }
    }

    /// Updates each replica whose record or rules differ between `view` and `next`.
    pub(crate) fn update_changed(&self, view: &ClusterView<'_>, next: &ClusterView<'_>) {
        for (partition, differs) in next.touched_since(view) {
            if differs {
                self.update(partition, |_| ());
            }
        }
        if next.slow_node().is_some() {
            for (before, after) in view.partitions().zip(next.partitions()) {
                if before.bypassed() != after.bypassed() {
                    self.update(after.id(), |_| ());
                }
            }
        }
        let rule = |view: &ClusterView<'_>| {
            (
                view.min_in_sync(),
                view.enforces_min_in_sync(),
                view.acks_quorum(),
                view.planned_replicas(),
                view.slow_node(),
            )
        };
        let versions = next.state_versions();
        let may_upgrade = versions != view.state_versions()
            || (!versions.is_empty() && view.awaits_restore() && !next.awaits_restore());
        if rule(next) != rule(view) || may_upgrade {
            self.update_all();
        }
    }

    /// Calls `work` with the replica of `partition`, without the steps of [`Self::update`].
    pub(crate) fn peek<T>(
        &self,
        partition: PartitionId,
        work: impl FnOnce(&mut LocalPartition) -> T,
    ) -> Option<T> {
        let local = &self.slot(partition)?.local;
        Some(work(
            &mut local.lock().unwrap_or_else(PoisonError::into_inner),
        ))
    }

    /// As [`Self::peek`], but does nothing while another thread uses the replica.
    pub(crate) fn try_peek(&self, partition: PartitionId, work: impl FnOnce(&mut LocalPartition)) {
        match self.slot(partition).map(|slot| slot.local.try_lock()) {
            Some(Ok(mut local)) => work(&mut local),
            Some(Err(TryLockError::Poisoned(local))) => work(&mut local.into_inner()),
            Some(Err(TryLockError::WouldBlock)) | None => {}
        }
    }

    /// Waits until `condition` returns a value for the replica of `partition`, for at most
    /// `timeout`.
    pub(crate) async fn wait_for<T>(
        &self,
        partition: PartitionId,
        timeout: Duration,
        mut condition: impl FnMut(&mut LocalPartition) -> Option<T>,
    ) -> Option<T> {
        let slot = self.slot(partition)?;
        let waiting = async {
            loop {
                let changed = slot.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                // Not `update`, which would wake all waiters again.
                let found = self.peek(partition, |local| {
                    let found = condition(local);
                    local.is_awaited |= found.is_none();
                    found
                })?;
                if found.is_some() {
                    return found;
                }
                changed.await;
            }
        };
        tokio::time::timeout(timeout, waiting).await.ok()?
    }

    /// Waits until everything that was submitted to the WAL is durable.
    pub(crate) async fn flushed(&self) -> Result<(), StoreError> {
        match &self.disk {
            Some(disk) => disk.flushed().await.map_err(|error| (*error).into()),
            None => Ok(()),
        }
    }

    pub(crate) fn request_compaction(&self) {
        if let Some(disk) = &self.disk {
            disk.space().request_compaction();
        }
    }

    /// Waits until a primary on this node might not be idle. Only one task may wait.
    pub(crate) async fn any_active(&self) {
        self.active.filled().await;
    }

    /// Calls `tick` with each primary that might not be idle, and then schedules the sending of its
    /// commit index to its followers.
    pub(crate) fn tick_active(
        &self,
        notice: Notice,
        mut tick: impl FnMut(PartitionId, &mut ReplicaState),
    ) {
        for partition in self.active.take(usize::MAX) {
            self.peek(partition, |local| {
                tick(partition, &mut local.replica);
                local.is_active = !local.replica.is_idle();
                if local.is_active {
                    self.active.add([partition]);
                }
                let last = local.replica.last().seq;
                let is_quiet = std::mem::replace(&mut local.ticked_seq, last) == last;
                if is_quiet || notice == Notice::Now {
                    self.peers
                        .schedule(local.replica.followers_to_notify(), partition);
                }
            });
        }
    }

    pub(crate) const fn unreconciled(&self) -> &PartitionQueue {
        &self.unreconciled
    }
}

/// When the followers of a primary are sent its commit index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notice {
    Now,
    /// Only if there was no new entry since the last tick. Otherwise the next entry carries it.
    IfQuiet,
}

struct Slot {
    local: Mutex<LocalPartition>,
    /// Signals every access that may have changed the replica.
    changed: Notify,
    /// Allocated on first use, because most partitions never need these locks.
    locks: OnceLock<Box<Locks>>,
}

/// The locks of one replica that are held for long. Take `replacing` first.
#[derive(Default)]
pub(crate) struct Locks {
    /// Queues the writes that wait for write budget, first in, first out.
    pub(crate) queue: AsyncMutex<()>,
    /// Held while a snapshot replaces the replica, and while a compaction copies it.
    pub(crate) replacing: Arc<AsyncMutex<()>>,
    /// Held exclusively while the store is behind the applied position: see `apply`.
    pub(crate) data: Arc<RwLock<()>>,
    /// Queues the slow queries of a state in memory, so that they wait without a thread of the
    /// pool.
    pub(crate) queries: Arc<AsyncMutex<()>>,
    /// Held while the replica is lent, so that entries are applied between two borrowers.
    lending: Mutex<()>,
}
