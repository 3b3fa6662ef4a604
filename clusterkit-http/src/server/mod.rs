//! The HTTP server: passes requests to a [`Handler`], enforces limits, and shuts down gracefully.
//!
//! It speaks HTTP/1.1, and with the feature `tower` also HTTP/2, which gRPC needs.
//!
//! Call [`Server::bind`], then [`Server::serve`]. The server itself does not depend on clusters.
//! The crate `clusterkit` has the handler with the endpoints of a node, and an application may
//! serve its own handler.

mod accept;
mod bind;
mod body;
mod budget;
mod handler;
#[cfg(feature = "tower")]
mod http2;
mod loopback;
mod message;
mod service;
mod slots;
mod stall;
#[cfg(feature = "tower")]
pub(crate) mod tunnel;
mod until;
mod usage;

#[cfg(feature = "tower")]
pub(crate) use message::Content;
#[cfg(feature = "tower")]
pub(crate) use service::{finish, mark_refusal};

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::net::{Listener, Merged, Network, TcpNetwork};
use clusterkit_base::tasks::{Ended, Task};
use tokio_util::sync::CancellationToken;

pub use bind::BindError;
pub use budget::EXEMPT_BODY_BYTES;
pub use handler::{Handler, RequestClass, ServerLimits};
pub use loopback::{LoopbackGuard, host};
pub use message::{Closing, Request, Response};
use service::Service;

/// A server that is bound to its address but does not serve yet.
///
/// # Examples
/// ```no_run
/// # use std::sync::Arc;
/// # async fn run(handler: Arc<dyn clusterkit_http::server::Handler>)
/// # -> Result<(), clusterkit_http::server::BindError> {
/// use clusterkit_http::server::{Server, ServerLimits};
///
/// let server = Server::bind("127.0.0.1:0").await?.serve(handler, ServerLimits::default());
/// println!("listening on {}", server.local_addr());
/// server.shutdown(std::time::Duration::from_secs(5)).await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Server {
    listener: Box<dyn Listener>,
    local: SocketAddr,
    open_file_limit: Option<usize>,
}

impl Server {
    /// Binds `address`: `host:port`, or `:port` for every interface. Port 0 chooses a free port.
    ///
    /// # Errors
    /// [`BindError`] with the address and a way to solve the problem.
    ///
    /// # Cancel safety
    /// Cancel safe: nothing stays bound when the future is dropped.
    pub async fn bind(address: &str) -> Result<Self, BindError> {
        Self::bind_on(&TcpNetwork::default(), address).await
    }

    /// Binds `address` on `network`.
    ///
    /// # Errors
    /// The same as [`bind`](Self::bind).
    ///
    /// # Cancel safety
    /// The same as [`bind`](Self::bind).
    pub async fn bind_on(network: &dyn Network, address: &str) -> Result<Self, BindError> {
        let listener = bind::listen(network, address).await?;
        let local = listener
            .local_addr()
            .map_err(|source| BindError::failed(address, source))?;
        Ok(Self {
            listener,
            local,
            open_file_limit: network.open_file_limit(),
        })
    }

    /// Returns a server that also accepts the connections of `other`, within the same limits. The
    /// merged server keeps the address of `self`.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let listener = Box::new(Merged(self.listener, other.listener));
        Self { listener, ..self }
    }

    /// Returns the bound address, with the real port if port 0 was requested.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Starts serving requests with `handler`. The server runs until the returned [`RunningServer`]
    /// is shut down or dropped. Must be called within a tokio runtime.
    #[must_use]
    pub fn serve(self, handler: Arc<dyn Handler>, limits: ServerLimits) -> RunningServer {
        let closing = CancellationToken::new();
        let limits = limits.within(self.open_file_limit);
        let service = Service::new(handler, limits, closing.clone());
        let accepting = accept::accept(self.listener, service);
        RunningServer {
            local: self.local,
            closing,
            accepting,
        }
    }
}

/// A running server. Dropping it closes all connections at once.
pub struct RunningServer {
    local: SocketAddr,
    closing: CancellationToken,
    accepting: Task,
}

impl fmt::Debug for RunningServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningServer")
            .field("local", &self.local)
            .finish_non_exhaustive()
    }
}

impl RunningServer {
    /// Returns the bound address.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Resolves when the server no longer accepts connections: at its shutdown, or after a panic.
    pub fn closed(&self) -> impl Future<Output = ()> + use<> {
        self.closing.clone().cancelled_owned()
    }

    /// Shuts the server down gracefully. It accepts no new connections, ends the endless streams
    /// and waits for in-flight requests. An application response that has nothing to send for half
    /// a second is aborted. After `limit` the server closes the remaining connections. Returns
    /// whether all requests finished in time.
    ///
    /// # Cancel safety
    /// Dropping the future closes all connections at once.
    pub async fn shutdown(self, limit: Duration) -> bool {
        self.closing.cancel();
        self.accepting.join_within(limit).await != Ended::Aborted
    }
}
