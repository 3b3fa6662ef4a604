//! Exclusive jobs on replicated partitions, and the [`OwnedPartition`] that they get.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clusterkit::error::GuardError;
use clusterkit::id::{Epoch, PartitionId};
use tokio::sync::OwnedRwLockReadGuard;

use super::{Replica, typed};
use crate::engine::writes::not_primary;
use crate::error::Error;
use crate::position::{Position, Written};
use crate::store::Store;

impl<S: Store> Replica<S> {
    /// Runs `job` as the only node that does so: see
    /// [`ClusterKit::run_while_owned`](clusterkit::ClusterKit::run_while_owned).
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
        self.host().pass_fence().await?;
        let replica = self.clone();
        let job = |owned| job(OwnedPartition::new(replica, owned));
        let done = self.cluster().run_while_owned(partition, job);
        let done = tokio::select! {
            biased;
            () = self.0.engine.backups().restore_begins() => return Err(Error::RestoreInProgress),
            done = done => done,
        };
        done.map_err(|error| match error {
            GuardError::Lost(reason) => Error::Stopped { partition, reason },
            error => not_primary(partition, error),
        })
    }

    /// Runs `job` for each partition that this node owns, as the only node that does so, until the
    /// node stops. When another node takes over, the job runs there. A job that returns while this
    /// node still owns the partition is restarted. A job must return soon
    /// after [`OwnedPartition::is_releasing`]: until it does, the partition accepts no requests.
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
        let replica = self.clone();
        let job = Arc::new(job);
        let job = move |owned: clusterkit::Owned| {
            let replica = replica.clone();
            let job = Arc::clone(&job);
            async move {
                tokio::select! {
                    biased;
                    () = replica.host().restored() => {}
                    () = owned.releasing() => return Ok(()),
                }
                tokio::select! {
                    biased;
                    () = replica.0.engine.backups().restore_begins() => Ok(()),
                    done = job(OwnedPartition::new(replica.clone(), owned)) => done,
                }
            }
        };
        self.cluster().run_each(job).await;
        Ok(())
    }
}

/// The ownership of a partition, for a job. Its writes are fenced: none is written after the
/// ownership has ended.
pub struct OwnedPartition<S: Store> {
    replica: Replica<S>,
    owned: clusterkit::Owned,
    /// The position that the last [`Self::read`] has seen.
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

    /// Returns whether another node waits to take over the partition, or this node stops. The job
    /// should then end soon.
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

    /// Waits until there is data that the last [`Self::read`] has not seen, or until another node
    /// wants to take over the partition.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn changed(&self) {
        let engine = &self.replica.0.engine;
        let partition = self.partition();
        let seen = *self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        tokio::select! {
            () = self.owned.releasing() => {}
            _ = engine.partitions().wait_for(partition, Duration::MAX, |local|
                (local.replica.applied() > seen).then_some(())) => {}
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
        let engine = &self.replica.0.engine;
        let op = self.replica.encode(&op, None)?;
        let begun = engine.host().now();
        let writing = async {
            engine.adopt(self.replica.0.state).await?;
            let written = engine.submit(self.partition(), self.epoch(), op);
            written.await.map(typed)
        };
        engine.record_write(begun, writing.await)
    }

    /// Calls `read` with the latest data of the partition, in the calling task.
    ///
    /// # Errors
    /// [`Error::TooOld`] when this node does not have the latest data within 5 s.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn read<T>(&self, read: impl FnOnce(&S::View) -> T) -> Result<T, Error> {
        let _shared = self.read_barrier().await?;
        self.replica.0.store.view(self.partition(), read)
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
        let store = Arc::clone(&self.replica.0.store);
        let partition = self.partition();
        let view = move || store.view(partition, read);
        match self.read_barrier().await? {
            Some(shared) => self.replica.0.engine.view_on_pool(shared, view).await,
            None => view(),
        }
    }

    /// Waits until the store has the latest data. If the store may block, returns the shared lock
    /// on its data.
    async fn read_barrier(&self) -> Result<Option<OwnedRwLockReadGuard<()>>, Error> {
        let engine = &self.replica.0.engine;
        let partition = self.partition();
        engine.host().pass_fence().await?;
        let seen = engine
            .partitions()
            .read_barrier(partition, self.epoch())
            .await?;
        let shared = if engine.machine().is_blocking() {
            Some(engine.partitions().share_data(partition, seen).await?)
        } else {
            None
        };
        *self.seen.lock().unwrap_or_else(PoisonError::into_inner) = seen;
        Ok(shared)
    }
}
