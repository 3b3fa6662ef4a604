//! A small HTTP/1.1 keep-alive client, with bounded pools and a deadline for each request.
//!
//! Start with [`HttpClient`]. The client has no background tasks: dropping the future of a request
//! ends the exchange and closes its connection. [`ServerEvents`] reads server-sent events.
//!
//! The client does not choose the address. Applications use the crate `clusterkit-client` for this,
//! and nodes use the peer transport.

mod calls;
mod connection;
mod error;
mod events;
#[cfg(feature = "server")]
mod linked;
mod message;
mod pool;
#[cfg(feature = "tower")]
mod streaming;

use std::collections::BTreeMap;
use std::fmt;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::net::{BoxStream, DnsCache, Expect, Network, TcpNetwork};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

pub use crate::Method;
#[cfg(feature = "grpc")]
pub(crate) use connection::split_address;
use connection::{Connection, SendFailure};
pub use error::HttpError;
pub use events::{ServerEvent, ServerEvents};
pub use message::{HttpRequest, HttpResponse};
use pool::{Pool, flush_guard, lock};
#[cfg(feature = "tower")]
pub(crate) use streaming::Download;

/// The limits of an [`HttpClient`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientLimits {
    /// Timeout for opening a connection. Default 1 s. If it is too short, distant nodes seem
    /// unreachable; if it is too long, dead nodes are noticed late. The deadline of the request
    /// applies as well.
    pub connect_timeout: Duration,
    /// Maximum number of connections to one address in use at once. Further requests wait for a
    /// connection until their deadline. Requests that expect different identities are counted
    /// separately, see [`HttpRequest::expecting`]. Default 128.
    pub connections_per_address: usize,
    /// How long an idle connection is kept. Default 20 s. A ClusterKit server closes it after 30 s,
    /// so the client rarely sends a request on a connection that the server is closing.
    pub idle_timeout: Duration,
    /// Maximum size of a response body. Default 64 MiB.
    pub response_bytes: usize,
    /// Maximum size of one server-sent event. Default 64 MiB.
    pub event_bytes: usize,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            connections_per_address: 128,
            idle_timeout: Duration::from_secs(20),
            response_bytes: 64 << 20,
            event_bytes: 64 << 20,
        }
    }
}

/// An HTTP client with a bounded keep-alive pool for each address and expected server identity.
/// Clones share the pools.
///
/// # Examples
/// ```no_run
/// # async fn run() -> Result<(), clusterkit_http::client::HttpError> {
/// use clusterkit_http::client::{HttpClient, HttpRequest};
///
/// let client = HttpClient::default();
/// let response = client.send("127.0.0.1:8080", HttpRequest::get("/health")).await?;
/// assert_eq!(response.status(), 200);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct HttpClient {
    inner: Arc<Inner>,
}

struct Inner {
    network: Arc<dyn Network>,
    limits: ClientLimits,
    /// A sorted map, so that pools are always dropped in the same order. Simulations need this.
    pools: Mutex<BTreeMap<(String, Expect), Arc<Pool>>>,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpClient")
            .field("limits", &self.inner.limits)
            .finish_non_exhaustive()
    }
}

impl Default for HttpClient {
    fn default() -> Self {
        Self::new(ClientLimits::default())
    }
}

impl HttpClient {
    /// Creates a client with an empty pool and its own [`DnsCache`].
    #[must_use]
    pub fn new(limits: ClientLimits) -> Self {
        Self::over(Arc::new(DnsCache::over(TcpNetwork::shared())), limits)
    }

    /// Creates a client with an empty pool that connects over `network`.
    #[must_use]
    pub fn over(network: Arc<dyn Network>, limits: ClientLimits) -> Self {
        Self {
            inner: Arc::new(Inner {
                network,
                limits,
                pools: Mutex::default(),
            }),
        }
    }

    /// Sends `request` to `address` and returns the whole response, with any status. `address` is
    /// `host:port`; an empty host means this machine.
    ///
    /// If the server has closed a pooled connection before the request was written, the request is
    /// sent once more on a new connection. There are no other retries.
    ///
    /// # Errors
    /// [`HttpError::Unreachable`] if nothing was sent, [`HttpError::Timeout`] and
    /// [`HttpError::Interrupted`] if the outcome is unknown, [`HttpError::BodyTooLarge`] and
    /// [`HttpError::Protocol`] if the client cannot read the response.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. The server may have acted on the request.
    pub async fn send(
        &self,
        address: &str,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let after = request.deadline();
        let deadline = clock::deadline(after);
        let expect = request.expect();
        let pool = self.pool(address, expect);
        let _permit = pool.acquire(address, deadline).await?;

        let limit = request
            .response_limit()
            .unwrap_or(self.inner.limits.response_bytes);
        let mut message = request.build(address)?;
        if let Some(mut kept) = pool.connections.take() {
            let guard = flush_guard(&pool);
            match self
                .exchange(address, &mut kept, message, limit, deadline, after)
                .await
            {
                Ok(response) => {
                    DropGuard::dismiss(guard);
                    pool.connections.put(kept);
                    return Ok(response);
                }
                Err(SendFailure::Unsent(unsent)) => message = *unsent,
                Err(SendFailure::Failed(error)) => return Err(error),
            }
        }

        let mut fresh = self.connect(address, expect, deadline).await?;
        match self
            .exchange(address, &mut fresh, message, limit, deadline, after)
            .await
        {
            Ok(response) => {
                pool.connections.put(fresh);
                Ok(response)
            }
            Err(SendFailure::Unsent(_)) => Err(HttpError::unreachable(
                address,
                "the connection closed before the request was sent",
            )),
            Err(SendFailure::Failed(error)) => Err(error),
        }
    }

    /// Sends `request` and decodes the body of the response as JSON.
    ///
    /// # Errors
    /// The errors of [`HttpClient::send`]; [`HttpError::Status`] for any status except 2xx, with
    /// the [`crate::api::Problem`] of the server if there is one; [`HttpError::Protocol`] if the
    /// body is not the expected document.
    ///
    /// # Cancel safety
    /// The same as [`HttpClient::send`].
    pub async fn json<T: DeserializeOwned>(
        &self,
        address: &str,
        request: HttpRequest,
    ) -> Result<T, HttpError> {
        self.send(address, request)
            .await?
            .require_success(address)?
            .json(address)
    }

    /// Sends `request` on a new connection and returns its response as a stream of server-sent
    /// events.
    ///
    /// The request's deadline applies until the response head arrives. The stream times out if it
    /// receives no byte for `silence`, neither an event nor a keep-alive comment.
    ///
    /// # Errors
    /// The errors of [`HttpClient::send`], and [`HttpError::Status`] for any status except 200.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn events(
        &self,
        address: &str,
        request: HttpRequest,
        silence: Duration,
    ) -> Result<ServerEvents, HttpError> {
        let after = request.deadline();
        let deadline = clock::deadline(after);
        let expect = request.expect();
        let message = request
            .header("accept", "text/event-stream")
            .build(address)?;
        let connection = self.connect(address, expect, deadline).await?;
        events::open(
            address,
            connection,
            message,
            events::Timeouts {
                deadline,
                after,
                idle_timeout: silence,
            },
            self.inner.limits.event_bytes,
        )
        .await
    }

    #[cfg(feature = "tower")]
    pub(crate) fn limits(&self) -> &ClientLimits {
        &self.inner.limits
    }

    /// Closes the idle connections to `address`. Call this when the server there has stopped.
    pub fn forget(&self, address: &str) {
        lock(&self.inner.pools).retain(|(at, _), _| at != address);
    }

    /// Closes all idle connections, and the others after their request. Call this when the local
    /// identity changes.
    pub fn forget_all(&self) {
        lock(&self.inner.pools).clear();
    }

    /// Returns the number of idle connections to `address`.
    #[must_use]
    pub fn idle_connections(&self, address: &str) -> usize {
        let pools = lock(&self.inner.pools);
        let there = pools.iter().filter(|((at, _), _)| at == address);
        there.map(|(_, pool)| pool.idle()).sum()
    }

    async fn connect(
        &self,
        address: &str,
        expect: Expect,
        deadline: Instant,
    ) -> Result<Connection, HttpError> {
        self.connect_with(address, expect, deadline, |stream| stream)
            .await
    }

    async fn connect_with(
        &self,
        address: &str,
        expect: Expect,
        deadline: Instant,
        wrap: fn(BoxStream) -> BoxStream,
    ) -> Result<Connection, HttpError> {
        let until = deadline.min(clock::deadline(self.inner.limits.connect_timeout));
        let opening = Connection::open(&*self.inner.network, address, expect, wrap);
        match timeout_at(until, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(HttpError::unreachable(
                address,
                "the connection attempt timed out",
            )),
        }
    }

    async fn exchange(
        &self,
        address: &str,
        connection: &mut Connection,
        message: connection::Message,
        limit: usize,
        deadline: Instant,
        after: Duration,
    ) -> Result<HttpResponse, SendFailure> {
        let exchanged = timeout_at(deadline, connection.exchange(address, message, limit)).await;
        exchanged.unwrap_or_else(|_| {
            let address = address.to_owned();
            Err(SendFailure::Failed(HttpError::Timeout { address, after }))
        })
    }

    fn pool(&self, address: &str, expect: Expect) -> Arc<Pool> {
        let key = (address.to_owned(), expect);
        let mut pools = lock(&self.inner.pools);
        if let Some(pool) = pools.get(&key) {
            return Arc::clone(pool);
        }
        // Drop the unused pools whenever a new one is created.
        pools.retain(|_, pool| pool.idle() > 0 || Arc::strong_count(pool) > 1);
        let limits = &self.inner.limits;
        let pool = Arc::new(Pool::new(
            limits.connections_per_address,
            limits.idle_timeout,
        ));
        pools.insert(key, Arc::clone(&pool));
        pool
    }
}
