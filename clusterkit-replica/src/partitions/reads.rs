//! Lets reads and snapshots see the store at a known position, by the locking rules of `apply`.

use std::mem::DropGuard;
use std::sync::Arc;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::ownership::OwnershipToken;
use tokio::sync::OwnedRwLockReadGuard;

use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::machine::Machine;
use crate::machine::chunks::Chunks;
use crate::machine::halts::Cause;
use crate::machine::pages::Purpose;
use crate::partitions::Partitions;
use crate::partitions::local::LocalPartition;
use crate::persist::aside::{Aside, set_aside};
use crate::position::Position;
use crate::protocol::{NotFollowed, ReplicaState};
use crate::store::{Snapshot, StoreError};

/// A snapshot of a partition that has not been read yet.
pub(crate) struct OpenSnapshot {
    pub(crate) position: Position,
    /// The lower bound for the timestamps of later entries.
    pub(crate) time: UnixMillis,
    pub(crate) chunks: Chunks,
}

/// Returns `None` while a read on the primary of `epoch` must wait. After that, returns the applied
/// position, unless another node may have become the primary. `last_abandoned` remembers the last
/// write that the read has to wait for.
fn barrier(
    local: &LocalPartition,
    epoch: Epoch,
    last_abandoned: &mut Option<u64>,
) -> Option<Option<Position>> {
    let replica = &local.replica;
    let has_data = replica.is_established() && local.may_serve_reads();
    let is_ready = replica.is_primary_in(epoch) && has_data && {
        let current = local.last_abandoned();
        replica.applied().seq >= current.min(*last_abandoned.get_or_insert(current))
    };
    if is_ready {
        Some(Some(replica.applied()))
    } else if replica.epoch() > epoch {
        Some(None)
    } else {
        None
    }
}

impl Partitions {
    /// The read barrier of the primary of `epoch`: waits until it has applied every acknowledged
    /// write, and knows the outcome of the writes whose writers have stopped waiting. Returns the
    /// applied position.
    pub(crate) async fn read_barrier(
        &self,
        partition: PartitionId,
        epoch: Epoch,
    ) -> Result<Position, Error> {
        let mut last_abandoned = None;
        let version = self.host.view().version();
        if let Some(applied) = self.pass_barrier(partition, epoch, version, &mut last_abandoned)? {
            return Ok(applied);
        }
        self.update(partition, |_| ());
        let outcome = |local: &mut LocalPartition| barrier(local, epoch, &mut last_abandoned);
        let applied = Box::pin(self.wait_for(partition, WAIT_TIMEOUT, outcome));
        applied.await.flatten().ok_or(Error::TooOld { partition })
    }

    /// Calls `view` if [`Self::read_barrier`] would succeed at once, under the view `version`. The
    /// replica is locked and not lent meanwhile, so `view` waits for no other reader of the store.
    pub(crate) fn view_past_barrier<T>(
        &self,
        token: &OwnershipToken,
        version: u64,
        view: impl FnOnce() -> T,
    ) -> Option<T> {
        self.peek(token.partition(), |local| {
            let is_past = local.version >= version
                && !local.is_lent
                && local.check_may_lead().is_ok()
                && matches!(barrier(local, token.epoch(), &mut None), Some(Some(_)));
            is_past.then(view)
        })?
    }

    /// Most reads find a replica that has seen the current view, and need neither an update nor a
    /// timer.
    fn pass_barrier(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        version: u64,
        last_abandoned: &mut Option<u64>,
    ) -> Result<Option<Position>, Error> {
        let passed = self.peek(partition, |local| {
            local.check_may_lead()?;
            if local.version < version {
                return Ok(None);
            }
            Ok(barrier(local, epoch, last_abandoned).flatten())
        });
        passed.unwrap_or(Ok(None))
    }

    /// Calls `prepare` with the replica of `partition`, and then `call`, with no operation applied
    /// in between. The caller holds the data lock in shared mode, and its thread may block.
    pub(crate) fn between_operations<P, T>(
        &self,
        partition: PartitionId,
        prepare: impl FnOnce(&mut LocalPartition) -> P,
        call: impl FnOnce(P) -> T,
    ) -> Option<T> {
        if self.machine.is_blocking() {
            return self.update(partition, prepare).map(call);
        }
        // `call` may take long, so it runs without the lock of the replica, which the threads that
        // replicate all partitions need. Committed entries wait in the log meanwhile.
        let _only_borrower = self.locks(partition).ok()?.lending.lock();
        let _returning = DropGuard::new((), |()| {
            self.update(partition, |local| local.is_lent = false);
        });
        let prepared = self.update(partition, |local| {
            local.is_lent = true;
            prepare(local)
        });
        prepared.map(call)
    }

    /// Returns whether a read of a non-blocking store would wait for another thread.
    pub(crate) fn is_lent(&self, partition: PartitionId) -> bool {
        self.peek(partition, |local| local.is_lent) == Some(true)
    }

    /// Waits until the stores have `partition` up to `position`. The data of a blocking store does
    /// not change until the returned guard is dropped.
    pub(crate) async fn share_data(
        &self,
        partition: PartitionId,
        position: Position,
    ) -> Result<OwnedRwLockReadGuard<()>, Error> {
        self.share_data_if(partition, &|local| local.is_readable(position))
            .await
    }

    /// As [`Self::share_data`], but waits until `is_ready` is true for the replica.
    pub(crate) async fn share_data_if(
        &self,
        partition: PartitionId,
        is_ready: &(dyn Fn(&LocalPartition) -> bool + Sync),
    ) -> Result<OwnedRwLockReadGuard<()>, Error> {
        let is_readable = |local: &mut LocalPartition| is_ready(local).then_some(());
        let sharing = async {
            let data = &self.locks(partition).ok()?.data;
            loop {
                self.wait_for(partition, WAIT_TIMEOUT, is_readable).await?;
                let shared = Arc::clone(data).read_owned().await;
                if self.peek(partition, is_readable)?.is_some() {
                    return Some(shared);
                }
            }
        };
        let shared = tokio::time::timeout(WAIT_TIMEOUT, sharing).await;
        shared.ok().flatten().ok_or(Error::TooOld { partition })
    }

    /// Runs `call` on the pool for blocking work, with the applied position. `shared` is from
    /// [`Self::share_data`].
    pub(crate) async fn with_data<T: Send + 'static>(
        self: &Arc<Self>,
        partition: PartitionId,
        shared: OwnedRwLockReadGuard<()>,
        call: impl FnOnce(&Machine, Position) -> T + Send + 'static,
    ) -> Result<Option<T>, StoreError> {
        let partitions = Arc::clone(self);
        let calling = self.machine.call_store(move |machine| {
            let _shared = shared;
            let call = |applied| call(machine, applied);
            Ok(partitions.between_operations(partition, |local| local.replica.applied(), call))
        });
        calling.await
    }

    /// See [`Machine::snapshot`].
    pub(crate) fn snapshot(
        &self,
        partition: PartitionId,
        purpose: Purpose,
        kept: &[usize],
    ) -> Box<dyn Snapshot> {
        let count = self.host.node().topology().partition_count();
        self.machine.snapshot(partition, purpose, count, kept)
    }

    /// Takes a snapshot of `partition` at its applied position, if `check` accepts the replica at
    /// that moment. Holds `guard` until the first page is read, even if the future is dropped.
    pub(crate) async fn open_snapshot(
        self: &Arc<Self>,
        partition: PartitionId,
        purpose: Purpose,
        guard: impl Send + 'static,
        check: impl FnOnce(&mut ReplicaState) -> Result<(), NotFollowed> + Send + 'static,
    ) -> Result<OpenSnapshot, StoreError> {
        let data = Arc::clone(&self.locks(partition)?.data).read_owned().await;
        let partitions = Arc::clone(self);
        let opening = self.machine.call_store(move |_| {
            let _guard = guard;
            let prepare = |local: &mut LocalPartition| {
                let is_allowed = if purpose == Purpose::Transfer {
                    local.condition().may_be_source()
                } else {
                    local.condition().is_complete()
                };
                if !is_allowed {
                    return Err(NotFollowed::NeedsData);
                }
                check(&mut local.replica)?;
                Ok((local.replica.applied(), local.replica.time()))
            };
            let taken = partitions.between_operations(partition, prepare, |prepared| {
                prepared.map(|applied| (applied, partitions.snapshot(partition, purpose, &[])))
            });
            drop(data);
            let ((position, time), snapshot) = taken.ok_or(NotFollowed::NotPrimary)??;
            let chunks = Chunks::new(snapshot)?;
            Ok(OpenSnapshot {
                position,
                time,
                chunks,
            })
        });
        opening.await
    }

    /// Writes the replica of `partition` to a file, and returns its name. Returns `None` on a node
    /// without a WAL.
    pub(crate) async fn set_aside(
        self: &Arc<Self>,
        partition: PartitionId,
        aside: Aside,
    ) -> Result<Option<String>, StoreError> {
        let Some(disk) = &self.disk else {
            return Ok(None);
        };
        let directory = Arc::clone(disk.directory());
        let _alone = self.setting_aside.lock().await;
        let OpenSnapshot {
            position,
            time,
            chunks,
        } = self
            .open_snapshot(partition, Purpose::Aside, (), |_| Ok(()))
            .await?;
        let writing = self
            .host
            .execution
            .run(move || set_aside(&*directory, partition, position, time, chunks, aside));
        writing.await?.map(Some)
    }

    /// As [`Self::set_aside`], for a replica that a snapshot must replace. The replica applies its
    /// whole log first, because after a crash the last acknowledged writes are not known to be
    /// committed.
    pub(crate) async fn set_aside_with_tail(
        self: &Arc<Self>,
        partition: PartitionId,
    ) -> Result<Option<String>, StoreError> {
        if self
            .machine
            .halts
            .get(partition)
            .is_some_and(|halt| halt.cause.is_panic() || halt.cause == Cause::Diverged)
        {
            self.machine.halts.resume(partition);
        }
        let last = self.update(partition, |local| local.replica.commit_tail());
        let applied = self.wait_for(partition, WAIT_TIMEOUT, |local| {
            (!local.condition().is_complete() || Some(local.replica.applied()) >= last)
                .then_some(())
        });
        applied
            .await
            .ok_or("the store has not applied the end of the log")?;
        self.set_aside(partition, Aside::Unique).await
    }

    /// Deletes a file that [`Self::set_aside`] has written.
    pub(crate) async fn remove_aside(&self, name: Option<String>) {
        let Some((disk, name)) = self.disk.clone().zip(name) else {
            return;
        };
        if let Ok(Err(error)) = self
            .host
            .execution
            .run(move || disk.directory().remove(&name))
            .await
        {
            tracing::warn!(%error, "could not delete a replica that was set aside");
        }
    }
}
