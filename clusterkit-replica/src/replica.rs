//! [`Replica`]: a node of the cluster with replicated partitions. `states` starts it.

mod feed;
pub(crate) mod jobs;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::cluster::StopCause;
use clusterkit::id::PartitionId;
use clusterkit_base::codec::value;
use serde::de::DeserializeOwned;

use crate::ack::Ack;
use crate::engine::Engine;
use crate::engine::reads::Fresh;
use crate::engine::writes::FirstAnswer;
use crate::error::Error;
use crate::host::Host;
use crate::idempotency::IdempotencyKey;
use crate::machine::AnyAnswer;
use crate::machine::adapter::{Adapter, AnyStore as _};
use crate::machine::operation::{Dedup, Encoded, InputHash};
use crate::partitions::Partitions;
use crate::position::{Position, Written};
use crate::store::Store;

/// A node of the cluster whose partitions are replicated. Clones share it; call [`Self::shutdown`]
/// to stop it.
///
/// A write is acknowledged when every in-sync replica has fsynced it. It then survives as long as
/// one of these disks does, even if all processes crash at once. See [`Self::start_in_memory`] for
/// data that need not survive such a crash.
///
/// The [crate's front page](crate) has an example.
pub struct Replica<S: Store>(pub(crate) Handle<S>);

/// One state of a node.
pub(crate) struct Handle<S: Store> {
    pub(crate) engine: Arc<Engine>,
    store: Arc<Adapter<S>>,
    /// The index of its state in the engine.
    pub(crate) state: usize,
}

impl<S: Store> Clone for Replica<S> {
    fn clone(&self) -> Self {
        Self::new(
            Arc::clone(&self.0.engine),
            Arc::clone(&self.0.store),
            self.0.state,
        )
    }
}

impl<S: Store> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(self.cluster()).finish()
    }
}

impl<S: Store> Replica<S> {
    pub(crate) const fn new(engine: Arc<Engine>, store: Arc<Adapter<S>>, state: usize) -> Self {
        Self(Handle {
            engine,
            store,
            state,
        })
    }

    pub(crate) fn host(&self) -> &Host {
        self.0.engine.host()
    }

    fn partitions(&self) -> &Arc<Partitions> {
        self.0.engine.partitions()
    }

    /// Returns the node.
    #[must_use]
    pub fn cluster(&self) -> &ClusterKit {
        self.host().node()
    }

    /// Returns the partition of `key`.
    #[must_use]
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        self.cluster().partition(key)
    }

    /// Writes `op` to `partition`, and returns the result of `apply` once every in-sync replica has
    /// the operation, or a majority if the cluster [is set to that](clusterkit::Options::ack).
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
        let op = self.encode(&op, None)?;
        let written = self.0.engine.write(partition, self.0.state, op, None);
        written.await.map(typed)
    }

    /// Writes `ops` to `partition` in their order, and returns a result for each. Up to 1 MiB of
    /// them share a commit, which costs less than a [`Self::write`] for each. They are not a
    /// transaction: an operation that fails does not keep the others from being written.
    ///
    /// # Errors
    /// The outer error concerns all operations, and none was written. The inner ones are as for
    /// [`Self::write`].
    ///
    /// # Cancel safety
    /// If the future is dropped, it is not known which operations are written.
    #[doc(alias = "batch")]
    pub async fn write_all(
        &self,
        partition: PartitionId,
        ops: Vec<S::Op>,
    ) -> Result<Vec<Result<Written<S::Answer>, Error>>, Error> {
        let mut encoded = Vec::with_capacity(ops.len());
        let checked = Vec::from_iter(
            ops.into_iter()
                .map(|op| self.encode(&op, None).map(|op| encoded.push(op))),
        );
        let writing = self.0.engine.write_list(partition, self.0.state, &encoded);
        let mut outcomes = writing.await?.into_iter();
        let mut next = |()| {
            let outcome = outcomes.next();
            outcome.expect("invariant: each operation has a result")
        };
        let results = checked.into_iter().map(|op| op.and_then(&mut next));
        Ok(results.map(|result| result.map(typed)).collect())
    }

    /// Writes `op` as [`Self::write`] does, but only once for each `id` in `partition`. A
    /// repetition gets the answer and the position of the first write, also from another primary,
    /// and while the first is still in flight. So it is safe to retry after [`Error::Unknown`],
    /// within the [window](crate::states::ReplicaBuilder::request_ids). Without an id, this is
    /// [`Self::write`].
    ///
    /// A repetition must have an equal `op`, or the same [input](IdempotencyKey::with_input).
    ///
    /// # Errors
    /// As [`Self::write`]. [`Error::RequestIdReused`] and [`Error::TooManyRequestIds`].
    /// [`Error::NotConfigured`] unless the node was started by [`Self::builder`].
    ///
    /// # Cancel safety
    /// If the future is dropped, it is not known whether the operation is written.
    #[doc(alias("idempotent", "deduplicate", "exactly_once"))]
    pub async fn write_once(
        &self,
        partition: PartitionId,
        id: impl Into<Option<IdempotencyKey>>,
        op: S::Op,
    ) -> Result<Written<S::Answer>, Error>
    where
        S::Answer: DeserializeOwned,
    {
        if !self.0.store.encodes_answers() {
            let needs = String::from("`write_once` needs a node from `Replica::builder`");
            return Err(Error::NotConfigured { needs });
        }
        let op = self.encode(&op, id.into().map(|key| (partition, key)))?;
        let written = self
            .0
            .engine
            .write(partition, self.0.state, op, None)
            .await?;
        let position = written.position;
        let Some(FirstAnswer(first)) = written.answer.downcast_ref() else {
            return Ok(typed(written));
        };
        let answer = value::decode("answer", first).map_err(|_| Error::Unknown {
            partition,
            position,
        });
        Ok(Written::new(position, answer?))
    }

    /// Writes `op` to `partition` with the acknowledgement level `ack`. Returns the result of
    /// `apply`, except with [`Ack::Primary`]: the operation is then applied later, when the other
    /// replicas have it. A read that must see the operation waits until it is applied.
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
        let op = self.encode(&op, None)?;
        let written = self
            .0
            .engine
            .write(partition, self.0.state, op, Some(ack))
            .await?;
        let position = written.position;
        let answer = if ack != Ack::Primary {
            Some(typed(written).answer)
        } else {
            None
        };
        Ok(Written::new(position, answer))
    }

    fn encode(
        &self,
        op: &S::Op,
        id: Option<(PartitionId, IdempotencyKey)>,
    ) -> Result<Encoded, Error> {
        let record = self
            .0
            .engine
            .require_version(self.0.state, S::needs_version(op))
            .and_then(|()| Adapter::<S>::encode(op).map_err(Error::Encode));
        let machine = self.0.engine.machine();
        let state = self.0.state;
        let dedup = id.map_or(Dedup::None, |(partition, key)| {
            let id = key.id_in(&self.0.engine, partition);
            Dedup::RequestId(id, InputHash::new(key.sent, op))
        });
        let is_atomic = self.host().has_atomic_entries();
        let encoded = record
            .and_then(|record| machine.encode(state, dedup, &record, S::is_delete(op), is_atomic));
        encoded.or_else(|error| self.0.engine.record_write(self.host().now(), Err(error)))
    }

    /// Calls `read` with the data of `partition` on this node, once that is as recent as `fresh`
    /// requires.
    ///
    /// `read` runs in the calling task. If it waits for a disk, use [`Self::read_blocking`].
    ///
    /// # Errors
    /// [`Error::NotPrimary`] for [`Fresh::Latest`] on a node other than the primary.
    /// [`Error::TooOld`] when the local replica did not catch up within 5 s. [`Error::NoCopy`] on a
    /// node without a replica.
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
        self.0.engine.read(partition, fresh, view).await
    }

    /// Reads as [`Self::read`] does, but calls `read` on tokio's pool for blocking work if the
    /// store [may block](Store::is_blocking). Operations of the partition wait until it returns.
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
        let store = Arc::clone(&self.0.store);
        let view = move || store.view(partition, read);
        self.0.engine.read_blocking(partition, fresh, view).await
    }

    /// Reads as [`Self::read_blocking`] does, and also returns the position of exactly the data
    /// that `read` has seen. A [change feed](crate::feed) can continue there.
    ///
    /// # Errors
    /// As [`Self::read_blocking`].
    ///
    /// # Cancel safety
    /// As [`Self::read_blocking`].
    pub async fn read_with_position<T: Send + 'static>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        read: impl FnOnce(&S::View) -> T + Send + 'static,
    ) -> Result<(Position, T), Error> {
        let store = Arc::clone(&self.0.store);
        let view = async |shared| {
            let view = move |_: &_, applied| Ok((applied, store.view(partition, read)?));
            let viewing = self.partitions().with_data(partition, shared, view);
            let viewed = viewing.await.map_err(Error::Store)?;
            viewed.ok_or(Error::NoCopy { partition })?
        };
        Box::pin(self.0.engine.read_shared(partition, fresh, view)).await
    }

    /// Waits until `count` followers, or all that are in sync, have the write that this node has
    /// acknowledged at `position`. Returns how many followers have the write at that point, or when
    /// `timeout` expires. A write with [`Ack::Quorum`] or [`Ack::Primary`] can be missing on a
    /// follower that is in sync.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    #[doc(alias = "WAIT")]
    pub async fn wait_for_followers(
        &self,
        partition: PartitionId,
        position: Position,
        count: usize,
        timeout: Duration,
    ) -> usize {
        let mut holders = 0;
        let waiting = self.partitions().wait_for(partition, timeout, |local| {
            let in_sync;
            (holders, in_sync) = local.replica.followers_with(position);
            (holders >= count.min(in_sync)).then_some(())
        });
        waiting.await;
        holders
    }

    /// Returns a future that ends when any replica on this node applies an operation after this
    /// call. A handler that waits for data creates the future first, then reads, and awaits the
    /// future if the read has found nothing.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    #[doc(alias("wait", "long_poll"))]
    pub fn changed(&self) -> impl Future<Output = ()> + Send + '_ {
        self.0.engine.machine().changed.notified()
    }

    /// Waits for a signal to stop, and stops the node: see [`ClusterKit::run_until_signal`].
    ///
    /// # Errors
    /// The WAL could not be written or the store has failed, and the node has stopped: restart the
    /// application. Or signals cannot be received, and the node keeps running.
    ///
    /// # Cancel safety
    /// The same as [`ClusterKit::run_until_signal`].
    pub async fn run_until_signal(&self) -> io::Result<()> {
        if self.cluster().run_until_signal().await? == StopCause::SecondSignal {
            return Ok(());
        }
        self.shutdown().await;
        self.check_storage()
    }

    /// Checks whether the node has stopped because of its storage. An application that does not use
    /// [`Self::run_until_signal`] calls this after [`Self::shutdown`], to choose its exit code.
    ///
    /// # Errors
    /// The failure of the store or the WAL.
    pub fn check_storage(&self) -> io::Result<()> {
        self.0.engine.check_storage()
    }

    /// Shuts the node down gracefully: see [`ClusterKit::shutdown`]. Writes in flight may finish
    /// first. Afterwards, the store is dropped with the last clone of this value.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the stop of the node.
    pub async fn shutdown(&self) {
        self.0.engine.shutdown().await;
    }
}

fn typed<A: 'static>(written: Written<AnyAnswer>) -> Written<A> {
    let answer = written.answer.downcast();
    let answer =
        answer.expect("invariant: the state that has applied the operation is the writer's");
    Written::new(written.position, *answer)
}
