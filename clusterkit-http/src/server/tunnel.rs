//! [`Tunnel`]: relays an upgraded connection, such as a WebSocket.
//!
//! hyper gives up all control of an upgraded connection. But the server must still count the
//! connection and be able to close it, and so must the owner of a key. So they keep the real
//! connection, and give the application one end of an in-memory pipe.

use std::fmt;
use std::future::{pending, ready};
use std::io;
use std::sync::OnceLock;

use clusterkit_base::net::BoxStream;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use hyper::header::UPGRADE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, split};

/// The capacity of a pipe in each direction.
const PIPE_BYTES: usize = 32 << 10;

/// The connection of a client that gets status 101, paired with the connection to the handler or
/// node that serves this client.
pub struct Tunnel {
    client: OnUpgrade,
    server: BoxStream,
    end: BoxFuture<'static, ()>,
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnel").finish_non_exhaustive()
    }
}

impl Tunnel {
    pub(crate) fn new(client: OnUpgrade, server: BoxStream) -> Self {
        Self {
            client,
            server,
            end: Box::pin(pending()),
        }
    }

    /// Closes the tunnel when `end` completes.
    pub(crate) fn until(self, end: BoxFuture<'static, ()>) -> Self {
        Self { end, ..self }
    }

    /// Returns a tunnel from `client` to a pipe, and the other end of the pipe for a handler.
    pub(crate) async fn to_pipe(client: OnUpgrade) -> io::Result<(Self, OnUpgrade)> {
        // Only a hyper connection can create an `OnUpgrade`, so we run one on the pipe and send it
        // a dummy upgrade request.
        let (mut near, far) = duplex(PIPE_BYTES);
        let request = b"GET / HTTP/1.1\r\nconnection: upgrade\r\nupgrade: pipe\r\n\r\n";
        near.write_all(request).await?;
        let upgrade = OnceLock::new();
        let service = service_fn(|request: Request<_>| {
            upgrade.get_or_init(|| hyper::upgrade::on(request));
            let mut response = Response::new(String::new());
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            ready(Ok::<_, !>(response))
        });
        let served = http1::Builder::new()
            .header_read_timeout(None)
            .serve_connection(TokioIo::new(far), service)
            .with_upgrades();
        served.await.map_err(io::Error::other)?;
        // Discard the dummy response. All of it is in the pipe, and nothing else is.
        let _discarded = near.read(&mut [0; 256]).await?;
        let upgrade = upgrade.into_inner().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((Self::new(client, Box::new(near)), upgrade))
    }

    /// Relays bytes until the server's side closes, or the client's side breaks. It begins when the
    /// response has been sent.
    ///
    /// # Cancel safety
    /// Dropping the future closes both connections.
    pub async fn run(self) {
        tokio::select! {
            () = self.end => {}
            ended = Self::relay(self.client, self.server) =>
                tracing::trace!(?ended, "an upgraded connection ended"),
        }
    }

    async fn relay(client: OnUpgrade, server: BoxStream) -> io::Result<()> {
        let client = client.map_err(io::Error::other).await?;
        let (mut from_client, mut to_client) = split(TokioIo::new(client));
        let (mut from_server, mut to_server) = split(server);
        let upstream = async {
            copy(&mut from_client, &mut to_server).await?;
            to_server.shutdown().await
        };
        let downstream = async {
            copy(&mut from_server, &mut to_client).await?;
            to_client.shutdown().await
        };
        let mut upstream = Box::pin(upstream);
        let mut downstream = Box::pin(downstream);
        tokio::select! {
            ended = &mut downstream => ended,
            ended = &mut upstream => match ended {
                // The last bytes of a server that has closed may still be on their way.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
                _ => downstream.await,
            },
        }
    }
}

/// Returns whether a request with these headers asks for a protocol that a handler may accept.
///
/// After an upgrade to HTTP/2 or TLS, the connection would carry further requests, which no node
/// checks or routes. curl and Java offer `h2c` with ordinary requests.
pub(crate) fn is_upgrade(headers: &HeaderMap) -> bool {
    let carries_requests = |protocol: &[u8]| {
        let protocol = protocol.trim_ascii().to_ascii_lowercase();
        ["h2", "http/", "tls/"]
            .iter()
            .any(|name| protocol.starts_with(name.as_bytes()))
    };
    let lines = headers.get_all(UPGRADE).iter();
    let mut protocols = lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        .peekable();
    protocols.peek().is_some() && !protocols.any(carries_requests)
}
