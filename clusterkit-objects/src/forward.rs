//! [`Forwarder`]: sends a request to the primary on another node, where a [`Receiver`] takes it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use clusterkit::ClusterKit;
use clusterkit::cluster::Node;
use clusterkit::error::RpcError;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit::options::Answerer;
use clusterkit_base::codec;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::locks::Locks;
use crate::model::ObjectError;
use crate::primary::{LOCK_TIMEOUT, Primary, Request, Response};
use crate::records::encode;

pub(crate) const PROTOCOL: &str = "objects";

/// How long the primary may take to respond: it waits for the lock, and then for its replica.
const RESPONSE_TIMEOUT: Duration = LOCK_TIMEOUT.saturating_add(Duration::from_secs(10));

/// How long to keep waiting for a response once the node that was asked is no longer the primary.
/// After a handover, the response is already on its way.
const DEPOSED_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of requests in flight to one node. It applies separately to requests that
/// wait for a lock and to all other requests. A node has 128 connections for its messages to a
/// peer. Waiters must leave some connections for the write that they wait for, and writes must
/// leave some for their replication.
const IN_FLIGHT_MAX: usize = 48;

pub(crate) struct Forwarder {
    node: ClusterKit,
    /// One semaphore for each peer and each class of request: requests that wait for a lock, and
    /// requests that do not.
    permits: Mutex<BTreeMap<(RaftId, bool), Arc<Semaphore>>>,
    /// Lets only one caller at a time wait at the primary for an object, so that a contended object
    /// uses only one permit.
    waiters: Locks,
}

impl Forwarder {
    pub(crate) fn new(node: &ClusterKit) -> Self {
        Self {
            node: node.clone(),
            permits: Mutex::default(),
            waiters: Locks::default(),
        }
    }

    pub(crate) async fn send(
        &self,
        primary: &Node,
        partition: PartitionId,
        request: &Request,
    ) -> Result<Response, ObjectError> {
        let id = &primary.id;
        let mut is_sent = false;
        let admitting = async {
            let turn = match request.awaited_lock() {
                Some((object, lock)) => {
                    Some(self.waiters.acquire(object, lock, || self.node.now()).await)
                }
                None => None,
            };
            (
                self.permits(primary.raft_id, turn.is_some())
                    .acquire_owned()
                    .await,
                turn,
            )
        };
        let asking = async {
            let _admitted = timeout(LOCK_TIMEOUT, admitting).await.ok()?;
            is_sent = true;
            let message = encode(&(partition, request)).into();
            Some(
                self.node
                    .ask_or_relay(primary.raft_id, PROTOCOL, message, RESPONSE_TIMEOUT)
                    .await,
            )
        };
        let response = tokio::select! {
            biased;
            response = asking => response,
            () = self.deposed(primary, partition) =>
                Some(Err(RpcError::Unanswered(String::from("it is no longer the primary")))),
        };
        let may_have_written = is_sent && matches!(request, Request::Write { .. });
        match response {
            Some(Ok(response)) => codec::decode("response", &response).map_err(|_| unexpected())?,
            Some(Err(error)) if may_have_written && !matches!(error, RpcError::NotDelivered(_)) => {
                Err(ObjectError::Unknown(format!("{id}: {error}")))
            }
            Some(Err(error)) => Err(ObjectError::NoPrimary(format!("{id}: {error}"))),
            None => Err(ObjectError::Unavailable(format!(
                "the request has waited {LOCK_TIMEOUT:?} for earlier ones to {id}"
            ))),
        }
    }

    fn permits(&self, peer: RaftId, waits: bool) -> Arc<Semaphore> {
        let mut permits = self.permits.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(
            permits
                .entry((peer, waits))
                .or_insert_with(|| Arc::new(Semaphore::new(IN_FLIGHT_MAX))),
        )
    }

    async fn deposed(&self, primary: &Node, partition: PartitionId) {
        let mut topology = self.node.topology();
        while topology
            .primary(partition)
            .is_some_and(|current| current.id == primary.id)
        {
            topology = self.node.changed(topology.epoch()).await;
        }
        sleep(DEPOSED_TIMEOUT).await;
    }
}

pub(crate) fn unexpected() -> ObjectError {
    ObjectError::Unknown(String::from(
        "the response of the primary does not fit the request",
    ))
}

/// Serves the requests of other nodes. The node owns the receiver, so a strong reference to the
/// primary would keep the store open forever.
pub(crate) struct Receiver(pub(crate) Arc<OnceLock<Weak<Primary>>>);

#[async_trait::async_trait]
impl Answerer for Receiver {
    fn accepts_relayed(&self) -> bool {
        true
    }

    async fn answer(&self, _from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let (partition, request): (PartitionId, _) =
            codec::decode("request", &message).map_err(|error| error.to_string())?;
        let primary = self.0.get().and_then(Weak::upgrade);
        let response = match primary
            .filter(|primary| partition.0 < primary.replica.cluster().topology().partition_count())
        {
            Some(primary) => primary.serve(partition, request).await,
            None => Err(ObjectError::NoPrimary(format!(
                "the primary of partition {partition} is not running"
            ))),
        };
        Ok(encode(&response).into())
    }
}
