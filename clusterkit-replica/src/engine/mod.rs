//! [`Engine`]: drives the sans-IO `protocol` for all replicas on one node.
//!
//! Every state change goes through [`Engine::update`]: it gives the replica its current assignment, and afterwards
//! applies committed entries and schedules the IO. `persist` writes the WAL, and `net` sends entries to followers.
//!
//! `requests` serves the application, `handlers` other nodes, and `hooks` the control plane. `apply` has the rules
//! for calling the store. `snapshots` sends snapshots, `install` takes them in, and `repair` asks for one. `repeats`
//! and `timers` decide about writes that must happen once, and `adoption` about those that other nodes may not know.

mod adoption;
mod alarms;
mod apply;
pub(crate) mod budget;
pub(crate) mod catch_up;
pub(crate) mod fetched;
mod handlers;
mod hooks;
mod install;
pub(crate) mod lag;
pub(crate) mod orphans;
pub(crate) mod reconcile;
mod repair;
mod repeats;
pub(crate) mod requests;
mod snapshots;
mod start;
pub(crate) mod tasks;
mod timers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, TryLockError};
use std::time::Duration;

use clusterkit::{ClusterKit, Execution, PartitionId, RaftId, View};
use clusterkit_core::time::Instant;
use clusterkit_http::api::backup::RESTORE_KEY;
use tokio::sync::{
    Mutex as AsyncMutex, Notify, OwnedSemaphorePermit, RwLock, Semaphore, mpsc, oneshot, watch,
};

use crate::ack::Ack;
use crate::backup::transfers::Backups;
use crate::engine::alarms::{Alarms, Timing};
use crate::engine::budget::WriteBudget;
use crate::engine::tasks::Tasks;
use crate::feed::watches::Watches;
pub(crate) use crate::machine::operation::Encoded;
use crate::machine::{AnyAnswer, Machine};
use crate::monitor::metrics::Metrics;
use crate::net::envelope::{Request, Response};
use crate::net::outgoing::{Outbox, QueuedFollow, SnapshotTransfer};
use crate::net::relay::Routes;
use crate::persist::record::Change;
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::protocol::{Assignment, ReplicaState};
use crate::store::StoreError;

pub(crate) const STOPPED: &str = "the replica has stopped";

/// The largest operation, in bytes: a value of 8 MiB, with room for its key and its encoding.
pub(crate) const OPERATION_MAX_BYTES: usize = (8 << 20) + (64 << 10);

/// A partition accepts a further operation, of any size, while at most this many bytes are in flight.
const IN_FLIGHT_MAX_BYTES: usize = 4 << 20;

/// How many snapshots a node fetches at the same time.
const FETCHES_MAX: usize = 8;

/// How many requests of peers a node handles at the same time.
pub(crate) const HANDLERS_MAX: u32 = 32;

/// How many calls of the store run on the pool for blocking work at the same time.
pub(crate) const STORE_CALLS_MAX: u32 = 64;

/// The timeout of a read. A write waits as long for write budget, and then again for its acknowledgement.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Engine {
    pub(crate) machine: Machine,
    /// Whether any of the stores [may block](crate::Store::is_blocking).
    pub(crate) is_blocking: bool,
    /// Why the store cannot apply operations any more.
    pub(crate) store_failure: OnceLock<String>,
    /// Notifies that `store_failure` is set.
    store_has_failed: Notify,
    pub(crate) store_calls: Arc<Semaphore>,
    /// The partitions with entries for a blocking store.
    unapplied: Outbox,
    /// The sum of [`LocalPartition::backlog`].
    backlog: watch::Sender<usize>,
    /// Held while a snapshot for another node is taken, so that each one counts before the next begins.
    opening: Arc<AsyncMutex<()>>,
    /// Held while pages in memory are restored: each takes twice its size meanwhile.
    filling: AsyncMutex<()>,
    pub(crate) execution: Execution,
    /// The WAL and its writer. `None`: the data is only in memory.
    pub(crate) disk: Option<Arc<Disk>>,
    started: OnceLock<Started>,
    starting: Notify,
    /// The write budget of the partitions whose replicas respond.
    responsive: WriteBudget,
    /// The write budget of the partitions that wait for an unresponsive peer.
    pub(crate) stalled: WriteBudget,
    /// The number of replicas on this node.
    replica_count: AtomicUsize,
    pub(crate) outboxes: Mutex<BTreeMap<RaftId, Arc<Outbox>>>,
    pub(crate) follow_queues: Mutex<BTreeMap<RaftId, mpsc::Sender<QueuedFollow>>>,
    pub(crate) transfers: Mutex<BTreeMap<(PartitionId, RaftId), SnapshotTransfer>>,
    pub(crate) backups: Backups,
    /// Limits the snapshots that this node fetches at the same time.
    pub(crate) fetch_slots: Semaphore,
    /// The requests of peers that may be handled at the same time.
    pub(crate) handlers: Arc<Semaphore>,
    /// The partitions whose primary is this node, and that may not be idle.
    pub(crate) active: Outbox,
    /// The partitions that must be reconciled before this node acts as their primary.
    pub(crate) unreconciled: Outbox,
    /// The partitions whose commit index is ahead of their last checkpoint.
    pub(crate) uncheckpointed: Outbox,
    /// The partitions whose replica on this node is damaged, and those whose primary cannot continue it: see `repair`.
    pub(crate) damaged: Outbox,
    stranded: Outbox,
    routes: Routes,
    alarms: Alarms,
    /// Held while other nodes are asked for a state.
    adopting: AsyncMutex<()>,
    pub(crate) watches: Watches,
    /// When the last warning about lagging replicas was logged.
    pub(crate) lag_warned_at: Mutex<Option<Instant>>,
    pub(crate) metrics: Metrics,
    pub(crate) tasks: Tasks,
}

/// What exists once the node has started.
struct Started {
    node: ClusterKit,
    /// One slot for each partition.
    slots: Box<[Slot]>,
}

struct Slot {
    local: Mutex<LocalPartition>,
    /// Signals every access that may have changed the replica.
    changed: Notify,
    /// Most partitions never need them.
    locks: OnceLock<Box<Locks>>,
}

/// The locks of one replica that are held for long. Take `replacing` first.
#[derive(Default)]
pub(crate) struct Locks {
    /// Queues the writes that wait for write budget, first in, first out.
    queue: AsyncMutex<()>,
    /// Held while a snapshot replaces the replica, and while a compaction copies it.
    pub(crate) replacing: Arc<AsyncMutex<()>>,
    /// Held exclusively while the store is behind the applied position: see `apply`.
    pub(crate) data: Arc<RwLock<()>>,
}

struct InFlight {
    /// `None`: the write uses [`Ack::Primary`], or its result was sent.
    writer: Option<oneshot::Sender<AnyAnswer>>,
    ack: Ack,
    permit: OwnedSemaphorePermit,
}

/// Keeps a follower from applying the entries after `seq`, for the comparison `transfer`: see `backup::compare`.
#[derive(Clone, Copy)]
pub(crate) struct Hold {
    pub(crate) transfer: u64,
    pub(crate) seq: u64,
}

/// The replica of one partition on this node, with the engine's bookkeeping for it.
pub(crate) struct LocalPartition {
    pub(crate) replica: ReplicaState,
    /// The version of the last view that the replica has seen.
    version: u64,
    min_in_sync: u32,
    /// The number of members, in sync or not.
    members: u32,
    /// The operations that this primary has accepted and not completed yet, by sequence number.
    in_flight: BTreeMap<u64, InFlight>,
    /// The cached read index for bounded-staleness reads: it covered every acknowledged write at this time.
    pub(crate) cached_read_index: Option<(Instant, Position)>,
    /// Whether the data is incomplete, because a snapshot is being restored or the store could not apply an operation.
    pub(crate) is_restoring: bool,
    pub(crate) hold: Option<Hold>,
    /// Whether a restore of the cluster from a backup is unfinished, so that writes are refused.
    pub(crate) awaits_restore: bool,
    /// Whether the partition is in [`Engine::unapplied`], or about to be applied.
    awaits_apply: bool,
    /// The size of the log while this is a follower that waits for the store. Otherwise 0.
    backlog: usize,
    /// The size of the last entries from the primary, if the disk had no space for them. Otherwise 0.
    pub(crate) refused_bytes: usize,
    /// Whether the partition is in [`Engine::active`].
    pub(crate) is_active: bool,
    /// Whether the partition is in [`Engine::uncheckpointed`].
    pub(crate) awaits_checkpoint: bool,
    /// Whether writes wait for an unresponsive peer.
    pub(crate) is_stalled: bool,
    /// Only a primary with timers has it.
    timing: Option<Box<Timing>>,
}

impl Engine {
    fn new(machine: Machine, disk: Option<Arc<Disk>>, execution: Execution) -> Self {
        let is_blocking = machine.stores().any(|it| it.is_blocking());
        Self {
            is_blocking,
            store_failure: OnceLock::new(),
            store_has_failed: Notify::new(),
            store_calls: Arc::new(Semaphore::new(STORE_CALLS_MAX as usize)),
            unapplied: Outbox::default(),
            backlog: watch::Sender::new(0),
            opening: Arc::default(),
            filling: AsyncMutex::new(()),
            machine,
            execution,
            disk,
            started: OnceLock::new(),
            starting: Notify::new(),
            responsive: WriteBudget::default(),
            stalled: WriteBudget::default(),
            replica_count: AtomicUsize::new(0),
            outboxes: Mutex::default(),
            follow_queues: Mutex::default(),
            transfers: Mutex::default(),
            backups: Backups::default(),
            fetch_slots: Semaphore::new(FETCHES_MAX),
            handlers: Arc::new(Semaphore::new(HANDLERS_MAX as usize)),
            active: Outbox::default(),
            unreconciled: Outbox::default(),
            uncheckpointed: Outbox::default(),
            damaged: Outbox::default(),
            stranded: Outbox::default(),
            routes: Routes::default(),
            alarms: Alarms::default(),
            adopting: AsyncMutex::new(()),
            watches: Watches::default(),
            lag_warned_at: Mutex::default(),
            metrics: Metrics::new(),
            tasks: Tasks::new(),
        }
    }

    /// Attaches the engine to `node`, which has just started, with the `replicas` from the WAL. Empties all other
    /// partitions of the store.
    async fn begin(
        self: &Arc<Self>,
        node: ClusterKit,
        mut replicas: BTreeMap<PartitionId, ReplicaState>,
    ) -> Result<(), StoreError> {
        let mut others: Vec<PartitionId> = node.topology().partitions().collect();
        others.retain(|it| !replicas.contains_key(it));
        let clear = |engine: &Arc<Self>| {
            let mut others = others.into_iter();
            others.try_for_each(|it| engine.machine.clear(it, Position::START))
        };
        self.call_store(clear).await?;
        let mut recover = |number| match self.disk {
            Some(_) => replicas
                .remove(&PartitionId(number))
                .unwrap_or_else(|| ReplicaState::from_wal(Position::START, Vec::new())),
            None => ReplicaState::default(),
        };
        let damaged = self.machine.damaged();
        let slot = |number| Slot {
            local: Mutex::new(LocalPartition {
                replica: recover(number),
                version: 0,
                min_in_sync: 1,
                members: 1,
                in_flight: BTreeMap::new(),
                cached_read_index: None,
                // The replay of the WAL has stopped at the damage.
                is_restoring: damaged.contains(&PartitionId(number)),
                hold: None,
                awaits_restore: false,
                awaits_apply: false,
                backlog: 0,
                refused_bytes: 0,
                is_active: false,
                awaits_checkpoint: false,
                is_stalled: false,
                timing: None,
            }),
            changed: Notify::new(),
            locks: OnceLock::new(),
        };
        let slots = (0..node.topology().partition_count()).map(slot).collect();
        self.metrics.sample(&self.machine);
        node.register_metrics(self.metrics.all());
        let _ = self.started.set(Started { node, slots });
        self.starting.notify_waiters();
        Ok(())
    }

    /// Returns the node, once it has started.
    pub(crate) async fn node(&self) -> &ClusterKit {
        loop {
            let starting = self.starting.notified();
            if let Some(started) = self.started.get() {
                return &started.node;
            }
            starting.await;
        }
    }

    /// Returns the node. For work that begins after its start.
    pub(crate) fn running(&self) -> &ClusterKit {
        let started = self.started.get();
        &started.expect("invariant: the node has started").node
    }

    fn slot(&self, partition: PartitionId) -> Option<&Slot> {
        self.started.get()?.slots.get(partition.index())
    }

    pub(crate) fn locks(&self, partition: PartitionId) -> Result<&Locks, StoreError> {
        let slot = self.slot(partition).ok_or("there is no such partition")?;
        Ok(slot.locks.get_or_init(Box::default))
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let count = self.started.get().map_or(0, |started| started.slots.len());
        (0..count).map(PartitionId::from_index)
    }

    /// Returns the primary of `partition` in the current cluster state.
    pub(crate) fn primary(&self, partition: PartitionId) -> Option<RaftId> {
        let view = self.running().log_view();
        view.state.partition(partition)?.primary
    }

    /// Returns the id of this node, if `view` has the start of this process.
    pub(crate) fn member_in(&self, view: &View) -> Option<RaftId> {
        let node = self.running();
        let me = view.state.node_by_id(node.node_id().as_str())?;
        (me.incarnation == node.incarnation()).then_some(me.raft_id)
    }

    /// Returns whether the current cluster state places `partition` only on other nodes.
    pub(crate) fn is_elsewhere(&self, partition: PartitionId) -> bool {
        let (node, view) = (self.running(), self.running().log_view());
        let me = view.state.node_by_id(node.node_id().as_str());
        let record = view.state.partition(partition).zip(me);
        record.is_some_and(|(it, me)| {
            !it.is_unplaced() && !Assignment::of(it, me.raft_id).is_assigned
        })
    }

    /// Calls `work` with the replica of `partition`, under its current assignment. Afterwards applies committed
    /// entries, and schedules WAL writes and replication. Returns `None` if there is no such partition, or before the
    /// node has started.
    pub(crate) fn update<T>(
        self: &Arc<Self>,
        partition: PartitionId,
        work: impl FnOnce(&mut LocalPartition) -> T,
    ) -> Option<T> {
        let Started { node, slots } = self.started.get()?;
        let slot = slots.get(partition.index())?;
        let view = node.log_view();
        let mut local = slot.local.lock().unwrap_or_else(PoisonError::into_inner);
        let (was_assigned, quorum) = (local.replica.is_assigned(), local.replica.quorum());
        local.observe(node, partition, &view);
        local.replica.replicas_on_node = match (was_assigned, local.replica.is_assigned()) {
            (false, true) => self.replica_count.fetch_add(1, Ordering::Relaxed) + 1,
            (true, false) => self.replica_count.fetch_sub(1, Ordering::Relaxed) - 1,
            _ => self.replica_count.load(Ordering::Relaxed),
        };
        let done = work(&mut local);
        self.apply_committed(partition, &mut local);
        if let Some(disk) = &self.disk {
            let current = local.replica.quorum();
            let change = (current != quorum).then_some(Change::Quorum(partition, current));
            disk.submit(partition, &mut local.replica, change);
        }
        if local.replica.is_primary() && !local.is_active {
            local.is_active = true;
            self.active.add([partition]);
        }
        if !local.awaits_checkpoint && local.replica.needs_checkpoint() {
            local.awaits_checkpoint = true;
            self.uncheckpointed.add([partition]);
        }
        let followers: Vec<RaftId> = local.replica.followers_to_send().collect();
        let needs_reconciliation = local.replica.needs_reconciliation();
        drop(local);
        if needs_reconciliation {
            self.unreconciled.add([partition]);
        }
        slot.changed.notify_waiters();
        for follower in followers {
            self.outbox(follower).add([partition]);
        }
        Some(done)
    }

    /// Waits until everything that was submitted to the WAL is durable.
    pub(crate) async fn flushed(&self) -> Result<(), StoreError> {
        match &self.disk {
            Some(disk) => disk.flushed().await.map_err(|error| (*error).into()),
            None => Ok(()),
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

    /// Updates each replica whose record in the cluster state has changed.
    pub(crate) async fn watch_assignments(self: Arc<Self>) {
        let node = self.running().clone();
        let mut view = node.log_view();
        for partition in self.partitions() {
            self.update(partition, |_| ());
        }
        self.report_restore(false, awaits_restore(&view));
        loop {
            let next = node.log_changed_for(view.version, Some(RESTORE_KEY)).await;
            self.cancel_jobs_for_restore();
            self.report_restore(awaits_restore(&view), awaits_restore(&next));
            let (known, current) = (view.state.partitions(), next.state.partitions());
            for (partition, is, was) in current.unshared(known) {
                if is != was {
                    self.update(partition, |_| ());
                }
            }
            let rule = |it: &View| {
                (
                    it.state.config().min_in_sync,
                    it.state.enforces_min_in_sync(),
                )
            };
            if rule(&next) != rule(&view) {
                self.partitions().for_each(|it| _ = self.update(it, |_| ()));
            }
            view = next;
        }
    }

    /// Waits until `condition` returns a value for the replica of `partition`, for at most `timeout`.
    pub(crate) async fn wait_for<T>(
        self: &Arc<Self>,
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
                let found = self.peek(partition, &mut condition).flatten();
                if found.is_some() {
                    return found;
                }
                changed.await;
            }
        };
        tokio::time::timeout(timeout, waiting).await.ok()?
    }

    /// Sends `request` to the member `to`.
    pub(crate) async fn request(
        &self,
        to: RaftId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, String> {
        self.routes.send(self.running(), to, request, timeout).await
    }

    /// Keeps the routes to the other members working.
    pub(crate) async fn maintain_routes(self: Arc<Self>) {
        self.routes.maintain(self.running()).await;
    }

    pub(crate) fn now(&self) -> Instant {
        self.running().now()
    }
}

impl LocalPartition {
    /// Returns the ISR size that a write needs when it is accepted, and again when it is acknowledged.
    fn needs(&self, ack: Ack) -> u32 {
        ack.needs(self.min_in_sync, self.members)
    }

    /// Returns whether the ISR is large enough for a write with [`Ack::All`].
    pub(crate) fn has_min_in_sync(&self) -> bool {
        self.replica.isr_size() >= self.needs(Ack::All)
    }

    /// Returns the shares of the write budget that the operations in flight hold.
    pub(crate) fn permits(&mut self) -> impl Iterator<Item = &mut OwnedSemaphorePermit> {
        self.in_flight.values_mut().map(|it| &mut it.permit)
    }

    /// Returns whether another operation may be in flight.
    fn has_room(&self) -> bool {
        self.replica.has_in_flight_at_most(IN_FLIGHT_MAX_BYTES)
            && self.timing.as_ref().is_none_or(|it| !it.holds_writes)
    }

    /// Returns the last operation in flight whose writer has stopped waiting: after a timeout, after [`Ack::Primary`],
    /// or because a job was cancelled. A read without it would tell the writer that it was not written. Below
    /// `min_in_sync`, reads do not wait for the operations that are held back.
    fn last_abandoned(&self) -> u64 {
        let will_complete =
            |it: &InFlight| it.ack == Ack::Primary || !self.replica.is_below_minimum();
        let mut waiting = self
            .in_flight
            .iter()
            .rev()
            .filter(|(_, it)| will_complete(it));
        let last_abandoned = waiting.find(|(_, it)| it.writer.iter().all(|it| it.is_closed()));
        last_abandoned.map_or(0, |(seq, _)| *seq)
    }

    /// Returns the last position that a read must have applied, if this replica is an established primary.
    pub(crate) fn read_index(&self) -> Option<Position> {
        let applied = self.replica.applied();
        let seq = applied.seq.max(self.last_abandoned());
        (self.replica.is_established() && !self.is_restoring).then_some(Position { seq, ..applied })
    }

    /// Gives the replica its assignment in `view`, unless it has seen that view or a newer one.
    fn observe(&mut self, node: &ClusterKit, partition: PartitionId, view: &View) {
        if self.version >= view.version {
            return;
        }
        self.version = view.version;
        self.awaits_restore = awaits_restore(view);
        let me = view.state.node_by_id(node.node_id().as_str());
        // This process has no assignments until the cluster state knows its incarnation.
        let me = me.filter(|me| me.incarnation == node.incarnation());
        let record = view.state.partition(partition).zip(me);
        let is_below_minimum = record.is_some_and(|(it, _)| view.state.is_below_min_in_sync(it));
        let assignment = record.map(|(record, me)| Assignment::of(record, me.raft_id));
        let mut assignment = assignment.unwrap_or_default();
        assignment.is_below_minimum = is_below_minimum && view.state.enforces_min_in_sync();
        self.members = u32::try_from(assignment.members).unwrap_or(u32::MAX);
        assignment.is_shrinking = self.members > view.state.config().replication_factor;
        self.min_in_sync = view.state.config().min_in_sync;
        self.replica.set_assignment(assignment, node.wall());
    }
}

/// Returns whether a restore is unfinished in `view`.
pub(crate) fn awaits_restore(view: &View) -> bool {
    view.state.data(RESTORE_KEY).is_some()
}
