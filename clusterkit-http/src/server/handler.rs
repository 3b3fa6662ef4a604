//! What a program gives to a server: the [`Handler`] that answers the requests, and the limits.

use std::time::Duration;

use async_trait::async_trait;

use super::message::{Request, Response};
use crate::Method;

/// The largest body for a [`Handler`] that sets no limit, in bytes.
const DEFAULT_BODY_BYTES: usize = 1 << 20;

/// The largest head of a request, in bytes.
pub(super) const HEAD_BYTES: usize = 64 << 10;

/// The limits of a [`Server`](super::Server).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerLimits {
    /// Most open connections, including those of watchers and peers. A further one takes the place of the connection
    /// that has been unused for longest. If all are used, it gets the answer 503 and is closed. One address gets about
    /// half of them. Default 8,192. The server lowers it to a quarter of the
    /// [open-file limit](crate::net::Network::open_file_limit), because other servers, outgoing connections and files need the rest.
    pub connections: usize,
    /// Further slots for connections that get none of the others. They serve only requests whose [`RequestClass`] is not
    /// `Client`; other requests get 503. At most a quarter of `connections`. Default 0.
    pub reserved_connections: usize,
    /// How long a connection may take that has got one of the last places: one of 16 is kept for callers who need it only for
    /// a moment, like members and health probes. A request in progress may take three times as long. Default 5 s.
    pub brief_timeout: Duration,
    /// Time limit for the greeting of a new connection, for example for a handshake that proves the identity of
    /// the caller. TCP has no greeting. Default 5 s.
    pub greeting_timeout: Duration,
    /// Time limit for the arrival of the head of a request. An unused connection is also closed after this
    /// time. Default 30 s.
    pub header_read_timeout: Duration,
    /// How long a connection may accept no data before it is closed. This happens, for example, if the remote
    /// machine has lost power. Default 30 s.
    pub write_stall_timeout: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            connections: 8_192,
            reserved_connections: 0,
            brief_timeout: Duration::from_secs(5),
            greeting_timeout: Duration::from_secs(5),
            header_read_timeout: Duration::from_secs(30),
            write_stall_timeout: Duration::from_secs(30),
        }
    }
}

impl ServerLimits {
    /// Returns the limits for a process that may have `open_files` open.
    pub(super) fn within(mut self, open_files: Option<usize>) -> Self {
        let share = open_files.map_or(usize::MAX, |files| (files / 4).max(1));
        self.connections = self.connections.min(share);
        self.reserved_connections = self.reserved_connections.min(self.connections / 4);
        self
    }
}

/// The priority of a request while the server is out of connection slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RequestClass {
    /// No priority.
    Client,
    /// A health check or a scrape. It may use the [reserved slots](ServerLimits::reserved_connections).
    Probe,
    /// A request of another node. It may use the reserved slots, and its connection is evicted last.
    Peer,
}

/// Answers requests.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Decides about a request before its body is read: `head` has none yet. Returns the largest allowed body in bytes.
    /// Default: every request is accepted, with a body of up to 1 MiB.
    ///
    /// # Errors
    /// The answer to a request that is refused. Its body is not read.
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        #[allow(deprecated, reason = "handlers of release f3c2f78 implement only that")]
        Ok(self.body_limit_bytes(head.method(), head.path()))
    }

    /// Returns the largest allowed body in bytes. Only the default of [`Self::accept`] calls it.
    #[doc(hidden)]
    #[deprecated(note = "implement `accept`")]
    fn body_limit_bytes(&self, method: Method, path: &str) -> usize {
        let _ = (method, path);
        DEFAULT_BODY_BYTES
    }

    /// Returns the priority of the request `head`. Default: [`RequestClass::Client`].
    fn classify(&self, head: &Request) -> RequestClass {
        let _ = head;
        RequestClass::Client
    }

    /// Answers `request`. For `HEAD`, the server does not send the body of the answer.
    async fn handle(&self, request: Request) -> Response;

    /// Returns whether the caller may repeat the request `head` with other bodies, without sending its head again. Nodes do
    /// that with the messages of their program. Each repetition passes [`Self::accept`]; its answer loses its headers.
    fn takes_link(&self, head: &Request) -> bool {
        let _ = head;
        false
    }

    /// Creates the answer for a request that the server itself refuses, for example with status 413 or 408.
    fn refuse(&self, status: u16, message: &str) -> Response {
        Response::text(status, format!("{message}\n"))
    }
}
