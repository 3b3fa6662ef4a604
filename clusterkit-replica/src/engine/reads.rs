//! The application's reads: what each level of [`Fresh`] waits for, and where the store is called.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::cluster::Instant;
use clusterkit::id::PartitionId;
use clusterkit::ownership::OwnershipToken;
use tokio::sync::OwnedRwLockReadGuard;

use crate::engine::Engine;
use crate::engine::writes::not_primary;
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::partitions::local::LocalPartition;
use crate::position::Position;

/// The consistency level of a read: how stale its data may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias("consistency", "staleness"))]
#[non_exhaustive]
pub enum Fresh {
    /// Sees every write that was acknowledged before the read. Only the primary can serve it.
    #[doc(alias = "linearizable")]
    Latest,
    /// Bounded staleness: sees every write that was acknowledged this long ago. Every replica can
    /// serve it.
    Within(Duration),
    /// Read-your-writes: sees the write that returned this position. Every replica can serve it.
    After(Position),
}

impl Engine {
    /// Calls `view` in this task, once the stores' data of `partition` is as recent as `fresh`
    /// requires.
    pub(crate) async fn read<T>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        view: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.machine.is_blocking() {
            let view = |_shared| ready(view());
            return Box::pin(self.read_shared(partition, fresh, view)).await;
        }
        let Some(position) = self.oldest_allowed(partition, fresh).await? else {
            return self.read_latest(partition, async { view() }).await;
        };
        let begun = self.host.now();
        let mut view = Some(view);
        let found = self.partitions.wait_for(partition, WAIT_TIMEOUT, |local| {
            // The lock is held, so the replica cannot be deleted between the check and the read.
            view.take_if(|_| local.is_readable(position) && !local.is_lent)
                .map(|view| view())
        });
        let found = found.await.unwrap_or(Err(Error::TooOld { partition }));
        self.count_read(partition, begun, found)
    }

    /// Serves those of the `reads` that need not wait, at [`Fresh::Latest`] and with two proofs of
    /// the lease for all of them. A read without a partition is skipped. `view` reads the stores,
    /// and may decline. `end` is called for each read, with the result of `view` and the time if
    /// that result may be sent. Otherwise the read needs [`Self::read_on_pool`].
    pub(crate) fn read_turn<R, T>(
        &self,
        reads: impl ExactSizeIterator<Item = (Option<PartitionId>, R)>,
        begun: Instant,
        mut view: impl FnMut(&R) -> Option<T>,
        mut end: impl FnMut(R, Option<(T, Instant)>),
    ) {
        let handle = self.host.handle();
        let cluster = self.host.view();
        let may_read_here = !self.machine.is_blocking() && !cluster.awaits_restore();
        let before = may_read_here.then(|| handle.prove()).flatten();
        let viewed = Vec::from_iter(reads.map(|(partition, read)| {
            let mut try_view = || {
                let partition = partition?;
                let token = before.as_ref()?.token_for_new_work(partition)?;
                self.partitions
                    .view_past_barrier(&token, cluster.version(), || {
                        let work = handle.begin_read(token, begun);
                        let found = work.timed(|| view(&read));
                        (work, found)
                    })
            };
            let viewed = try_view();
            (read, viewed)
        }));
        // The ownership is proven again after the reads: a node that was paused must not return
        // stale data.
        let after = before.and_then(|_| handle.prove());
        let now = self.host.now();
        for (read, viewed) in viewed {
            let result = viewed.and_then(|(work, found)| {
                let is_owned = after
                    .as_ref()
                    .is_some_and(|after| after.renews(work.token()));
                work.end(now, !is_owned);
                Some((found.filter(|_| is_owned)?, now))
            });
            end(read, result);
        }
    }

    /// Like [`Self::read`], but calls `view` on the pool for blocking work if a store may block.
    pub(crate) async fn read_blocking<T: Send + 'static>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        view: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if !self.machine.is_blocking() {
            return self.read(partition, fresh, view).await;
        }
        let view = |shared| self.view_on_pool(shared, view);
        Box::pin(self.read_shared(partition, fresh, view)).await
    }

    /// Calls `view`, which may take long, on the pool for blocking work. Only the writes of
    /// `partition` wait for it.
    pub(crate) async fn read_on_pool<T: Send + 'static>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        view: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if self.machine.is_blocking() {
            return self.read_blocking(partition, fresh, view).await;
        }
        let partitions = Arc::clone(&self.partitions);
        let view = move || {
            // Entries may have been applied since the read was admitted, and one may have failed.
            let is_readable = |local: &mut LocalPartition| local.is_readable(Position::START);
            let viewed =
                partitions.between_operations(partition, is_readable, |is_so| is_so.then(view));
            viewed.flatten().unwrap_or(Err(Error::TooOld { partition }))
        };
        let view = async |shared| {
            let locks = self.partitions.locks(partition).map_err(Error::Store)?;
            let queued = Arc::clone(&locks.queries).lock_owned();
            let turn = tokio::time::timeout(WAIT_TIMEOUT, queued).await;
            let turn = turn.map_err(|_| Error::TooOld { partition })?;
            let view = move || {
                let _turn = turn;
                view()
            };
            self.view_on_pool(shared, view).await
        };
        Box::pin(self.read_shared(partition, fresh, view)).await
    }

    /// Calls `view` on the pool for blocking work, and holds `shared` until it returns.
    pub(crate) async fn view_on_pool<T: Send + 'static>(
        &self,
        shared: OwnedRwLockReadGuard<()>,
        view: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let viewing = self.machine.call_store(move |_| {
            let _shared = shared;
            Ok(view())
        });
        viewing.await.map_err(Error::Store)?
    }

    /// Reads from a blocking store: calls `view` with the lock that keeps its data unchanged.
    pub(crate) async fn read_shared<T, F: Future<Output = Result<T, Error>>>(
        &self,
        partition: PartitionId,
        fresh: Fresh,
        view: impl FnOnce(OwnedRwLockReadGuard<()>) -> F,
    ) -> Result<T, Error> {
        let begun = self.host.now();
        let oldest = self.oldest_allowed(partition, fresh).await?;
        let reading = async {
            let shared = self
                .partitions
                .share_data(partition, oldest.unwrap_or_default())
                .await?;
            view(shared).await
        };
        match oldest {
            Some(_) => self.count_read(partition, begun, reading.await),
            None => self.read_latest(partition, reading).await,
        }
    }

    /// Adds a read that needed no primary to the load of this node.
    fn count_read<T>(
        &self,
        partition: PartitionId,
        begun: Instant,
        read: Result<T, Error>,
    ) -> Result<T, Error> {
        let latency = self.host.now().saturating_since(begun);
        self.host
            .node()
            .load()
            .add_read(partition, latency, read.is_err());
        read
    }

    /// Returns the position that a read on any replica needs, or `None` if only the primary can
    /// serve it.
    async fn oldest_allowed(
        &self,
        partition: PartitionId,
        fresh: Fresh,
    ) -> Result<Option<Position>, Error> {
        self.host.pass_fence().await?;
        let replication = &self.replication;
        let position = match fresh {
            Fresh::Latest => return Ok(None),
            _ if self.host.is_elsewhere(partition) => return Err(Error::NoCopy { partition }),
            Fresh::After(position) => position,
            Fresh::Within(age) => replication.read_index(partition, age).await?,
        };
        // The replica may not have seen its assignment yet.
        self.partitions.update(partition, |_| ());
        Ok(Some(position))
    }

    /// Runs `reading` as the primary, after the read barrier.
    async fn read_latest<T>(
        &self,
        partition: PartitionId,
        reading: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let attempt = self.host.attempt(self.host.now());
        let mut result = None;
        // `guard` checks the ownership again after the read: a node that was paused must not return
        // stale data.
        let read = async |token: OwnershipToken| {
            let read = match self.partitions.read_barrier(partition, token.epoch()).await {
                Ok(_) => reading.await,
                Err(error) => Err(error),
            };
            result.insert(read).is_err()
        };
        let guarded = self
            .host
            .node()
            .guard_checked(partition, read, |is_error| *is_error);
        let result = match (guarded.await, result) {
            (Ok(_), Some(result)) => result,
            (Ok(_), None) => Err(Error::TooOld { partition }),
            (Err(error), _) => Err(not_primary(partition, error)),
        };
        self.host.conclude(attempt, result.as_ref().err());
        result
    }
}
