//! [`Engine`]: all copies of one node, and what connects them with the cluster.
//!
//! `copy` has the rules. Each access to a copy first shows it the newest record of its partition, and then applies what
//! has been committed. `links` sends operations to other nodes, `catch_up` makes copies.

pub(crate) mod budget;
pub(crate) mod catch_up;
pub(crate) mod compare;
pub(crate) mod lag;
pub(crate) mod orphans;
pub(crate) mod tasks;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, TryLockError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::{ClusterKit, Epoch, Execution, NoToken, PartitionId, RaftId, View};
use clusterkit_core::time::Instant;
use clusterkit_raft::codec;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use crate::ack::Ack;
use crate::engine::budget::WriteBudget;
use crate::engine::tasks::Tasks;
use crate::error::Error;
use crate::monitor::calls::Watched;
use crate::monitor::metrics::Metrics;
use crate::net::envelope::{Request, Response};
use crate::net::outgoing::{Outbox, Sending};
use crate::net::relay::Routes;
use crate::persist::space::Admission;
use crate::persist::writer::{Change, Disk, Stored};
use crate::position::{Position, Write, Written};
use crate::protocol::log::Entry;
use crate::protocol::{Copy, Record};
use crate::store::{Store, StoreError};

/// The longest operation, in bytes: a value of 8 MiB, with room for its key and its encoding.
pub(crate) const OPERATION_MAX_BYTES: usize = (8 << 20) + (64 << 10);

/// A partition accepts a further operation, of any size, while at most this many bytes are in flight.
const UNDER_WAY_MAX_BYTES: usize = 4 << 20;

/// How many partitions a node copies at the same time.
const TURNS: usize = 8;

/// How many requests of peers a node handles at the same time.
pub(crate) const HANDLERS: u32 = 32;

/// How long a read waits at most. A write waits as long for room, and then again for its copies.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(5);

pub(crate) struct Engine<S: Store> {
    pub(crate) store: Watched<S>,
    pub(crate) execution: Execution,
    /// Where the copies are kept. `None`: only in memory.
    pub(crate) disk: Option<Arc<Disk>>,
    started: OnceLock<Started<S::Answer>>,
    starting: Notify,
    /// The write budget of the partitions whose replicas respond.
    flowing: WriteBudget,
    /// The write budget of the partitions that wait for a silent peer.
    pub(crate) stalled: WriteBudget,
    /// How many copies this node has.
    copies: AtomicUsize,
    pub(crate) outboxes: Mutex<BTreeMap<RaftId, Arc<Outbox>>>,
    pub(crate) sendings: Mutex<BTreeMap<(PartitionId, RaftId), Sending>>,
    /// The copies that this node may make at the same time.
    pub(crate) turns: Semaphore,
    /// The requests of peers that may be handled at the same time, each on a thread.
    pub(crate) handlers: Arc<Semaphore>,
    /// The partitions whose primary is this node, and that may not be at rest.
    pub(crate) watched: Outbox,
    /// The partitions whose primary this node is to be, after a comparison with the other members.
    pub(crate) unproven: Outbox,
    /// The partitions whose commit index is ahead of their last checkpoint.
    pub(crate) uncheckpointed: Outbox,
    routes: Routes,
    /// When the log said last that copies do not follow.
    pub(crate) warned: Mutex<Option<Instant>>,
    pub(crate) metrics: Metrics,
    pub(crate) tasks: Tasks,
}

/// What exists once the node has started.
struct Started<A> {
    node: ClusterKit,
    /// One slot for each partition.
    slots: Box<[Slot<A>]>,
}

struct Slot<A> {
    held: Mutex<Held<A>>,
    /// Notifies of every access that may have changed the copy.
    news: Notify,
    /// The writes that wait for room, in their order. The first one has the permit.
    queue: Semaphore,
}

/// An encoded operation.
pub(crate) struct Encoded {
    pub(crate) bytes: Bytes,
    /// See [`Store::is_delete`].
    pub(crate) is_delete: bool,
}

struct UnderWay<A> {
    /// `None`: the writer asked only for the primary, or has its answer.
    writer: Option<oneshot::Sender<A>>,
    ack: Ack,
    permit: OwnedSemaphorePermit,
}

/// The copy of one partition on this node.
pub(crate) struct Held<A> {
    pub(crate) copy: Copy,
    /// The version of the last view that the copy has seen.
    version: u64,
    /// How many copies in sync the cluster asks for.
    min_in_sync: u32,
    /// The number of copies, in sync or not.
    members: u32,
    /// The operations that this primary has taken and not finished yet.
    waiting: BTreeMap<u64, UnderWay<A>>,
    /// A position that contained every acknowledged write at this time.
    pub(crate) newest: Option<(Instant, Position)>,
    /// Whether the data is incomplete, because a snapshot is being restored.
    pub(crate) is_partial: bool,
    /// The size of the last entries from the primary, if the disk had no space for them. Otherwise 0.
    pub(crate) refused_bytes: usize,
    /// Whether the partition is in [`Engine::watched`].
    pub(crate) is_watched: bool,
    /// Whether the partition is in [`Engine::uncheckpointed`].
    pub(crate) awaits_checkpoint: bool,
    /// Whether writes wait for a silent peer.
    pub(crate) is_stalled: bool,
}

impl<S: Store> Engine<S> {
    pub(crate) fn new(store: S, disk: Option<Arc<Disk>>, execution: Execution) -> Self {
        Self {
            store: Watched {
                inner: store,
                calls: Arc::default(),
            },
            execution,
            disk,
            started: OnceLock::new(),
            starting: Notify::new(),
            flowing: WriteBudget::default(),
            stalled: WriteBudget::default(),
            copies: AtomicUsize::new(0),
            outboxes: Mutex::default(),
            sendings: Mutex::default(),
            turns: Semaphore::new(TURNS),
            handlers: Arc::new(Semaphore::new(HANDLERS as usize)),
            watched: Outbox::default(),
            unproven: Outbox::default(),
            uncheckpointed: Outbox::default(),
            routes: Routes::default(),
            warned: Mutex::default(),
            metrics: Metrics::new(),
            tasks: Tasks::new(),
        }
    }

    /// Begins to work for `node`, which has just started, with the copies that were on the disk. Empties all other
    /// partitions of the store.
    pub(crate) fn begin(
        &self,
        node: ClusterKit,
        mut copies: BTreeMap<PartitionId, Stored>,
    ) -> Result<(), StoreError> {
        let partitions = node.topology().partitions();
        for partition in partitions.filter(|it| !copies.contains_key(it)) {
            self.store.clear(partition)?;
        }
        let mut copy = |number| match self.disk {
            Some(_) => {
                let stored = copies.remove(&PartitionId(number));
                let stored = stored.unwrap_or_default();
                let mut copy = Copy::on_disk(stored.position, stored.entries);
                copy.begins_at(stored.time);
                copy.has_applied(stored.applied.unwrap_or(stored.position));
                copy.set_quorum(stored.quorum);
                copy.restore_checkpoint(stored.checkpoint);
                copy
            }
            None => Copy::default(),
        };
        let slot = |number| Slot {
            held: Mutex::new(Held {
                copy: copy(number),
                version: 0,
                min_in_sync: 1,
                members: 1,
                waiting: BTreeMap::new(),
                newest: None,
                is_partial: false,
                refused_bytes: 0,
                is_watched: false,
                awaits_checkpoint: false,
                is_stalled: false,
            }),
            news: Notify::new(),
            queue: Semaphore::new(1),
        };
        let slots = (0..node.topology().partition_count()).map(slot).collect();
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

    fn slot(&self, partition: PartitionId) -> Option<&Slot<S::Answer>> {
        self.started.get()?.slots.get(partition.index())
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<S> {
        let count = self.started.get().map_or(0, |started| started.slots.len());
        (0..count).map(PartitionId::from_index)
    }

    /// Returns the primary of `partition`, as the log of the cluster says now.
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

    /// Returns whether only other nodes have copies of `partition`, as the log of the cluster says now.
    pub(crate) fn is_elsewhere(&self, partition: PartitionId) -> bool {
        let (node, view) = (self.running(), self.running().log_view());
        let me = view.state.node_by_id(node.node_id().as_str());
        let record = view.state.partition(partition).zip(me);
        record.is_some_and(|(it, me)| !it.is_unplaced() && !Record::of(it, me.raft_id).takes_part)
    }

    /// Gives `work` the copy of `partition` with its newest record. Afterwards applies what is committed, and sends what
    /// other copies lack. Returns `None` if there is no such partition, or before the node has started.
    pub(crate) fn with<T>(
        self: &Arc<Self>,
        partition: PartitionId,
        work: impl FnOnce(&mut Held<S::Answer>) -> T,
    ) -> Option<T> {
        let Started { node, slots } = self.started.get()?;
        let slot = slots.get(partition.index())?;
        let view = node.log_view();
        let mut held = slot.held.lock().unwrap_or_else(PoisonError::into_inner);
        let (took_part, quorum) = (held.copy.takes_part(), held.copy.quorum());
        held.observe(node, partition, &view);
        held.copy.on_node = match (took_part, held.copy.takes_part()) {
            (false, true) => self.copies.fetch_add(1, Ordering::Relaxed) + 1,
            (true, false) => self.copies.fetch_sub(1, Ordering::Relaxed) - 1,
            _ => self.copies.load(Ordering::Relaxed),
        };
        let done = work(&mut held);
        self.apply_committed(partition, &mut held);
        if let Some(disk) = &self.disk {
            let present = held.copy.quorum();
            let change = (present != quorum).then_some(Change::Quorum(partition, present));
            disk.submit(partition, &mut held.copy, change);
        }
        if held.copy.is_primary() && !held.is_watched {
            held.is_watched = true;
            self.watched.add([partition]);
        }
        if !held.awaits_checkpoint && held.copy.needs_checkpoint() {
            held.awaits_checkpoint = true;
            self.uncheckpointed.add([partition]);
        }
        let others: Vec<RaftId> = held.copy.lacking().collect();
        let must_compare = held.copy.must_compare();
        drop(held);
        if must_compare {
            self.unproven.add([partition]);
        }
        slot.news.notify_waiters();
        for other in others {
            self.outbox(other).add([partition]);
        }
        Some(done)
    }

    /// Waits until everything that the copies have is durable.
    pub(crate) async fn flushed(&self) -> Result<(), StoreError> {
        match &self.disk {
            Some(disk) => disk.flushed().await.map_err(|error| (*error).into()),
            None => Ok(()),
        }
    }

    /// Gives `work` the copy of `partition` as it is.
    pub(crate) fn peek<T>(
        &self,
        partition: PartitionId,
        work: impl FnOnce(&mut Held<S::Answer>) -> T,
    ) -> Option<T> {
        let held = &self.slot(partition)?.held;
        Some(work(
            &mut held.lock().unwrap_or_else(PoisonError::into_inner),
        ))
    }

    /// As [`Self::peek`], but does nothing while another thread uses the copy.
    pub(crate) fn try_peek(&self, partition: PartitionId, work: impl FnOnce(&mut Held<S::Answer>)) {
        match self.slot(partition).map(|slot| slot.held.try_lock()) {
            Some(Ok(mut held)) => work(&mut held),
            Some(Err(TryLockError::Poisoned(held))) => work(&mut held.into_inner()),
            Some(Err(TryLockError::WouldBlock)) | None => {}
        }
    }

    const fn budget(&self, is_stalled: bool) -> &WriteBudget {
        match is_stalled {
            true => &self.stalled,
            false => &self.flowing,
        }
    }

    /// Shows each copy its record when the log of the cluster has changed it.
    pub(crate) async fn watch_records(self: Arc<Self>) {
        let node = self.running().clone();
        let mut view = node.log_view();
        for partition in self.partitions() {
            self.with(partition, |_| ());
        }
        loop {
            let next = node.log_changed(view.version).await;
            let (known, present) = (view.state.partitions(), next.state.partitions());
            for (partition, is, was) in present.unshared(known) {
                if is != was {
                    self.with(partition, |_| ());
                }
            }
            let rule = |it: &View| {
                (
                    it.state.config().min_in_sync,
                    it.state.enforces_min_in_sync(),
                )
            };
            if rule(&next) != rule(&view) {
                self.partitions().for_each(|it| _ = self.with(it, |_| ()));
            }
            view = next;
        }
    }

    fn apply_committed(&self, partition: PartitionId, held: &mut Held<S::Answer>) {
        while let Some((position, Entry(_, time, op))) = held.copy.next_to_apply() {
            let Some(op) = op else { continue };
            // A copy may have gone down since the operation was taken. With too few left, the outcome is unknown.
            let waiting = held.waiting.get_mut(&position.seq);
            let waiting = waiting.and_then(|it| Some((it.writer.take()?, it.ack)));
            let waiting = waiting.filter(|(_, ack)| held.copy.copies() >= held.needs(*ack));
            let op = match codec::decode("operation", &op) {
                Ok(op) => op,
                // All copies run this code, so all of them skip it.
                Err(error) => {
                    tracing::error!(%partition, %position, %error, "skipped an operation that cannot be read");
                    continue;
                }
            };
            let write = Write::new(position, time, op);
            match catch_unwind(AssertUnwindSafe(|| self.store.apply(partition, write))) {
                // The writer may have stopped waiting.
                Ok(answer) => drop(waiting.map(|(writer, _)| writer.send(answer))),
                Err(_) => tracing::error!(
                    %partition, %position,
                    "the program panicked when it applied an operation: what it had changed by then stays, on every copy"
                ),
            }
        }
        while let Some(first) = held.waiting.first_entry()
            && *first.key() <= held.copy.finished()
        {
            first.remove();
        }
        let has_failed = || self.disk.as_ref().is_some_and(|it| it.failure().is_some());
        if !held.waiting.is_empty() && (!held.copy.is_primary() || has_failed()) {
            held.waiting.clear();
        }
    }

    /// Waits until `condition` returns a value for the copy of `partition`, for at most `limit`.
    pub(crate) async fn wait_for<T>(
        self: &Arc<Self>,
        partition: PartitionId,
        limit: Duration,
        mut condition: impl FnMut(&mut Held<S::Answer>) -> Option<T>,
    ) -> Option<T> {
        let slot = self.slot(partition)?;
        let waiting = async {
            loop {
                let news = slot.news.notified();
                tokio::pin!(news);
                news.as_mut().enable();
                // This access is no news itself.
                let found = self.peek(partition, &mut condition).flatten();
                if found.is_some() {
                    return found;
                }
                news.await;
            }
        };
        tokio::time::timeout(limit, waiting).await.ok()?
    }

    fn admit(&self, op: &Encoded) -> Admission {
        let bytes = size_of::<Entry>() + op.bytes.len();
        let disk = self.disk.as_ref();
        disk.map_or(Admission::Accept, |it| {
            it.space().admit(bytes, op.is_delete)
        })
    }

    /// Waits while a compaction may make room for `op`.
    async fn wait_for_space(&self, op: &Encoded) {
        let Some(disk) = &self.disk else { return };
        let mut measured = disk.measured.notified();
        if self.admit(op) == Admission::Wait {
            disk.wake();
        }
        while self.admit(op) == Admission::Wait {
            measured.await;
            measured = disk.measured.notified();
        }
    }

    /// Adds an operation as the primary of `epoch`. Returns where its answer will arrive. Without `room`, takes
    /// some if the node has it at once.
    fn take(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: &Encoded,
        ack: Ack,
        room: Option<OwnedSemaphorePermit>,
    ) -> Result<(Position, oneshot::Receiver<S::Answer>), Error> {
        let (wall, view) = (self.running().wall(), self.running().log_view());
        let (waiting, answer) = oneshot::channel();
        let taken = self.with(partition, |held| {
            if !held.copy.is_primary_in(epoch) {
                let reason = NoToken::NotPrimary { partition };
                return Err(Error::NotPrimary { partition, reason });
            }
            let waits_as = match ack {
                Ack::Primary if held.copy.is_held_back() => Ack::All,
                ack => ack,
            };
            let (have, need) = (held.copy.copies(), held.needs(waits_as));
            if have < need {
                return Err(Error::TooFewCopies {
                    partition,
                    have,
                    need,
                });
            }
            let (full, others) = view.state.full_replicas(partition);
            if !op.is_delete && full > 0 && others < need.max(held.min_in_sync) {
                return Err(Error::DiskFull { partition });
            }
            match self.admit(op) {
                Admission::Accept => {}
                Admission::Wait => return Err(Error::Busy { partition }),
                Admission::Refuse => return Err(Error::DiskFull { partition }),
            }
            let permit = self.budget(held.is_stalled).try_acquire(&op.bytes, room);
            let permit = permit.filter(|_| held.has_room());
            let permit = permit.ok_or(Error::Busy { partition })?;
            let position = held.copy.push(Some(op.bytes.clone()), wall);
            match ack {
                Ack::All => {}
                Ack::Quorum => held.copy.wait_for_majority(),
                Ack::Primary => held.copy.accept_loss(),
            }
            let writer = (ack != Ack::Primary).then_some(waiting);
            held.waiting.insert(
                position.seq,
                UnderWay {
                    writer,
                    ack,
                    permit,
                },
            );
            Ok(position)
        });
        let reason = NoToken::NotPrimary { partition };
        let position = taken.unwrap_or(Err(Error::NotPrimary { partition, reason }))?;
        Ok((position, answer))
    }

    /// Adds an operation as the primary of `epoch`, after the comparison with other copies if one is due. Waits for room.
    async fn add(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
        ack: Ack,
    ) -> Result<(Position, oneshot::Receiver<S::Answer>), Error> {
        let mut taken = self.take(partition, epoch, &op, ack, None);
        // Another thread may have ended the comparison since the refusal.
        let is_due =
            |held: &mut Held<_>| held.copy.must_compare() || held.copy.is_primary_in(epoch);
        if matches!(taken, Err(Error::NotPrimary { .. }))
            && self.peek(partition, is_due) == Some(true)
        {
            Box::pin(self.established(partition, epoch)).await?;
            taken = self.take(partition, epoch, &op, ack, None);
        }
        if let (Err(Error::Busy { .. }), Some(slot)) = (&taken, self.slot(partition)) {
            let waiting = async {
                let _first = slot.queue.acquire().await;
                while matches!(taken, Err(Error::Busy { .. })) {
                    self.wait_for_space(&op).await;
                    let is_stalled = self.wait_for(partition, WAIT_MAX, |held| {
                        let may_go_on = held.has_room() || !held.copy.is_primary_in(epoch);
                        may_go_on.then_some(held.is_stalled)
                    });
                    let budget = self.budget(is_stalled.await == Some(true));
                    // Only now, so that one full partition does not take the room of the others.
                    let room = budget.acquire(&op.bytes).await;
                    taken = self.take(partition, epoch, &op, ack, room);
                }
            };
            // At the limit, the answer is still `Busy`.
            let waited = Box::pin(tokio::time::timeout(WAIT_MAX, waiting)).await;
            if let (Err(_), Some(disk)) = (waited, &self.disk)
                && self.admit(&op) != Admission::Accept
            {
                disk.space().refused();
                return Err(Error::DiskFull { partition });
            }
        }
        taken
    }

    /// Adds an operation as the primary of `epoch`, and waits until it is applied.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
        ack: Ack,
    ) -> Result<Written<S::Answer>, Error> {
        let (position, answer) = self.add(partition, epoch, op, ack).await?;
        match tokio::time::timeout(WAIT_MAX, answer).await {
            Ok(Ok(answer)) => Ok(Written::new(position, answer)),
            _ => Err(Error::Unknown {
                partition,
                position,
            }),
        }
    }

    /// Adds an operation as the primary of `epoch`, and waits until this node has it.
    pub(crate) async fn submit_here(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        op: Encoded,
    ) -> Result<Position, Error> {
        let (position, _) = self.add(partition, epoch, op, Ack::Primary).await?;
        let kept = self.wait_for(partition, WAIT_MAX, |held| {
            let is_primary = held.copy.is_primary_in(epoch);
            (!is_primary || held.copy.has(position)).then_some(is_primary)
        });
        match kept.await {
            Some(true) => Ok(position),
            _ => Err(Error::Unknown {
                partition,
                position,
            }),
        }
    }

    /// Waits until this node has everything that was acknowledged before, as the primary of `epoch`, and knows what became
    /// of the operations whose writers have stopped waiting.
    pub(crate) async fn established(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
    ) -> Result<Position, Error> {
        // The node may not have seen the record yet.
        self.with(partition, |_| ());
        let mut doubtful = None;
        let newest = self.wait_for(partition, WAIT_MAX, |held| {
            let copy = &held.copy;
            let is_ready = copy.is_primary_in(epoch) && copy.is_established() && {
                let present = held.doubtful();
                copy.applied().seq >= present.min(*doubtful.get_or_insert(present))
            };
            // Another node may have become the primary.
            (is_ready || copy.epoch() > epoch).then(|| is_ready.then(|| copy.applied()))
        });
        newest.await.flatten().ok_or(Error::TooOld { partition })
    }

    /// Waits until this node is the primary of `partition`.
    pub(crate) async fn wait_until_primary(&self, partition: PartitionId) {
        let node = self.running();
        let mut view = node.log_view();
        loop {
            let primary = view.state.partition(partition).and_then(|it| it.primary);
            let primary = primary.and_then(|primary| view.state.node(primary));
            if primary.is_some_and(|primary| primary.id == *node.node_id()) {
                return;
            }
            view = node.log_changed(view.version).await;
        }
    }

    /// Sends `request` to the member `to`.
    pub(crate) async fn ask(
        &self,
        to: RaftId,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, String> {
        self.routes.send(self.running(), to, request, limit).await
    }

    /// Keeps the routes to the other members working.
    pub(crate) async fn maintain_routes(self: Arc<Self>) {
        self.routes.maintain(self.running()).await;
    }

    /// Records the `result` of a write that began at `begun`, and returns it.
    pub(crate) fn recorded<T>(&self, begun: Instant, result: Result<T, Error>) -> Result<T, Error> {
        let took = self.now().saturating_since(begun);
        self.metrics.record_write(result.as_ref().err(), took);
        result
    }

    pub(crate) fn now(&self) -> Instant {
        self.running().now()
    }
}

impl<A> Held<A> {
    /// Returns how many copies must be in sync when a write is taken, and when it is acknowledged.
    fn needs(&self, ack: Ack) -> u32 {
        ack.needs(self.min_in_sync, self.members)
    }

    /// Returns the shares of the write budget that the operations in flight hold.
    pub(crate) fn permits(&mut self) -> impl Iterator<Item = &mut OwnedSemaphorePermit> {
        self.waiting.values_mut().map(|it| &mut it.permit)
    }

    /// Returns whether a further operation may be under way.
    fn has_room(&self) -> bool {
        self.copy.has_under_way_at_most(UNDER_WAY_MAX_BYTES)
    }

    /// Returns the last operation under way whose writer has stopped waiting: after a timeout, after [`Ack::Primary`], or
    /// because a job was dropped. A read without it would tell the writer that it was not written. Below
    /// `min_in_sync`, reads do not wait for the operations that are held back.
    fn doubtful(&self) -> u64 {
        let ends = |it: &UnderWay<A>| it.ack == Ack::Primary || !self.copy.is_below_minimum();
        let mut waiting = self.waiting.iter().rev().filter(|(_, it)| ends(it));
        let doubtful = waiting.find(|(_, it)| it.writer.iter().all(|it| it.is_closed()));
        doubtful.map_or(0, |(seq, _)| *seq)
    }

    /// Returns the last position that a read must have applied, if this copy is an established primary.
    pub(crate) fn newest_acknowledged(&self) -> Option<Position> {
        let applied = self.copy.applied();
        let seq = applied.seq.max(self.doubtful());
        self.copy
            .is_established()
            .then_some(Position { seq, ..applied })
    }

    /// Shows the copy the newest record of its partition.
    fn observe(&mut self, node: &ClusterKit, partition: PartitionId, view: &View) {
        if self.version >= view.version {
            return;
        }
        self.version = view.version;
        let me = view.state.node_by_id(node.node_id().as_str());
        // Before its start is in the log, this process takes part in nothing.
        let me = me.filter(|me| me.incarnation == node.incarnation());
        let record = view.state.partition(partition).zip(me);
        let is_below_minimum = record.is_some_and(|(it, _)| view.state.is_below_min_in_sync(it));
        let record = record.map(|(record, me)| Record::of(record, me.raft_id));
        let mut record = record.unwrap_or_default();
        record.is_below_minimum = is_below_minimum && view.state.enforces_min_in_sync();
        self.members = u32::try_from(record.members).unwrap_or(u32::MAX);
        record.shrinks = self.members > view.state.config().replication_factor;
        self.min_in_sync = view.state.config().min_in_sync;
        self.copy.take_record(record, node.wall());
    }
}
