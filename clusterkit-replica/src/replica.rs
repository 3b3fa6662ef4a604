//! [`Replica`]: a node of the cluster with replicated partitions.

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::{
    ClusterKit, Epoch, GuardError, NoToken, Options, PartitionId, StartError, StopCause, Volatile,
};
use clusterkit_raft::codec;
use tokio::sync::OwnedRwLockReadGuard;

use crate::ack::Ack;
use crate::engine::{
    Encoded, Engine, HANDLERS_MAX, OPERATION_MAX_BYTES, STORE_CALLS_MAX, WAIT_TIMEOUT,
};
use crate::error::Error;
use crate::net::envelope::{Request, Response};
use crate::persist::restore::{expect_empty, restore};
use crate::persist::writer::Disk;
use crate::position::{Position, Written};
use crate::store::{Store, StoreError};

/// The backoff before a request for the read index is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// The consistency level of a read: how stale its data may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias("consistency", "staleness"))]
#[non_exhaustive]
pub enum Fresh {
    /// Sees every write that was acknowledged before the read. Only the primary can serve it.
    #[doc(alias = "linearizable")]
    Latest,
    /// Bounded staleness: sees every write that was acknowledged this long ago. Every replica can serve it.
    Within(Duration),
    /// Read-your-writes: sees the write that returned this position. Every replica can serve it.
    After(Position),
}

/// A node of the cluster whose partitions are replicated. Clones share it; call [`Self::shutdown`] to stop it.
///
/// A write is acknowledged when every in-sync replica has fsynced it. It then survives as long as one of these disks
/// does, even if all processes crash at once. See [`Self::start_in_memory`] for data that need not survive that.
///
/// # Examples
/// ```
/// use std::collections::BTreeMap;
///
/// use clusterkit_replica::{Fresh, InMemory, Options, Replica, State, Write};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Kv(BTreeMap<String, String>); // one partition
///
/// #[derive(Serialize, Deserialize)]
/// enum Op {
///     Set(String, String),
///     Delete(String),
/// }
///
/// impl State for Kv {
///     type Op = Op;
///     type Answer = Option<String>; // the previous value
///
///     fn apply(&mut self, write: Write<Op>) -> Option<String> {
///         match write.op {
///             Op::Set(key, value) => self.0.insert(key, value),
///             Op::Delete(key) => self.0.remove(&key),
///         }
///     }
/// }
///
/// #[tokio::main(flavor = "current_thread")]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// #   let dir = tempfile::tempdir()?;
///     let options = Options::new("node-1", "127.0.0.1:0");
/// #   let options = options.data_dir(dir.path());
///     let kv = Replica::start(options, InMemory::<Kv>::default()).await?;
///     let at = kv.partition(b"user:1");
///     let written = kv.write(at, Op::Set("user:1".into(), "Ada".into())).await?;
///     let after = Fresh::After(written.position);
///     let name = kv.read(at, after, |kv| kv.0.get("user:1").cloned()).await?;
///     assert_eq!(name.as_deref(), Some("Ada"));
///     kv.shutdown().await;
///     Ok(())
/// }
/// ```
pub struct Replica<S: Store>(pub(crate) Arc<Engine<S>>);

impl<S: Store> Clone for Replica<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: Store> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(self.cluster()).finish()
    }
}

impl<S: Store> Replica<S> {
    /// Starts a node with `options`, and replicates the data in `store`. **Existing data in `store` is deleted**,
    /// unless [`Store::kept`] reports it.
    ///
    /// This function sets [`Options::store`] itself. The hooks in `options` are still called, but this crate moves the
    /// data: a hook must not call [`PartitionChange::later`](clusterkit::PartitionChange::later).
    ///
    /// The WAL is the file `replica.log` in the data directory of the node. After a restart, `store` is restored from
    /// it before this returns.
    ///
    /// # Errors
    /// [`Error::Start`] when the node does not start, when a snapshot or an operation that an earlier build of the
    /// application wrote cannot be decoded, or when `store` is newer than the WAL or lacks data that only it had.
    /// Nothing is deleted then. [`Error::Store`] when `store` cannot be emptied.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node stops.
    pub async fn start(options: Options, store: S) -> Result<Self, Error> {
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        let (directory, execution) = (settings.directory(), settings.execution());
        let path = directory.path();
        let storage_error = |source: StoreError| StartError::Storage { path, source };
        let partitions = (0..settings.partitions()).map(PartitionId);
        // Before the node starts, which may bootstrap a cluster or replace a member.
        let opened = execution.run(move || {
            let (disk, indexed) = Disk::open(&directory, execution, check_operation::<S>)?;
            let replicas = match disk.cluster() {
                Some(_) => restore(&store, &disk, indexed)?,
                None => expect_empty(&store, partitions).map(|()| BTreeMap::new())?,
            };
            Ok((store, disk, replicas))
        });
        let (store, disk, mut replicas) = match opened.await.unwrap_or_else(|it| Err(it.into())) {
            Ok(opened) => opened,
            Err(error) => return Err(storage_error(error).into()),
        };
        let disk = Arc::new(disk);
        let options = options.store(disk.label());
        let engine = Arc::new(Engine::new(store, Some(Arc::clone(&disk)), execution));
        let node = engine.start_node(options).await?;
        let partitions = (0..node.topology().partition_count()).map(PartitionId);
        if disk.cluster().as_deref() != Some(&node.cluster().id)
            && let Err(error) = engine
                .call_store(|it| expect_empty(&it.store, partitions))
                .await
        {
            node.shutdown().await;
            disk.close();
            return Err(storage_error(error).into());
        }
        match disk.claim(&node.cluster().id).await {
            Ok(true) => {}
            // The positions of another cluster mean nothing here.
            Ok(false) => replicas.clear(),
            Err(error) => return Err(storage_error(error).into()),
        }
        engine.begin(node, replicas).await.map_err(Error::Store)?;
        Self::spawn_tasks(engine)
    }

    /// Starts a node as [`Self::start`] does, but without a WAL. A write is acknowledged sooner, and survives as long
    /// as one of the processes that have it does. `store` is emptied, even if it is durable.
    ///
    /// # Errors
    /// [`Error::Start`] when the node does not start. [`Error::Store`] when `store` cannot be emptied.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node stops.
    pub async fn start_in_memory(options: Options, store: S) -> Result<Self, Error> {
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        let execution = settings.execution();
        let engine = Arc::new(Engine::new(store, None, execution));
        let node = engine.start_node(options.store(Volatile)).await?;
        engine
            .begin(node, BTreeMap::new())
            .await
            .map_err(Error::Store)?;
        Self::spawn_tasks(engine)
    }

    fn spawn_tasks(engine: Arc<Engine<S>>) -> Result<Self, Error> {
        engine.start_watchdog().map_err(StartError::Runtime)?;
        if let Some(disk) = &engine.disk {
            let writing = Arc::clone(&engine).write_changes(Arc::clone(disk));
            engine.tasks.spawn(writing);
            let compacting = Arc::clone(&engine).compact_when_due(Arc::clone(disk));
            engine.tasks.spawn(compacting);
            let reclaiming = Arc::clone(&engine).reclaim_when_full(Arc::clone(disk));
            engine.tasks.spawn(reclaiming);
        }
        if engine.is_blocking {
            engine.tasks.spawn(Arc::clone(&engine).apply_batches());
        }
        engine.tasks.spawn(Arc::clone(&engine).watch_assignments());
        engine.tasks.spawn(Arc::clone(&engine).tick_primaries());
        engine.tasks.spawn(Arc::clone(&engine).reconcile_logs());
        engine.tasks.spawn(Arc::clone(&engine).keep_checkpoints());
        engine.tasks.spawn(Arc::clone(&engine).maintain_routes());
        engine.tasks.spawn(Arc::clone(&engine).delete_orphans());
        engine.tasks.spawn(Arc::clone(&engine).watch_peers());
        engine
            .tasks
            .spawn(Arc::clone(&engine).report_lost_replicas());
        Ok(Self(engine))
    }

    /// Returns the node.
    #[must_use]
    pub fn cluster(&self) -> &ClusterKit {
        self.0.running()
    }

    /// Returns the partition of `key`.
    #[must_use]
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        self.cluster().partition(key)
    }

    /// Writes `op` to `partition`, and returns the result of `apply` once every in-sync replica has the operation.
    ///
    /// # Errors
    /// [`Error`]. Only after [`Error::Unknown`] may the operation have been written.
    ///
    /// # Cancel safety
    /// If the future is dropped, it is not known whether the operation is written.
    pub async fn write(
        &self,
        partition: PartitionId,
        op: S::Op,
    ) -> Result<Written<S::Answer>, Error> {
        let op = self.encode(&op)?;
        self.guarded(partition, async |epoch| {
            self.0.submit(partition, epoch, op, Ack::All).await
        })
        .await
    }

    /// Writes `op` to `partition` with the acknowledgement level `ack`. Returns the result of `apply`, except for
    /// [`Ack::Primary`]: there the operation is applied later, when the other replicas have it. A read that must see it
    /// waits for that.
    ///
    /// # Errors
    /// As [`Self::write`].
    ///
    /// # Cancel safety
    /// If the future is dropped, it is not known whether the operation is written.
    pub async fn write_with(
        &self,
        partition: PartitionId,
        op: S::Op,
        ack: Ack,
    ) -> Result<Written<Option<S::Answer>>, Error> {
        let op = self.encode(&op)?;
        self.guarded(partition, async |epoch| {
            if ack == Ack::Primary {
                let position = self.0.submit_to_primary(partition, epoch, op).await?;
                return Ok(Written::new(position, None));
            }
            let Written { position, answer } = self.0.submit(partition, epoch, op, ack).await?;
            Ok(Written::new(position, Some(answer)))
        })
        .await
    }

    fn encode(&self, op: &S::Op) -> Result<Encoded, Error> {
        encode::<S>(op).or_else(|error| self.0.record_write(self.0.now(), Err(error)))
    }

    /// Runs `write` with the epoch in which this node owns `partition`.
    async fn guarded<A>(
        &self,
        partition: PartitionId,
        write: impl AsyncFnOnce(Epoch) -> Result<Written<A>, Error>,
    ) -> Result<Written<A>, Error> {
        let (begun, mut result) = (self.0.now(), None);
        if let Err(error) = self.0.pass_fence().await {
            return self.0.record_write(begun, Err(error));
        }
        let guarded = self.cluster().guard(partition, async |token| {
            result = Some(write(token.epoch()).await);
        });
        let result = match (guarded.await, result) {
            // The operation may be written although this node has lost the partition.
            (Err(_), Some(Ok(Written { position, .. }))) => Err(Error::Unknown {
                partition,
                position,
            }),
            (_, Some(result)) => result,
            (Err(error), None) => Err(not_primary(partition, error)),
            (Ok(()), None) => Err(Error::TooOld { partition }),
        };
        self.0.record_write(begun, result)
    }

    /// Calls `read` with the data of `partition` on this node, once that is as recent as `fresh` requires.
    ///
    /// `read` runs in the calling task. If it waits for a disk, use [`Self::read_blocking`].
    ///
    /// # Errors
    /// [`Error::NotPrimary`] for [`Fresh::Latest`] on a node other than the primary. [`Error::TooOld`] when the local
    /// replica did not catch up within 5 s. [`Error::NoCopy`] on a node without a replica.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn read<T>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        read: impl FnOnce(&S::View) -> T,
    ) -> Result<T, Error> {
        let view = || self.0.store.view(partition, read);
        if self.0.is_blocking {
            let view = |_shared| ready(Ok(view()));
            return Box::pin(self.read_shared(partition, fresh, view)).await;
        }
        let Some(position) = self.oldest_allowed(partition, fresh).await? else {
            return self.read_latest(partition, async { Ok(view()) }).await;
        };
        let mut view = Some(view);
        let found = self.0.wait_for(partition, WAIT_TIMEOUT, |local| {
            // The lock is held, so the replica cannot be deleted between the check and the read.
            view.take_if(|_| local.is_readable(position))
                .map(|view| view())
        });
        found.await.ok_or(Error::TooOld { partition })
    }

    /// Reads as [`Self::read`] does, but calls `read` on tokio's pool for blocking work if the store
    /// [may block](Store::is_blocking). Operations of the partition wait until it returns.
    ///
    /// # Errors
    /// As [`Self::read`]. [`Error::Store`] when `read` panics on the pool.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop `read` once it has begun.
    pub async fn read_blocking<T: Send + 'static>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        read: impl FnOnce(&S::View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        if !self.0.is_blocking {
            return self.read(partition, fresh, read).await;
        }
        let view = |shared| self.view_on_pool(partition, shared, read);
        Box::pin(self.read_shared(partition, fresh, view)).await
    }

    async fn view_on_pool<T: Send + 'static>(
        &self,
        partition: PartitionId,
        shared: OwnedRwLockReadGuard<()>,
        read: impl FnOnce(&S::View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let viewing = self.0.call_store(move |engine| {
            let _shared = shared;
            Ok(engine.store.view(partition, read))
        });
        viewing.await.map_err(Error::Store)
    }

    /// Reads from a blocking store: calls `view` with the lock that keeps its data unchanged.
    async fn read_shared<T, F: Future<Output = Result<T, Error>>>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        view: impl FnOnce(OwnedRwLockReadGuard<()>) -> F,
    ) -> Result<T, Error> {
        let oldest = self.oldest_allowed(partition, fresh).await?;
        let reading = async {
            let shared = self
                .0
                .share_data(partition, oldest.unwrap_or_default())
                .await?;
            view(shared).await
        };
        match oldest {
            Some(_) => reading.await,
            None => self.read_latest(partition, reading).await,
        }
    }

    /// Returns the position that a read on any replica needs, or `None` if only the primary can serve it.
    async fn oldest_allowed(
        &self,
        partition: PartitionId,
        fresh: Fresh,
    ) -> Result<Option<Position>, Error> {
        self.0.pass_fence().await?;
        let position = match fresh {
            Fresh::Latest => return Ok(None),
            _ if self.0.is_elsewhere(partition) => return Err(Error::NoCopy { partition }),
            Fresh::After(position) => position,
            Fresh::Within(age) => self.read_index(partition, age).await?,
        };
        // The replica may not have seen its assignment yet.
        self.0.update(partition, |_| ());
        Ok(Some(position))
    }

    /// Runs `reading` as the primary, after the read barrier.
    async fn read_latest<T>(
        &self,
        partition: PartitionId,
        reading: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut result = None;
        // `guard` checks the ownership again after the read: a node that was paused must not return stale data.
        let guarded = self.cluster().guard(partition, async |token| {
            result = Some(match self.0.read_barrier(partition, token.epoch()).await {
                Ok(_) => reading.await,
                Err(error) => Err(error),
            });
        });
        match (guarded.await, result) {
            (Ok(()), Some(result)) => result,
            (Ok(()), None) => Err(Error::TooOld { partition }),
            (Err(error), _) => Err(not_primary(partition, error)),
        }
    }

    /// Returns a read index: a position that covers every write acknowledged `age` ago. Asks the primary unless the
    /// cached one is recent enough.
    async fn read_index(&self, partition: PartitionId, age: Duration) -> Result<Position, Error> {
        let begun = self.0.now();
        let known = self
            .0
            .peek(partition, |local| local.cached_read_index)
            .flatten();
        if let Some((requested_at, position)) = known
            && begun.saturating_since(requested_at) <= age
        {
            return Ok(position);
        }
        let requesting = async {
            loop {
                if let Some(primary) = self.0.primary(partition) {
                    let request = Request::Newest(partition);
                    if let Ok(Response::Newest(position)) =
                        self.0.request(primary, &request, WAIT_TIMEOUT).await
                    {
                        return position;
                    }
                }
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        };
        let newest = tokio::time::timeout(WAIT_TIMEOUT, requesting).await;
        let newest = newest.map_err(|_| Error::TooOld { partition })?;
        self.0.peek(partition, |local| {
            local.cached_read_index = Some((begun, newest));
        });
        Ok(newest)
    }

    /// Runs `job` as the only node that does so: see [`ClusterKit::run_while_owned`].
    ///
    /// # Errors
    /// [`Error::NotPrimary`] when `job` was not run. [`Error::Stopped`] when it was cancelled.
    /// [`Error::RestoreInProgress`] when a restore from a backup has prevented or cancelled it.
    ///
    /// # Cancel safety
    /// Dropping the future drops `job` at the point that it has reached.
    pub async fn run_while_owned<T, F: Future<Output = T>>(
        &self,
        partition: PartitionId,
        job: impl FnOnce(OwnedPartition<S>) -> F,
    ) -> Result<T, Error> {
        self.0.pass_fence().await?;
        let replica = self.clone();
        let job = |owned| job(OwnedPartition::new(replica, owned));
        let done = self.cluster().run_while_owned(partition, job);
        let done = tokio::select! {
            biased;
            () = self.0.restore_begins() => return Err(Error::RestoreInProgress),
            done = done => done,
        };
        done.map_err(|error| match error {
            GuardError::Lost(reason) => Error::Stopped { partition, reason },
            error => not_primary(partition, error),
        })
    }

    /// Runs `job` for each partition that this node owns, as the only node that does so, until the node stops. When
    /// another node takes over, the job runs there. A job that returns while this node still owns the partition is
    /// restarted. A job must return soon after [`OwnedPartition::is_releasing`]: until it does, the partition accepts
    /// no requests.
    ///
    /// # Examples
    /// A queue whose tasks are done one after the other, each by the node that owns its partition:
    /// ```
    /// use std::collections::VecDeque;
    ///
    /// use clusterkit_replica::{Error, Fresh, InMemory, Options, OwnedPartition, Replica, State, Write};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Clone, Default, Serialize, Deserialize)]
    /// struct Tasks {
    ///     open: VecDeque<String>,
    ///     done: Vec<String>,
    /// }
    ///
    /// #[derive(Serialize, Deserialize)]
    /// enum Op {
    ///     Add(String),
    ///     Finish,
    /// }
    ///
    /// impl State for Tasks {
    ///     type Op = Op;
    ///     type Answer = ();
    ///
    ///     fn apply(&mut self, write: Write<Op>) {
    ///         match write.op {
    ///             Op::Add(task) => self.open.push_back(task),
    ///             Op::Finish => self.done.extend(self.open.pop_front()),
    ///         }
    ///     }
    /// }
    ///
    /// async fn work(tasks: OwnedPartition<InMemory<Tasks>>) -> Result<(), Error> {
    ///     while !tasks.is_releasing() {
    ///         match tasks.read(|tasks| tasks.open.front().cloned()).await? {
    ///             Some(task) => {
    ///                 println!("doing {task}");
    ///                 tasks.write(Op::Finish).await?;
    ///             }
    ///             None => tasks.changed().await,
    ///         }
    ///     }
    ///     Ok(())
    /// }
    ///
    /// #[tokio::main(flavor = "current_thread")]
    /// async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// #   let dir = tempfile::tempdir()?;
    ///     let options = Options::new("node-1", "127.0.0.1:0");
    /// #   let options = options.data_dir(dir.path());
    ///     let tasks = Replica::start(options, InMemory::<Tasks>::default()).await?;
    ///     let worker = tokio::spawn({
    ///         let tasks = tasks.clone();
    ///         async move { tasks.run_each(work).await }
    ///     });
    ///     let at = tasks.partition(b"letters");
    ///     tasks.write(at, Op::Add("write a letter".into())).await?;
    ///     while tasks.read(at, Fresh::Latest, |tasks| tasks.done.is_empty()).await? {
    ///         tokio::task::yield_now().await;
    ///     }
    ///     tasks.shutdown().await;
    ///     worker.await??;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// None at present: an error of `job` is logged, and the job is restarted.
    ///
    /// # Cancel safety
    /// Dropping the future drops all jobs at the point that they have reached.
    pub async fn run_each<F>(
        &self,
        job: impl Fn(OwnedPartition<S>) -> F + Send + Sync + 'static,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let (replica, job) = (self.clone(), Arc::new(job));
        let job = move |owned: clusterkit::Owned| {
            let (replica, job) = (replica.clone(), Arc::clone(&job));
            async move {
                tokio::select! {
                    biased;
                    () = replica.0.restored() => {}
                    () = owned.releasing() => return Ok(()),
                }
                tokio::select! {
                    biased;
                    () = replica.0.restore_begins() => Ok(()),
                    done = job(OwnedPartition::new(replica.clone(), owned)) => done,
                }
            }
        };
        self.cluster().run_each(job).await;
        Ok(())
    }

    /// Waits for a signal to stop, and stops the node: see [`ClusterKit::run_until_signal`].
    ///
    /// # Errors
    /// The WAL could not be written or the store has failed, and the node has stopped: restart the application. Or
    /// signals cannot be received, and the node keeps running.
    ///
    /// # Cancel safety
    /// The same as [`ClusterKit::run_until_signal`].
    pub async fn run_until_signal(&self) -> io::Result<()> {
        if self.cluster().run_until_signal().await? == StopCause::SecondSignal {
            return Ok(());
        }
        self.shutdown().await;
        if let Some(error) = self.0.store_failure.get() {
            return Err(io::Error::other(format!("the store has failed: {error}")));
        }
        match self.0.disk.as_ref().and_then(|disk| disk.failure()) {
            Some(error) => Err(io::Error::other(format!("cannot write the WAL: {error}"))),
            None => Ok(()),
        }
    }

    /// Shuts the node down gracefully: see [`ClusterKit::shutdown`]. Writes in flight may finish first. Afterwards, the
    /// store is dropped with the last clone of this value.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the stop of the node.
    pub async fn shutdown(&self) {
        self.cluster().shutdown().await;
        let flushing = async {
            drop(self.0.handlers.acquire_many(HANDLERS_MAX).await);
            self.0.write_checkpoints();
            self.0.flushed().await
        };
        let flushed = tokio::time::timeout(WAIT_TIMEOUT, flushing).await;
        if let Err(error) = flushed.unwrap_or_else(|timeout| Err(timeout.into())) {
            tracing::warn!(%error, "could not flush the WAL at shutdown");
        }
        self.0.tasks.end().await;
        let calls = self.0.store_calls.acquire_many(STORE_CALLS_MAX);
        drop(tokio::time::timeout(WAIT_TIMEOUT, calls).await);
        if let Some(disk) = &self.0.disk {
            disk.close();
        }
    }
}

/// The ownership of a partition, for a job. Its writes are fenced: none is written after the ownership has ended.
pub struct OwnedPartition<S: Store> {
    replica: Replica<S>,
    owned: clusterkit::Owned,
    /// What the last [`Self::read`] has seen.
    seen: Mutex<Position>,
}

impl<S: Store> fmt::Debug for OwnedPartition<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.owned.fmt(f)
    }
}

impl<S: Store> OwnedPartition<S> {
    fn new(replica: Replica<S>, owned: clusterkit::Owned) -> Self {
        Self {
            replica,
            owned,
            seen: Mutex::default(),
        }
    }

    /// Returns the partition.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.owned.partition()
    }

    /// Returns the epoch of the ownership: see [`clusterkit::Owned::epoch`].
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.owned.epoch()
    }

    /// Returns whether another node waits to take over the partition, or this node stops. The job should then end soon.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        self.owned.is_releasing()
    }

    /// Waits until another node wants to take over the partition, or this node stops.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn releasing(&self) {
        self.owned.releasing().await;
    }

    /// Waits until there is data that the last [`Self::read`] has not seen, or until another node wants to take over
    /// the partition.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn changed(&self) {
        let engine = &self.replica.0;
        let partition = self.partition();
        let seen = *self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        tokio::select! {
            () = self.owned.releasing() => {}
            _ = engine.wait_for(partition, Duration::MAX, |local| (local.replica.applied() > seen).then_some(())) => {}
        }
    }

    /// Writes `op` as [`Replica::write`] does, also while another node waits to take over.
    ///
    /// # Errors
    /// As [`Replica::write`].
    ///
    /// # Cancel safety
    /// If the future is dropped, it is not known whether the operation is written.
    pub async fn write(&self, op: S::Op) -> Result<Written<S::Answer>, Error> {
        let (engine, op) = (&self.replica.0, self.replica.encode(&op)?);
        let begun = engine.now();
        let written = engine.submit(self.partition(), self.epoch(), op, Ack::All);
        engine.record_write(begun, written.await)
    }

    /// Calls `read` with the latest data of the partition, in the calling task.
    ///
    /// # Errors
    /// [`Error::TooOld`] when this node does not have it within 5 s.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn read<T>(&self, read: impl FnOnce(&S::View) -> T) -> Result<T, Error> {
        let _shared = self.read_barrier().await?;
        Ok(self.replica.0.store.view(self.partition(), read))
    }

    /// Reads as [`Self::read`] does, on the thread that [`Replica::read_blocking`] would use.
    ///
    /// # Errors
    /// As [`Self::read`]. [`Error::Store`] when `read` panics on the pool.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop `read` once it has begun.
    pub async fn read_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S::View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (replica, partition) = (&self.replica, self.partition());
        match self.read_barrier().await? {
            Some(shared) => replica.view_on_pool(partition, shared, read).await,
            None => Ok(replica.0.store.view(partition, read)),
        }
    }

    /// Waits until the store has the latest data. Returns the lock on it, if the store may block.
    async fn read_barrier(&self) -> Result<Option<OwnedRwLockReadGuard<()>>, Error> {
        let (engine, partition) = (&self.replica.0, self.partition());
        engine.pass_fence().await?;
        let seen = engine.read_barrier(partition, self.epoch()).await?;
        let shared = match engine.is_blocking {
            true => Some(engine.share_data(partition, seen).await?),
            false => None,
        };
        *self.seen.lock().unwrap_or_else(PoisonError::into_inner) = seen;
        Ok(shared)
    }
}

fn check_operation<S: Store>(op: &[u8]) -> Result<(), String> {
    let decoded = codec::decode::<S::Op>("operation", op);
    decoded.map(drop).map_err(|error| error.to_string())
}

fn encode<S: Store>(op: &S::Op) -> Result<Encoded, Error> {
    let is_delete = S::is_delete(op);
    let op = codec::encode("operation", op).map_err(|error| Error::Encode(error.into()))?;
    let (bytes, limit) = (op.len(), OPERATION_MAX_BYTES);
    match bytes > limit {
        true => Err(Error::TooLarge { bytes, limit }),
        // The log retains the operation and accounts only for its length, so drop the spare capacity.
        false => Ok(Encoded {
            bytes: Bytes::copy_from_slice(&op),
            is_delete,
        }),
    }
}

const fn not_primary(partition: PartitionId, error: GuardError) -> Error {
    let reason = match error {
        GuardError::NotOwner(reason) | GuardError::Lost(reason) => reason,
        _ => NoToken::NotPrimary { partition },
    };
    Error::NotPrimary { partition, reason }
}
