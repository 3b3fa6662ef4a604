//! [`OwnedKey`], and the functions that end a handler and its streams together with the ownership.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use clusterkit_base::tasks::TaskSet;
use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_core::lease::OwnershipToken;
use clusterkit_http::tower::proxy::StreamSlots;
use futures_util::FutureExt;
use futures_util::future::maybe_done;
use tokio::time::sleep;

use super::RETRY_PAUSE;
use crate::ownership::lease::OwnershipManager;
use crate::ownership::work::Owned;

/// How long a stream may go on after [`OwnedKey::releasing`]. New requests to the partition wait
/// that long.
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(500);

/// The nodes of this process that have an `OwnerLayer`. An [`OwnedKey`] is `Copy`, so it finds its
/// node here.
static NODES: Mutex<Vec<Arc<Streams>>> = Mutex::new(Vec::new());

/// The ownership of the key of a request, for its handler: see [`OwnerLayer`](super::OwnerLayer).
///
/// It is an extension of the request. With the feature `axum`, a handler can take it as an
/// argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnedKey(Held);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    token: OwnershipToken,
    /// [`Streams::number`] of the node.
    node: u64,
}

impl OwnedKey {
    /// Returns the partition of the key.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.0.token.partition()
    }

    /// Returns the epoch of the ownership, which is the fencing token. Storage that several nodes
    /// can write to should refuse a write whose epoch is lower than one that it has seen.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.0.token.epoch()
    }

    /// Waits until another node wants to take over the partition, this node begins to shut down, or
    /// the ownership is [`lost`](Self::lost). Before a planned change, a stream or an upgraded
    /// connection then has half a second to say goodbye.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn releasing(self) {
        if let Some(owned) = self.owned() {
            tokio::select! {
                () = owned.releasing() => {}
                () = owned.lost() => {}
            }
        }
    }

    /// Waits until the ownership has ended, or its lease has expired. Streams and upgraded
    /// connections are aborted then. Drop what this node keeps in memory about the key: another
    /// owner may change it.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn lost(self) {
        if let Some(owned) = self.owned() {
            owned.lost().await;
        }
    }

    fn owned(self) -> Option<Owned> {
        let nodes = lock(&NODES);
        let node = nodes.iter().find(|streams| streams.number == self.0.node)?;
        Some(Owned::new(node.ownership.upgrade()?, self.0.token))
    }
}

#[cfg(feature = "axum")]
impl<S: Sync> axum_core::extract::FromRequestParts<S> for OwnedKey {
    type Rejection = (http::StatusCode, &'static str);

    async fn from_request_parts(
        head: &mut http::request::Parts,
        _: &S,
    ) -> Result<Self, Self::Rejection> {
        let missing = "this handler needs an `OwnedKey`: put its route behind an `OwnerLayer` \
                       that finds a key in the request\n";
        let found = head.extensions.get().copied();
        found.ok_or((http::StatusCode::INTERNAL_SERVER_ERROR, missing))
    }
}

/// The streams of one node, which all its layers share.
pub(super) struct Streams {
    /// Unique in the process.
    number: u64,
    ownership: Weak<OwnershipManager>,
    pub(super) slots: StreamSlots,
    /// Whether the service of the cluster port buffers every forwarded body.
    pub(super) limits_bodies: AtomicBool,
    /// The tasks of upgraded connections. They outlive their requests, and perhaps their service.
    /// Each ends when the node stops, at the latest.
    tunnels: Mutex<TaskSet<()>>,
}

impl Streams {
    pub(super) fn of(ownership: &Arc<OwnershipManager>) -> Arc<Self> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let weak = Arc::downgrade(ownership);
        let mut nodes = lock(&NODES);
        nodes.retain(|streams| streams.ownership.strong_count() > 0);
        if let Some(known) = nodes.iter().find(|streams| streams.ownership.ptr_eq(&weak)) {
            return Arc::clone(known);
        }
        let streams = Arc::new(Self {
            number: COUNT.fetch_add(1, Ordering::Relaxed),
            ownership: weak,
            slots: StreamSlots::new(&*ownership.settings.environment.network),
            limits_bodies: AtomicBool::new(false),
            tunnels: Mutex::new(TaskSet::new()),
        });
        nodes.push(Arc::clone(&streams));
        streams
    }

    pub(super) const fn key(&self, token: OwnershipToken) -> OwnedKey {
        let node = self.number;
        OwnedKey(Held { token, node })
    }

    /// Runs `tunnel` until it or `end` completes.
    pub(super) fn spawn_tunnel(
        &self,
        tunnel: impl Future<Output = ()> + Send + 'static,
        end: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut tunnels = lock(&self.tunnels);
        while let Some(Some(_)) = tunnels.join_next().now_or_never() {}
        tunnels.spawn(async move {
            tokio::select! {
                biased;
                () = end => {}
                () = tunnel => {}
            }
        });
    }
}

/// Returns a future that completes when a stream under `token` must end. From this call on, and
/// until the future is dropped or completes, a planned change of the owner waits.
pub(super) fn hold(
    ownership: &Arc<OwnershipManager>,
    token: OwnershipToken,
) -> impl Future<Output = ()> + use<> {
    // The lease may have been interrupted while the handler ran.
    let token = ownership.renew_ownership(&token).unwrap_or(token);
    let ownership = Arc::clone(ownership);
    let mut holding = Box::pin(maybe_done(async move {
        // This fails only while the node stops, when nothing waits for the work any more.
        let _running = ownership.guards.begin(&token);
        // Most responses end within this pause, and then need no subscription to the topology.
        sleep(RETRY_PAUSE).await;
        let owned = Owned::new(Arc::clone(&ownership), token);
        tokio::select! {
            () = owned.lost() => {}
            () = owned.releasing().then(|()| sleep(GOODBYE_TIMEOUT)) => {}
        }
    }));
    (&mut holding).now_or_never();
    holding
}

/// The reason why a handler is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overdue {
    /// The handler only reads, and a planned change of the owner waits for it.
    Handover,
    Lost,
}

/// Waits until a handler that began with `token` and has not responded yet should be dropped,
/// because it only keeps others waiting.
///
/// After the end of its ownership, the handler would hold the fence back for the whole cluster. A
/// handler that `only_reads` may be a long poll, so a handover waits for it no longer than for a
/// stream.
pub(super) async fn overdue(
    ownership: &OwnershipManager,
    token: OwnershipToken,
    only_reads: bool,
) -> Overdue {
    // Most responses arrive within this pause, and then need no subscription to the topology.
    sleep(GOODBYE_TIMEOUT).await;
    let control = ownership.raft.control();
    let partition = token.partition();
    let mut view = control.view();
    while view.topology.partition_epoch(partition) == token.epoch() {
        if only_reads && view.state.handover(partition).is_some() {
            sleep(GOODBYE_TIMEOUT).await;
            return Overdue::Handover;
        }
        view = control.changed_for(view.version, None).await;
    }
    Overdue::Lost
}

/// Waits until a handler that began with `token` can no longer succeed. Unlike a response stream, a
/// handler may wait for an expired lease to be renewed.
pub(super) async fn superseded(ownership: &Arc<OwnershipManager>, mut token: OwnershipToken) {
    loop {
        sleep(RETRY_PAUSE).await;
        ownership.lost(&token).await;
        match ownership.await_renewal(&token).await {
            Ok(newer) => token = newer,
            Err(_) => return,
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
