//! [`Pool`]: the connections to one address that were opened with the same expected server
//! identity.

use std::mem::DropGuard;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use tokio::runtime::{self, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::connection::Connection;
use super::error::HttpError;

/// A link, with the request heads that were already sent to its server, in the order of their ids.
#[cfg(feature = "server")]
pub(super) type PooledLink = (crate::link::Link, Vec<super::message::HttpRequest>);

pub(super) struct Pool {
    in_use: Arc<Semaphore>,
    pub(super) connections: Idle<Connection>,
    #[cfg(feature = "server")]
    pub(super) links: Idle<PooledLink>,
    #[cfg(feature = "server")]
    pub(super) offers: Mutex<Offers>,
}

impl Pool {
    pub(super) fn new(connections: usize, idle_timeout: Duration) -> Self {
        Self {
            in_use: Arc::new(Semaphore::new(connections.max(1))),
            connections: Idle::new(idle_timeout),
            #[cfg(feature = "server")]
            links: Idle::new(idle_timeout),
            #[cfg(feature = "server")]
            offers: Mutex::default(),
        }
    }

    pub(super) async fn acquire(
        &self,
        address: &str,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, HttpError> {
        let permit = timeout_at(deadline, Arc::clone(&self.in_use).acquire_owned()).await;
        let busy = || HttpError::unreachable(address, "all allowed connections to it are in use");
        permit.ok().and_then(Result::ok).ok_or_else(busy)
    }

    /// Closes the connections that have expired, and returns how many are still idle.
    pub(super) fn idle(&self) -> usize {
        let idle = self.connections.unexpired().len();
        #[cfg(feature = "server")]
        let idle = idle + self.links.unexpired().len();
        idle
    }
}

pub(super) trait Reusable {
    /// Returns whether another request can be sent. Returns `false` if the server has closed the
    /// connection.
    fn is_usable(&mut self) -> bool;
}

impl Reusable for Connection {
    fn is_usable(&mut self) -> bool {
        self.is_ready()
    }
}

/// Idle connections, the oldest first.
pub(super) struct Idle<T> {
    kept: Mutex<Vec<Kept<T>>>,
    timeout: Duration,
}

struct Kept<T> {
    connection: T,
    expiry: Instant,
    /// The runtime that polls the socket. If another runtime used the connection, each response
    /// would have to wake a second thread and wait for it.
    runtime: Option<runtime::Id>,
}

fn current_runtime() -> Option<runtime::Id> {
    Handle::try_current().ok().map(|handle| handle.id())
}

impl<T: Reusable> Idle<T> {
    fn new(timeout: Duration) -> Self {
        let kept = Mutex::default();
        Self { kept, timeout }
    }

    /// Takes the newest usable connection of the current runtime.
    pub(super) fn take(&self) -> Option<T> {
        let mut all = self.unexpired();
        let runtime = current_runtime();
        while let Some(index) = all.iter().rposition(|kept| kept.runtime == runtime) {
            let mut connection = all.remove(index).connection;
            if connection.is_usable() {
                return Some(connection);
            }
        }
        // Drop the broken connections of other runtimes, because those runtimes may have shut down.
        all.retain_mut(|kept| kept.connection.is_usable());
        None
    }

    pub(super) fn put(&self, mut connection: T) {
        if connection.is_usable() {
            lock(&self.kept).push(Kept {
                connection,
                expiry: clock::deadline(self.timeout),
                runtime: current_runtime(),
            });
        }
    }

    #[cfg(feature = "server")]
    pub(super) fn close_expired(&self) {
        drop(self.unexpired());
    }

    fn unexpired(&self) -> MutexGuard<'_, Vec<Kept<T>>> {
        let mut kept = lock(&self.kept);
        let now = clock::now();
        let expired = kept.partition_point(|kept| kept.expiry < now);
        kept.drain(..expired);
        kept
    }
}

/// How long the client stops offering links after offers that no node has responded to.
#[cfg(feature = "server")]
const OFFER_BACKOFF: Duration = Duration::from_secs(10);

/// Tracks the link offers that were sent to one address since a node last responded to an offer.
#[cfg(feature = "server")]
#[derive(Debug, Default)]
pub(super) struct Offers {
    has_begun: bool,
    paused_until: Option<Instant>,
}

#[cfg(feature = "server")]
impl Offers {
    /// Records an offer, and starts the backoff from the second offer on. A single offer without a
    /// response says nothing about the network path: its caller may have cancelled it after enough
    /// responses from other nodes.
    pub(super) fn begin(&mut self) {
        if std::mem::replace(&mut self.has_begun, true) {
            self.paused_until = Some(clock::deadline(OFFER_BACKOFF));
        }
    }

    pub(super) fn are_paused(&self) -> bool {
        self.paused_until.is_some_and(|until| clock::now() < until)
    }
}

/// An exchange that ended sooner than this does not show that the other connections are broken.
const FLUSH_AFTER: Duration = Duration::from_millis(50);

/// Returns a guard that closes all idle connections of `pool` if an exchange on a pooled connection
/// fails or is dropped. If the host is unreachable, the other connections are broken too, and each
/// would cost a request its whole deadline.
pub(super) fn flush_guard(pool: &Pool) -> DropGuard<(), impl FnOnce(())> {
    let since = clock::now();
    DropGuard::new((), move |()| {
        if clock::now().saturating_duration_since(since) >= FLUSH_AFTER {
            lock(&pool.connections.kept).clear();
            #[cfg(feature = "server")]
            lock(&pool.links.kept).clear();
        }
    })
}

/// Locks `mutex`, even after a panic: it protects plain collections, which stay valid.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Reusable for &str {
        fn is_usable(&mut self) -> bool {
            true
        }
    }

    #[test]
    fn a_connection_is_reused_only_on_its_own_runtime() {
        let [node, application] =
            [(); 2].map(|()| runtime::Builder::new_current_thread().build().unwrap());
        let idle = Idle::new(Duration::from_hours(1));
        application.block_on(async { idle.put("appends") });
        node.block_on(async { idle.put("clocks") });
        let taken = application.block_on(async { [idle.take(), idle.take()] });
        assert_eq!(taken, [Some("appends"), None]);
        assert_eq!(node.block_on(async { idle.take() }), Some("clocks"));
    }
}
