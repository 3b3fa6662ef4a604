//! [`Shared`]: what the tasks of one open log have in common, and how they wait for each other.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clusterkit_base::clock;
use clusterkit_base::engine::EngineContext;
use clusterkit_core::command::{Applied, Rejected};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::RaftId;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use super::known::{Known, Replica};
use super::layout::Keys;
use super::link::{Link, RETRY_TIMEOUT};
use crate::client::EtcdClient;
use crate::client::messages::Compare;

/// The result of applying an entry.
pub(super) type Outcome = Result<Applied, Rejected>;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) context: EngineContext,
    pub(super) keys: Keys,
    pub(super) link: Link,
    /// A unique name for this process, which distinguishes the keys that it writes from the keys of
    /// all other processes.
    pub(super) process: String,
    /// Asks the follower to check at once whether it has missed something.
    pub(super) hurry: Notify,
    /// Cancelled by a shutdown or a failure.
    pub(super) stop: CancellationToken,
    pub(super) failure: watch::Sender<Option<String>>,
    /// Rises with every proposal of the leader whose outcome is unknown.
    pub(super) round: AtomicU64,
    next_id: AtomicU64,
    known: watch::Sender<Arc<Known>>,
    publishing: Mutex<Publishing>,
    /// The proposers that wait for their entry, by its id.
    waiters: Mutex<BTreeMap<String, oneshot::Sender<Outcome>>>,
}

#[derive(Debug, Default)]
struct Publishing {
    me: Option<RaftId>,
    /// Whether the local state has entries that must not be published yet.
    is_applying: bool,
}

impl Shared {
    pub(super) fn new(client: EtcdClient, prefix: &str, context: EngineContext) -> Self {
        let disk = context.disk;
        let incarnation = context.incarnation;
        let seed = format!("{disk} {incarnation} {}", fastrand::u64(..));
        Self {
            keys: Keys::new(prefix),
            link: Link::new(client, context.election_timeout),
            process: format!("{:016x}", xxh3_64(seed.as_bytes())),
            hurry: Notify::new(),
            stop: CancellationToken::new(),
            failure: watch::Sender::default(),
            round: AtomicU64::new(0),
            next_id: AtomicU64::new(0),
            known: watch::Sender::default(),
            publishing: Mutex::default(),
            waiters: Mutex::default(),
            context,
        }
    }

    /// Returns a unique id for an entry or a blob.
    pub(super) fn next_id(&self) -> String {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        format!("{}-{number:x}", self.process)
    }

    pub(super) fn known(&self) -> Arc<Known> {
        Arc::clone(&self.known.borrow())
    }

    /// Returns the comparisons that check that the log in etcd continues the log of `known`.
    pub(super) fn guard(&self, known: &Known) -> Vec<Compare> {
        self.keys
            .guard(known.log.root.as_ref(), &known.log.position)
    }

    /// Returns the current view of the log, or an error if the log is halted.
    pub(super) async fn running(&self) -> Result<Arc<Known>, ProposeError> {
        // Wait first to avoid a busy loop: callers retry at once after `NoLeader`.
        let running = self.until(|known| !known.is_halted());
        let _ = timeout(self.link.timeout, running).await;
        let known = self.known();
        match known.halt(&self.keys.prefix) {
            Some(reason) => Err(ProposeError::NoLeader { reason }),
            None => Ok(known),
        }
    }

    /// Waits until `is_met` holds for the view of the log.
    pub(super) async fn until(&self, is_met: impl Fn(&Known) -> bool) -> Arc<Known> {
        let mut changes = self.known.subscribe();
        let met = changes.wait_for(|known| is_met(known)).await;
        Arc::clone(&met.expect("invariant: the sender lives as long as `self`"))
    }

    /// Waits until `is_met` holds, which must depend on a change that is already in etcd. Returns
    /// `None` after a timeout.
    pub(super) async fn catch_up(&self, is_met: impl Fn(&Known) -> bool) -> Option<Arc<Known>> {
        self.hurrying(self.until(is_met)).await
    }

    /// Waits for `event`, which the follower causes. While the event is late, the follower is asked
    /// to poll instead of relying on its watch.
    pub(super) async fn hurrying<T>(&self, event: impl Future<Output = T>) -> Option<T> {
        let deadline = clock::now() + RETRY_TIMEOUT;
        let mut event = std::pin::pin!(event);
        while clock::now() < deadline {
            match timeout(self.context.heartbeat, &mut event).await {
                Ok(value) => return Some(value),
                Err(_) => self.hurry.notify_one(),
            }
        }
        None
    }

    /// Returns the error for a request that has changed nothing, because this node is behind the
    /// log.
    pub(super) fn behind(&self) -> ProposeError {
        let reason = self.outage();
        let reason = reason.unwrap_or_else(|| String::from("this node is behind the log in etcd"));
        ProposeError::NoLeader { reason }
    }

    pub(super) fn outage(&self) -> Option<String> {
        let failure = self.failure.borrow().clone();
        failure
            .or_else(|| self.link.outage())
            .or_else(|| self.known().halt(&self.keys.prefix))
    }

    /// Suspends the publication of views until the next [`publish`](Self::publish). Called before
    /// the local state changes.
    pub(super) fn begin_applying(&self) {
        lock(&self.publishing).is_applying = true;
    }

    /// Publishes the local state, which corresponds to `log`.
    pub(super) fn publish(&self, log: Replica) {
        let mut publishing = lock(&self.publishing);
        publishing.is_applying = false;
        self.publish_locked(log, publishing.me);
    }

    /// Records that this process is the member `me`.
    pub(super) fn belongs(&self, me: RaftId) {
        lock(&self.publishing).me = Some(me);
        self.republish();
    }

    /// Stops the tasks. The view has no leader from then on.
    pub(super) fn shut_down(&self) {
        self.stop.cancel();
        self.republish();
    }

    /// Stops the tasks, because this process cannot follow the log.
    pub(super) fn fail(&self, reason: String) {
        self.failure
            .send_modify(|failure| _ = failure.get_or_insert(reason));
        self.stop.cancel();
    }

    fn republish(&self) {
        let publishing = lock(&self.publishing);
        if !publishing.is_applying {
            self.publish_locked(self.known().log.clone(), publishing.me);
        }
    }

    fn publish_locked(&self, log: Replica, me: Option<RaftId>) {
        let local = &self.context.state;
        let state = self.context.state.state();
        let node = me.and_then(|me| state.node(me));
        if let Some(other) = node.filter(|node| node.disk != self.context.disk) {
            return self.fail(format!(
                "member {} is node `{}` with another data directory: this node joined a log that \
                 etcd no longer has, and must join again as a new node",
                other.raft_id, other.id
            ));
        }
        let known = Known::new(log, state, me, self.context.incarnation);
        let leader = known.leader().filter(|_| !self.stop.is_cancelled());
        let term = known.term();
        let is_leader = leader.is_some() && leader == me;
        // A task that is woken by either `known` or the node's view must find the other one current
        // too. The view is published while `known` is locked, because the view is read without
        // waiting.
        self.known.send_modify(|current| {
            *current = Arc::new(known);
            local.publish(leader, term, is_leader);
        });
    }

    /// Registers for the outcome of the entry `id`.
    pub(super) fn expect(&self, id: &str) -> oneshot::Receiver<Outcome> {
        let (sender, receiver) = oneshot::channel();
        let mut waiters = lock(&self.waiters);
        waiters.retain(|_, waiter| !waiter.is_closed());
        waiters.insert(id.to_owned(), sender);
        receiver
    }

    /// Passes the outcome of the entry `id` to its proposer.
    pub(super) fn resolve(&self, id: &str, outcome: Outcome) {
        if let Some(waiter) = lock(&self.waiters).remove(id) {
            // The proposer may have timed out.
            let _ = waiter.send(outcome);
        }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
