//! The receiving end of a custom transport, behind an [`Inbox`].
//!
//! The inbox passes each request to the node's own server, over an in-memory connection. So the
//! request is subject to the same checks, limits and graceful shutdown as a request that arrives on
//! the port, and is handled on the node's runtime.

use std::future::{pending, ready};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::net::{Arrival, BoxStream, Destination, Listener, Network, Proof};
use clusterkit_base::transport::{FrameReceiver, Inbox};
use clusterkit_core::text::describe;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{frame, rpc};
use crate::api::{Problem, ProblemCode};
use crate::client::{ClientLimits, HttpClient, HttpError};
use crate::server::{BindError, Server};

/// The address under which the server's limits count these requests. No TCP connection has this
/// address.
const CALLER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The buffer of an in-memory connection, in each direction.
const PIPE_BYTES: usize = 256 << 10;

/// The receiver behind an [`Inbox`], which sends each request to the node's server over an
/// in-memory connection.
#[derive(Debug)]
struct PipedServer {
    client: HttpClient,
    connections: UnboundedSender<DuplexStream>,
}

/// Returns `server` with a new inbox. Requests wait until the server runs.
#[doc(hidden)] // for the node
pub async fn attach_inbox(server: Server) -> Result<(Server, Inbox), BindError> {
    let (connections, arrivals) = unbounded_channel();
    let pipes = Pipes {
        connections: connections.clone(),
        listener: Mutex::new(Some(PipeListener(arrivals.into()))),
    };
    let server = server.merge(Server::bind_on(&pipes, &CALLER.to_string()).await?);
    let client = HttpClient::over(Arc::new(pipes), ClientLimits::default());
    let receiver = PipedServer {
        client,
        connections,
    };
    Ok((server, Inbox::new(Arc::new(receiver))))
}

#[async_trait]
impl FrameReceiver for PipedServer {
    async fn handle(&self, request: Bytes) -> Bytes {
        let Some((kind, headers, body)) = frame::decode_request(&request) else {
            let message = "the frame does not begin with a known kind of request";
            let problem = Problem::new(ProblemCode::PeerMalformed, message);
            let document = serde_json::to_vec(&problem).unwrap_or_default();
            return frame::encode_response(problem.status(), &document);
        };
        // Each kind has its own pool, so that no heartbeat waits for a connection that other
        // requests hold.
        let pool = format!("{kind}:0");
        let sent = self.client.send(&pool, rpc::request(kind, headers, body));
        let (status, reason) = match Box::pin(sent).await {
            Ok(response) => return frame::encode_response(response.status(), response.body()),
            Err(HttpError::Unreachable { source, .. }) => (frame::UNREACHABLE, source.to_string()),
            Err(HttpError::Interrupted { source, .. }) => (frame::INTERRUPTED, source.to_string()),
            Err(error) => (frame::INTERRUPTED, describe(&error)),
        };
        frame::encode_response(status, reason.as_bytes())
    }

    async fn closed(&self) {
        self.connections.closed().await;
    }
}

/// A network of in-memory connections to its only listener.
#[derive(Debug)]
struct Pipes {
    connections: UnboundedSender<DuplexStream>,
    listener: Mutex<Option<PipeListener>>,
}

#[async_trait]
impl Network for Pipes {
    async fn connect(&self, _: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let (client, server) = duplex(PIPE_BYTES);
        let stopped = |_| io::Error::new(io::ErrorKind::ConnectionRefused, "the node has stopped");
        self.connections.send(server).map_err(stopped)?;
        Ok((Box::new(client), Proof::Plain))
    }

    async fn bind(&self, _: &str, _: u16) -> io::Result<Box<dyn Listener>> {
        let mut listener = self.listener.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(Box::new(listener.take().ok_or(io::ErrorKind::AddrInUse)?))
    }

    fn is_own(&self, _: &str) -> bool {
        true
    }

    fn address_toward(&self, _: &str, _: u16) -> Option<IpAddr> {
        None
    }
}

#[derive(Debug)]
struct PipeListener(tokio::sync::Mutex<UnboundedReceiver<DuplexStream>>);

#[async_trait]
impl Listener for PipeListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(CALLER)
    }

    async fn accept(&self) -> io::Result<Arrival> {
        let Some(stream) = self.0.lock().await.recv().await else {
            // The transport has dropped the inbox.
            return pending().await;
        };
        let stream: BoxStream = Box::new(stream);
        Ok(Arrival {
            address: CALLER,
            // Unauthenticated, so a secured node refuses every request.
            handshake: Box::pin(ready(Ok((stream, Proof::Plain)))),
        })
    }
}
