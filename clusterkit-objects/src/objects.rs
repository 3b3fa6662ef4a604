//! [`Objects`]: access to the objects of the whole cluster from any node. The module `primary`
//! serves each request, and `forward` sends it there if the primary is on another node.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use clusterkit::delegation::Delegation;
use clusterkit::id::PartitionId;
use clusterkit::{ClusterKit, Options};
use clusterkit_core::planted;
use clusterkit_replica::internal::with_timers_that_forget_ids;
use clusterkit_replica::{Error, OnDisk, Replica};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::forward::{Forwarder, PROTOCOL, Receiver, unexpected};
use crate::model::{
    AlarmRepair, ObjectAlarm, ObjectChange, ObjectError, ObjectId, ObjectPage, ObjectRead,
    ObjectWritten, Remembered,
};
use crate::primary::{Primary, Request, Response};
use crate::state::Op;

/// How long a request keeps trying to reach its primary, as a forwarded request does, and the
/// interval between the attempts.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(5);
const ROUTE_BACKOFF: Duration = Duration::from_millis(50);

/// How long the renewal or the handover of locks may take. Neither is needed for safety.
const LOCKS_TIMEOUT: Duration = Duration::from_secs(2);

/// A node with durable objects. Clones share it.
#[derive(Clone)]
pub struct Objects {
    pub(crate) primary: Arc<Primary>,
    forwarder: Arc<Forwarder>,
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Objects").field(self.cluster()).finish()
    }
}

impl Objects {
    /// Opens the store in the data directory, and starts the node.
    ///
    /// # Errors
    /// The same errors as [`Replica::start`].
    pub async fn start(options: Options) -> Result<Self, Error> {
        let store = with_timers_that_forget_ids(OnDisk::open(&options).await?);
        let started = Arc::new(OnceLock::new());
        let options = options.answer(PROTOCOL, Receiver(Arc::clone(&started)));
        let primary = Arc::new(Primary::new(Replica::start(options, store).await?));
        let _ = started.set(Arc::downgrade(&primary));
        let forwarder = Arc::new(Forwarder::new(primary.replica.cluster()));
        Ok(Self { primary, forwarder })
    }

    /// Returns the node.
    pub fn cluster(&self) -> &ClusterKit {
        self.primary.replica.cluster()
    }

    /// Stops the node, and flushes the WAL.
    ///
    /// # Errors
    /// The node had stopped because its WAL or its store has failed.
    pub async fn shutdown(&self) -> io::Result<()> {
        self.primary.replica.shutdown().await;
        self.primary.replica.check_storage()
    }

    /// Serves the partition of `delegation` under that delegated ownership, even while a handover
    /// is waiting.
    pub fn lend(&self, delegation: &Arc<Delegation>) -> Loan<'_> {
        self.primary.begin_loan(delegation);
        Loan {
            objects: self,
            partition: delegation.partition(),
        }
    }

    /// Reads `object`. If `lock` is given, first waits until the caller with that id holds the
    /// object's lock.
    ///
    /// # Errors
    /// The primary has not served the request.
    pub async fn read(
        &self,
        object: ObjectId,
        request_id: Option<String>,
        lock: Option<String>,
    ) -> Result<ObjectRead, ObjectError> {
        match self
            .send(
                self.partition(&object),
                Request::Read {
                    object,
                    request_id,
                    lock,
                },
            )
            .await?
        {
            Response::Read(found) => Ok(found),
            _ => Err(unexpected()),
        }
    }

    /// Applies `change`, and releases the `lock`. Returns `None` if a condition does not hold. A
    /// retry with the same request id must have the same value, unless `is_computed` says that each
    /// attempt computes the value anew.
    ///
    /// # Errors
    /// Only after [`ObjectError::Unknown`] may the change have been written.
    pub async fn write(
        &self,
        change: ObjectChange,
        lock: Option<String>,
        is_computed: bool,
    ) -> Result<Option<ObjectWritten>, ObjectError> {
        let request = Request::Write {
            change: change.clone(),
            lock,
        };
        let Response::Written(written) = self.send(self.partition(&change.object), request).await?
        else {
            return Err(unexpected());
        };
        planted!(ObjectTakesAnyRepeat => return Ok(written));
        if written.is_some_and(|written| written.is_replay) {
            self.check_repeat(change, is_computed).await?;
        }
        Ok(written)
    }

    /// Refuses a `change` that differs from the first change with its request id. If `is_computed`
    /// says that the value was computed from a read, only the method is compared, because a handler
    /// that repeats the same request may compute a different timestamp.
    async fn check_repeat(
        &self,
        change: ObjectChange,
        is_computed: bool,
    ) -> Result<(), ObjectError> {
        let recalled = self.recall(change.object, change.request_id.unwrap_or_default());
        let other = match (recalled.await, change.value) {
            (Ok(Remembered::Deletion), Some(_))
            | (Ok(Remembered::Value(_)) | Err(ObjectError::Displaced), None) => "method",
            (Ok(Remembered::Value(first)), Some(value)) if !is_computed && first != value => "body",
            (Ok(_) | Err(ObjectError::Displaced), _) => return Ok(()),
            // Any error other than `Unknown` would wrongly tell the caller that nothing was
            // written.
            (Err(error), _) => return Err(ObjectError::Unknown(error.to_string())),
        };
        Err(ObjectError::OtherRequest(other.to_owned()))
    }

    /// Releases the `lock` without a change.
    ///
    /// # Errors
    /// The primary has not served the request.
    pub async fn unlock(&self, object: ObjectId, lock: String) -> Result<(), ObjectError> {
        self.send(self.partition(&object), Request::Unlock { object, lock })
            .await
            .map(drop)
    }

    /// Extends the locks of these holders. A lock is not extended if its primary does not respond
    /// in time.
    pub async fn renew(&self, holders: Vec<(ObjectId, String)>) {
        let mut by_partition = BTreeMap::<_, Vec<_>>::new();
        for holder in holders {
            by_partition
                .entry(self.partition(&holder.0))
                .or_default()
                .push(holder);
        }
        let renewals = by_partition
            .into_iter()
            .map(|(partition, holders)| self.send(partition, Request::Renew(holders)));
        let _ = timeout(LOCKS_TIMEOUT, join_all(renewals)).await;
    }

    /// Returns what the change of `object` with this id has written.
    ///
    /// # Errors
    /// The primary has not served the request.
    pub async fn recall(
        &self,
        object: ObjectId,
        request_id: String,
    ) -> Result<Remembered, ObjectError> {
        self.remembered(
            self.partition(&object),
            Request::Recall { object, request_id },
        )
        .await
    }

    /// Returns the stored response to a request, whose request id is the name part of `request`.
    /// `lock` refers to the lock of the object `request`.
    ///
    /// # Errors
    /// The primary has not served the request.
    pub async fn response(
        &self,
        request: ObjectId,
        lock: Option<String>,
    ) -> Result<Remembered, ObjectError> {
        self.remembered(
            self.partition(&request),
            Request::ReadResponse { request, lock },
        )
        .await
    }

    async fn remembered(
        &self,
        partition: PartitionId,
        request: Request,
    ) -> Result<Remembered, ObjectError> {
        match self.send(partition, request).await? {
            Response::Remembered(found) => Ok(found),
            _ => Err(unexpected()),
        }
    }

    /// Stores the `response` to `request` for as long as request ids are remembered, and releases
    /// the `lock`.
    ///
    /// # Errors
    /// The response may or may not be kept.
    pub async fn keep_response(
        &self,
        request: ObjectId,
        response: Bytes,
        lock: Option<String>,
    ) -> Result<(), ObjectError> {
        let partition = self.partition(&request);
        let unlock = lock.map(|lock| (request.clone(), lock));
        let op = Op::Respond { request, response };
        self.send(partition, Request::Apply { op, unlock })
            .await
            .map(drop)
    }

    /// Retries or cancels the alarm of `object`. Returns false if it has none.
    ///
    /// # Errors
    /// The repair may or may not be applied.
    pub async fn repair_alarm(
        &self,
        object: ObjectId,
        repair: AlarmRepair,
    ) -> Result<bool, ObjectError> {
        let found = self.read(object.clone(), None, None).await?.object;
        let Some(alarm) = found.and_then(|found| found.alarm) else {
            return Ok(false);
        };
        let partition = self.partition(&object);
        let due = alarm.at.max(self.cluster().wall());
        let op = match repair {
            AlarmRepair::Retry => Op::Reschedule {
                object,
                alarm: ObjectAlarm {
                    due,
                    strikes: 0,
                    ..alarm
                },
            },
            AlarmRepair::Cancel => Op::Rang {
                object,
                set_by: alarm.set_by,
                retry_at: None,
            },
        };
        self.apply(partition, op).await.map(|()| true)
    }

    /// Sends `op` to the primary, which applies it.
    pub(crate) async fn apply(&self, partition: PartitionId, op: Op) -> Result<(), ObjectError> {
        self.send(partition, Request::Apply { op, unlock: None })
            .await
            .map(drop)
    }

    /// Applies `op` if this node is the primary.
    pub(crate) async fn apply_here(
        &self,
        partition: PartitionId,
        op: Op,
    ) -> Result<(), ObjectError> {
        Box::pin(
            self.primary
                .serve(partition, Request::Apply { op, unlock: None }),
        )
        .await
        .map(drop)
    }

    /// Returns up to `limit` objects that follow `after`, and whose keys begin with `prefix`.
    ///
    /// # Errors
    /// The primary of a partition has not served the request.
    pub async fn list(
        &self,
        prefix: &str,
        mut after: Option<ObjectId>,
        limit: usize,
    ) -> Result<ObjectPage, ObjectError> {
        let first = after.as_ref().map_or(0, |after| self.partition(after).0);
        let mut page = ObjectPage::default();
        for partition in (first..self.cluster().topology().partition_count()).map(PartitionId) {
            let request = Request::List {
                prefix: prefix.to_owned(),
                after: after.take(),
                limit: limit - page.objects.len(),
            };
            let Response::Page(part) = self.send(partition, request).await? else {
                return Err(unexpected());
            };
            page.objects.extend(part.objects);
            if part.has_more {
                page.has_more = true;
                break;
            }
        }
        Ok(page)
    }

    fn partition(&self, object: &ObjectId) -> PartitionId {
        self.cluster().partition(object.key.as_bytes())
    }

    /// Sends `request` to the primary of `partition`, and retries across a failover.
    async fn send(
        &self,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, ObjectError> {
        let node = self.cluster();
        let mut deadline = None;
        loop {
            let epoch = node.topology().epoch();
            let result = match node.primary(partition) {
                Some(primary) if primary.id == *node.node_id() => {
                    self.primary.serve(partition, request.clone()).await
                }
                Some(primary) => Box::pin(self.forwarder.send(&primary, partition, &request)).await,
                None => Err(ObjectError::NoPrimary(format!(
                    "partition {partition} has no primary"
                ))),
            };
            if !matches!(result, Err(ObjectError::NoPrimary(_)))
                || node.now() >= *deadline.get_or_insert_with(|| node.now() + ROUTE_TIMEOUT)
            {
                return result;
            }
            let _ = timeout(ROUTE_BACKOFF, node.changed(epoch)).await;
        }
    }
}

/// While a loan exists, the requests for its partition run under the ownership that was delegated
/// to the application. A handover waits for the application's handlers and for its hook `release`,
/// so these must still reach their objects.
#[derive(Debug)]
#[must_use = "dropping it ends the loan, and the locks of the partition"]
pub struct Loan<'a> {
    objects: &'a Objects,
    partition: PartitionId,
}

impl Loan<'_> {
    /// Ends the loan, and sends the locks to the next owner, so that their holders can finish.
    /// Returns whether the next owner has received all locks.
    pub async fn hand_over(self) -> bool {
        let Objects { primary, forwarder } = self.objects;
        let partition = self.partition;
        let handing_over = async {
            let holders = primary.finish_loan(partition).await;
            planted!(HandoverDropsLocks => return Some(()));
            if holders.is_empty() {
                return Some(());
            }
            let view = self.objects.cluster().log_view();
            let planned = view
                .state
                .handover(partition)
                .and_then(|open| view.state.node(open.successor));
            let successor = planned
                .cloned()
                .or_else(|| self.objects.cluster().primary(partition))?;
            if successor.id == *self.objects.cluster().node_id() {
                return None;
            }
            Box::pin(forwarder.send(&successor, partition, &Request::Inherit(holders)))
                .await
                .ok()
                .map(drop)
        };
        timeout(LOCKS_TIMEOUT, handing_over).await == Ok(Some(()))
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.objects.primary.end_loan(self.partition);
    }
}
