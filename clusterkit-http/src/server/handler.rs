//! What an application supplies to a server: the [`Handler`] for requests, and the limits.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::message::{Request, Response};
use crate::calls::CallService;
use crate::stream::AcceptStream;

/// The largest body for a [`Handler`] that sets no limit, in bytes.
const DEFAULT_BODY_BYTES: usize = 1 << 20;

/// The largest head of a request, in bytes.
pub(super) const HEAD_BYTES: usize = 64 << 10;

/// The limits of a [`Server`](super::Server).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerLimits {
    /// Maximum number of open connections, including the connections of watchers and peers. A new
    /// connection above the limit evicts the connection that has been idle for longest. If none is
    /// idle, the new connection gets 503 and is closed. One address gets about half of the slots.
    /// Default 8,192. The server lowers the limit to a quarter of the [open-file
    /// limit](clusterkit_base::net::Network::open_file_limit), because other servers, outgoing
    /// connections and files need the rest.
    pub connections: usize,
    /// Extra slots for connections that get no ordinary slot. They serve only requests whose
    /// [`RequestClass`] is not `Client`; other requests get 503. At most a quarter of
    /// `connections`. Default 0.
    pub reserved_connections: usize,
    /// The lifetime of a connection that gets one of the last free slots. One slot in 16 is kept
    /// for short-lived callers, like members and health probes. With a request in flight, the
    /// connection may last three times as long. Default 5 s.
    pub brief_timeout: Duration,
    /// Timeout for the handshake of a new connection, such as one that authenticates the caller.
    /// Plain TCP has none. Default 5 s.
    pub handshake_timeout: Duration,
    /// Timeout for receiving the head of a request. An idle connection is also closed after this
    /// time. Default 30 s.
    pub header_read_timeout: Duration,
    /// How long writes to a connection may stall before it is closed. This happens, for example, if
    /// the remote machine has lost power. Default 30 s.
    pub write_stall_timeout: Duration,
    /// The memory for the bodies of all requests, in bytes. One address gets at most half of it,
    /// and bodies up to 16 KiB are exempt. When it is exhausted, further bodies get 429. Default
    /// 512 MiB.
    pub body_budget: usize,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            connections: 8_192,
            reserved_connections: 0,
            brief_timeout: Duration::from_secs(5),
            handshake_timeout: Duration::from_secs(5),
            header_read_timeout: Duration::from_secs(30),
            write_stall_timeout: Duration::from_secs(30),
            body_budget: 512 << 20,
        }
    }
}

impl ServerLimits {
    /// Returns these limits, lowered to suit a process whose open-file limit is `open_files`.
    #[must_use]
    pub fn within(mut self, open_files: Option<usize>) -> Self {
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
    /// A health check or a scrape. It may use the [reserved
    /// slots](ServerLimits::reserved_connections).
    Probe,
    /// A request of another node. It may use the reserved slots, and its connection is evicted
    /// last.
    Peer,
}

/// Handles requests.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Accepts or rejects a request before its body is read, so `head` has no body yet. Returns the
    /// maximum body size in bytes. Default: every request is accepted, with a body of up to 1 MiB.
    ///
    /// # Errors
    /// The response to a rejected request. The body of that request is not read.
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        let _ = head;
        Ok(DEFAULT_BODY_BYTES)
    }

    /// Returns the priority of the request `head`. Default: [`RequestClass::Client`].
    fn classify(&self, head: &Request) -> RequestClass {
        let _ = head;
        RequestClass::Client
    }

    /// Returns whether the body of the accepted request `head` is streamed. If so, [`Self::handle`]
    /// gets the request at once and reads the body from [`Request::body_stream`] while it arrives,
    /// so it can respond before the request has ended. The limit of [`Self::accept`] applies to the
    /// whole stream. The server buffers nothing. Over HTTP/1.1, which has no pings, the stream
    /// fails after 60 s without data, unless it belongs to a gRPC call. Default: false.
    fn streams_body(&self, head: &Request) -> bool {
        let _ = head;
        false
    }

    /// Handles `request`. For `HEAD`, the server does not send the response body.
    async fn handle(&self, request: Request) -> Response;

    /// Returns whether the request `head` may upgrade its connection to a link, on which nodes send
    /// their RPCs as frames. Each later request goes through [`Self::accept`] too. On such a link,
    /// successful responses are sent without their headers.
    fn takes_link(&self, head: &Request) -> bool {
        let _ = head;
        false
    }

    /// Returns the runtime on which to serve the link that the RPC `head` offers, or `None` if this
    /// handler declines the link.
    fn links_on(&self, head: &Request) -> Option<tokio::runtime::Handle> {
        if self.takes_link(head) {
            Some(tokio::runtime::Handle::current())
        } else {
            None
        }
    }

    /// Returns the runtime on which to serve the shared links of forwarding nodes, or `None` if
    /// this handler declines such links.
    fn multiplexes_on(&self) -> Option<tokio::runtime::Handle> {
        None
    }

    /// Returns the service that runs the typed calls of the connection that `head` opens, and the
    /// runtime to run them on.
    fn calls_on(&self, head: &Request) -> Option<(Arc<dyn CallService>, tokio::runtime::Handle)> {
        let _ = head;
        None
    }

    /// Returns the receiver of the stream that the RPC `request` offers, or `None` if this handler
    /// declines the stream. The stream ends when [`Self::accept`] no longer accepts `request`.
    fn takes_stream(&self, request: &Request) -> Option<AcceptStream> {
        let _ = request;
        None
    }

    /// Creates the response for a request that the server itself refuses, for example with status
    /// 413 or 408.
    fn refuse(&self, status: u16, message: &str) -> Response {
        Response::text(status, format!("{message}\n"))
    }

    /// Like [`Self::refuse`], for a handler whose error format depends on the request. The server
    /// calls it when it cannot receive the body of `head`. Default: [`Self::refuse`].
    fn refuse_body(&self, head: &Request, status: u16, message: &str) -> Response {
        let _ = head;
        self.refuse(status, message)
    }
}
