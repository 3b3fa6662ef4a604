//! [`Peers`]: the messages between nodes, and the ways to send them.
//!
//! This folder owns, for each peer, the outbox and the queue of follow requests. It uses only the
//! `Host`, and touches no replica: `replication` decides what is sent, and handles what arrives.

pub(crate) mod envelope;
mod follows;
pub(crate) mod outbox;
pub(crate) mod queries;
pub(crate) mod relay;
pub(crate) mod stream;
pub(crate) mod window;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use clusterkit::id::{Epoch, PartitionId, RaftId};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::time::Instant;
use tokio::sync::{mpsc, oneshot};

use self::envelope::{Follow, Request, Response};
use self::outbox::{Offer, Outbox};
use crate::host::Host;
use crate::protocol::NotFollowed;

/// A follow request that waits for the next batch, and the channel for its result: see `follows`.
type QueuedFollow = (Follow, oneshot::Sender<Result<Epoch, NotFollowed>>);

type Outboxes = BTreeMap<RaftId, Arc<Outbox>>;

type StartSender = Box<dyn Fn(RaftId, Arc<Outbox>, mpsc::Receiver<Offer>) + Send + Sync>;

pub(crate) struct Peers {
    host: Arc<Host>,
    start_sender: OnceLock<StartSender>,
    outboxes: Mutex<Outboxes>,
    follow_queues: Mutex<BTreeMap<RaftId, mpsc::Sender<QueuedFollow>>>,
}

impl Peers {
    pub(crate) fn new(host: &Arc<Host>) -> Arc<Self> {
        Arc::new(Self {
            host: Arc::clone(host),
            start_sender: OnceLock::new(),
            outboxes: Mutex::default(),
            follow_queues: Mutex::default(),
        })
    }

    /// Sends `request` to the member `to`.
    pub(crate) async fn request(
        &self,
        to: RaftId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, String> {
        relay::send(&self.host, to, request, timeout).await
    }

    /// Sets the function that starts the task of each new outbox. `start` must hold no strong
    /// reference to this value.
    pub(crate) fn on_new_outbox(
        &self,
        start: impl Fn(RaftId, Arc<Outbox>, mpsc::Receiver<Offer>) + Send + Sync + 'static,
    ) {
        let _ = self.start_sender.set(Box::new(start));
    }

    fn outboxes(&self) -> MutexGuard<'_, Outboxes> {
        self.outboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the outbox for `node`, whose task runs from the first call on.
    fn outbox<'a>(&self, outboxes: &'a mut Outboxes, node: RaftId) -> &'a Outbox {
        outboxes.entry(node).or_insert_with(|| {
            let (outbox, offers) = Outbox::new();
            let outbox = Arc::new(outbox);
            let start = self.start_sender.get();
            let start = start.expect("invariant: the engine has set a sender");
            start(node, Arc::clone(&outbox), offers);
            outbox
        })
    }

    /// Puts `partition` into the outbox for each of `nodes`.
    pub(crate) fn schedule(&self, nodes: impl Iterator<Item = RaftId>, partition: PartitionId) {
        let mut outboxes = None;
        for node in nodes {
            let outboxes = outboxes.get_or_insert_with(|| self.outboxes());
            self.outbox(outboxes, node).due.add([partition]);
        }
    }

    pub(crate) fn offer(&self, node: RaftId, offer: Offer) {
        self.outbox(&mut self.outboxes(), node).offer(offer);
    }

    /// Returns the peers with an outstanding request, and since when they have not responded.
    pub(crate) fn unresponsive_since(&self) -> BTreeMap<RaftId, Instant> {
        let outboxes = self.outboxes();
        let peers = outboxes.iter();
        peers
            .filter_map(|(node, outbox)| Some((*node, outbox.unresponsive_since()?)))
            .collect_tree()
    }
}
