//! [`Primary`]: serves the requests for the partitions that this node owns. `objects` sends them
//! here.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::delegation::Delegation;
use clusterkit::id::PartitionId;
use clusterkit_replica::{DiskView, Error, Fresh, OnDisk, Replica};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, RwLock};
use tokio::time::timeout;

use crate::locks::{LOCK_TTL, Locks, Turn};
use crate::model::{
    AlarmChange, ObjectChange, ObjectError, ObjectId, ObjectPage, ObjectRead, ObjectWritten,
    Remembered,
};
use crate::state::{self, ObjectState, Op, receipts};

/// How long a read waits for its lock. This is long enough to outlast the lock of one holder that
/// has died.
pub(crate) const LOCK_TIMEOUT: Duration = LOCK_TTL.saturating_mul(2);

/// The job of a busy partition looks for new alarms at this interval. A write wakes the job only
/// for an alarm that is due sooner than that.
pub(crate) const ALARM_SCAN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    Read {
        object: ObjectId,
        request_id: Option<String>,
        lock: Option<String>,
    },
    Write {
        change: ObjectChange,
        lock: Option<String>,
    },
    Unlock {
        object: ObjectId,
        lock: String,
    },
    List {
        prefix: String,
        after: Option<ObjectId>,
        limit: usize,
    },
    /// Reads what a request has written.
    Recall {
        object: ObjectId,
        request_id: String,
    },
    /// Reads the stored response to a request, whose request id is the name part of `request`.
    ReadResponse {
        request: ObjectId,
        lock: Option<String>,
    },
    /// Applies an operation that may be repeated, and then releases a lock.
    Apply {
        op: Op,
        unlock: Option<(ObjectId, String)>,
    },
    Renew(Vec<(ObjectId, String)>),
    /// Gives the locks of a partition to the node that is about to own it.
    Inherit(Vec<(ObjectId, String)>),
}

impl Request {
    /// Returns the lock that this request waits for, if any.
    pub(crate) fn awaited_lock(&self) -> Option<(&ObjectId, &str)> {
        match self {
            Self::Read { object, lock, .. }
            | Self::ReadResponse {
                request: object,
                lock,
            } => Some((object, lock.as_deref()?)),
            _ => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Response {
    Read(ObjectRead),
    Written(Option<ObjectWritten>),
    Unlocked,
    Page(ObjectPage),
    Remembered(Remembered),
    Renewed,
}

pub(crate) struct Primary {
    pub(crate) replica: Replica<OnDisk<ObjectState>>,
    slots: Vec<Slot>,
}

#[derive(Default)]
struct Slot {
    delegation: Mutex<Option<Arc<Delegation>>>,
    locks: Locks,
    /// Each request that releases a lock holds this in shared mode. The next owner must not inherit
    /// a lock whose release is under way here.
    releasing: RwLock<()>,
    alarms_changed: Notify,
}

impl Slot {
    fn delegation(&self) -> MutexGuard<'_, Option<Arc<Delegation>>> {
        self.delegation
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Primary {
    pub(crate) fn new(replica: Replica<OnDisk<ObjectState>>) -> Self {
        let slots = replica
            .cluster()
            .topology()
            .partitions()
            .map(|_| Slot::default())
            .collect();
        Self { replica, slots }
    }

    pub(crate) fn begin_loan(&self, delegation: &Arc<Delegation>) {
        *self.slots[delegation.partition().index()].delegation() = Some(Arc::clone(delegation));
    }

    /// Ends the loan and the locks of `partition`, and returns their holders.
    pub(crate) fn end_loan(&self, partition: PartitionId) -> Vec<(ObjectId, String)> {
        let slot = &self.slots[partition.index()];
        slot.delegation().take();
        slot.locks.clear(self.replica.cluster().now())
    }

    /// Like [`Self::end_loan`], but first waits for the writes in progress.
    pub(crate) async fn finish_loan(&self, partition: PartitionId) -> Vec<(ObjectId, String)> {
        let _exclusive = self.slots[partition.index()].releasing.write().await;
        self.end_loan(partition)
    }

    /// Fails if the locks of `partition` are on another node, or on their way there.
    fn check_serving(&self, partition: PartitionId) -> Result<(), ObjectError> {
        let is_owner = || {
            let view = self.replica.cluster().log_view();
            view.topology.is_primary(partition) && view.state.handover(partition).is_none()
        };
        if self.slots[partition.index()].delegation().is_some() || is_owner() {
            return Ok(());
        }
        Err(ObjectError::NoPrimary(format!(
            "partition {partition} is changing its owner"
        )))
    }

    /// Returns the signal that wakes the job that delivers the alarms of `partition`.
    pub(crate) fn alarms_changed(&self, partition: PartitionId) -> &Notify {
        &self.slots[partition.index()].alarms_changed
    }

    pub(crate) async fn serve(
        &self,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, ObjectError> {
        let locks = &self.slots[partition.index()].locks;
        if !matches!(request, Request::Inherit(_)) {
            self.check_serving(partition)?;
        }
        match request {
            Request::Read {
                object,
                request_id,
                lock,
            } => {
                let id = object.clone();
                let reading = self.read(partition, move |data| {
                    state::read(data, &id, request_id.as_deref())
                });
                self.after_locking(partition, &object, lock, reading)
                    .await
                    .map(Response::Read)
            }
            Request::ReadResponse { request, lock } => {
                let (object, id) = receipts::of_response(&request);
                let reading =
                    self.read(partition, move |data| receipts::written(data, &object, &id));
                self.after_locking(partition, &request, lock, reading)
                    .await
                    .map(Response::Remembered)
            }
            Request::Recall { object, request_id } => {
                let recall = move |data: &DiskView| receipts::written(data, &object, &request_id);
                self.read(partition, recall).await.map(Response::Remembered)
            }
            Request::List {
                prefix,
                after,
                limit,
            } => {
                let list = move |data: &DiskView| state::list(data, &prefix, after.as_ref(), limit);
                self.read(partition, list).await.map(Response::Page)
            }
            Request::Write { change, lock } => {
                let unlock = lock.map(|lock| (change.object.clone(), lock));
                let op = if change.request_id.is_some() {
                    Op::PackedChange(change)
                } else {
                    Op::Change(change)
                };
                self.then_unlock(partition, unlock, self.write(partition, op))
                    .await
            }
            Request::Apply { op, unlock } => {
                self.then_unlock(partition, unlock, self.write(partition, op))
                    .await
            }
            Request::Unlock { object, lock } => {
                self.then_unlock(partition, Some((object, lock)), async {
                    Ok(Response::Unlocked)
                })
                .await
            }
            Request::Renew(holders) | Request::Inherit(holders) => {
                for (object, lock) in &holders {
                    locks.renew(object, lock, self.replica.cluster().now());
                }
                Ok(Response::Renewed)
            }
        }
    }

    /// Runs `reading` once the caller with the id `lock` holds the object's lock. The caller keeps
    /// the lock afterwards.
    async fn after_locking<T>(
        &self,
        partition: PartitionId,
        object: &ObjectId,
        lock: Option<String>,
        reading: impl Future<Output = Result<T, ObjectError>>,
    ) -> Result<T, ObjectError> {
        let Some(lock) = lock else {
            return reading.await;
        };
        let turn = self
            .lock(&self.slots[partition.index()].locks, object, &lock)
            .await?;
        self.check_serving(partition)?;
        let found = reading.await?;
        turn.keep();
        Ok(found)
    }

    /// Runs `writing`, and releases a lock unless the request will be sent again.
    async fn then_unlock(
        &self,
        partition: PartitionId,
        unlock: Option<(ObjectId, String)>,
        writing: impl Future<Output = Result<Response, ObjectError>>,
    ) -> Result<Response, ObjectError> {
        let Some((object, lock)) = unlock else {
            return writing.await;
        };
        let slot = &self.slots[partition.index()];
        let _shared = slot.releasing.read().await;
        self.check_serving(partition)?;
        let turn = slot.locks.resume(&object, &lock);
        let result = writing.await;
        if matches!(result, Err(ObjectError::NoPrimary(_))) {
            turn.keep();
        }
        result
    }

    async fn lock<'a>(
        &self,
        locks: &'a Locks,
        object: &'a ObjectId,
        id: &'a str,
    ) -> Result<Turn<'a>, ObjectError> {
        let acquiring = locks.acquire(object, id, || self.replica.cluster().now());
        let turn = timeout(LOCK_TIMEOUT, acquiring).await.map_err(|_| {
            ObjectError::Unavailable(format!(
                "other callers have held the lock of the object for {LOCK_TIMEOUT:?}"
            ))
        })?;
        turn.ok_or_else(|| {
            ObjectError::NoPrimary(String::from(
                "the ownership has ended during the wait for the lock",
            ))
        })
    }

    async fn read<T: Send + 'static>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&DiskView) -> Result<T, ObjectError> + Send + 'static,
    ) -> Result<T, ObjectError> {
        let reading = Box::pin(self.replica.read_blocking(partition, Fresh::Latest, read));
        self.as_owner(partition, reading).await?
    }

    async fn write(&self, partition: PartitionId, op: Op) -> Result<Response, ObjectError> {
        let alarm = match &op {
            Op::Change(change) | Op::PackedChange(change) => change.alarm,
            _ => AlarmChange::Keep,
        };
        let alarm_in = match alarm {
            AlarmChange::Keep | AlarmChange::Cancel => Duration::MAX,
            AlarmChange::At(at) => at.saturating_since(self.replica.cluster().wall()),
            AlarmChange::After(millis) => Duration::from_millis(millis),
        };
        let writing = Box::pin(self.replica.write(partition, op));
        let written = self.as_owner(partition, writing).await?;
        if alarm_in <= ALARM_SCAN_INTERVAL {
            self.alarms_changed(partition).notify_one();
        }
        Ok(Response::Written(written.answer))
    }

    /// Runs `call` under the loan of `partition`, if there is one.
    async fn as_owner<T>(
        &self,
        partition: PartitionId,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let delegation = self.slots[partition.index()].delegation().clone();
        match delegation {
            Some(delegation) => delegation.within(call).await,
            None => call.await,
        }
    }
}
