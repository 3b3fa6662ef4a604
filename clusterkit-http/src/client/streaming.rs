//! Exchanges whose bodies are not buffered, on the pools of an [`HttpClient`]. `tower/proxy.rs`
//! uses them to forward requests.

use std::io;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock;
use clusterkit_base::net::{BoxStream, Expect};
use hyper::Response;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

use super::connection::{Connection, Message, SendFailure};
use super::pool::{Pool, flush_guard};
use super::{HttpClient, HttpError};

impl HttpClient {
    /// Waits up to `limit` until the pool of `address` allows one more exchange.
    pub(crate) async fn permit(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<OwnedSemaphorePermit, HttpError> {
        let pool = self.pool(address, Expect::Any);
        pool.acquire(address, clock::deadline(limit)).await
    }

    /// Returns whether `address` accepts a new connection.
    pub(crate) async fn can_connect(&self, address: &str) -> bool {
        let deadline = clock::deadline(self.inner.limits.connect_timeout);
        self.connect_with(address, Expect::Any, deadline, |stream| stream)
            .await
            .is_ok()
    }

    /// Sends `message`, and returns when the head of the response has arrived. Only connecting has
    /// a timeout, and the caller limits the number of exchanges. `is_sent` is false as long as the
    /// server cannot have received the request.
    pub(crate) async fn begin(
        &self,
        address: &str,
        mut message: Message,
        is_sent: &AtomicBool,
    ) -> Result<Response<Download>, HttpError> {
        let pool = self.pool(address, Expect::Any);
        let mut kept = pool.connections.take();
        loop {
            let is_fresh = kept.is_none();
            let mut connection = match kept.take() {
                Some(kept) => kept,
                None => {
                    let deadline = clock::deadline(self.inner.limits.connect_timeout);
                    self.connect_with(address, Expect::Any, deadline, ReadFirst::wrap)
                        .await?
                }
            };
            let guard = if !is_fresh {
                Some(flush_guard(&pool))
            } else {
                None
            };
            is_sent.store(true, Ordering::Relaxed);
            match connection.begin(address, message).await {
                Ok(response) => {
                    if let Some(guard) = guard {
                        DropGuard::dismiss(guard);
                    }
                    return Ok(response.map(|body| Download {
                        body,
                        connection: Some(connection),
                        pool: Arc::clone(&pool),
                        permit: None,
                    }));
                }
                Err(SendFailure::Failed(error)) => return Err(error),
                Err(SendFailure::Unsent(_)) if is_fresh => {
                    let reason = "the connection closed before the request was sent";
                    return Err(HttpError::unreachable(address, reason));
                }
                Err(SendFailure::Unsent(unsent)) => message = *unsent,
            }
            is_sent.store(false, Ordering::Relaxed);
        }
    }
}

/// The body of a response. Polling it drives the connection, which also sends the rest of the
/// request. When the body ends, the connection returns to the pool.
pub(crate) struct Download {
    body: Incoming,
    connection: Option<Connection>,
    pool: Arc<Pool>,
    /// The permit that counts this exchange against a concurrency limit.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Download {
    /// Returns the connection of a response with status 101.
    pub(crate) async fn upgraded(mut self, upgrade: OnUpgrade) -> io::Result<BoxStream> {
        let connection = self.connection.take().ok_or(io::ErrorKind::NotConnected)?;
        let upgraded = connection.into_driver().with(upgrade).await;
        Ok(Box::new(TokioIo::new(upgraded.map_err(io::Error::other)?)))
    }

    fn step(&mut self, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        if let Some(connection) = &mut self.connection {
            connection.step(cx);
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = match self.step(cx) {
            Poll::Ready(frame) => frame,
            // The first poll of the body may have given new work to the connection.
            Poll::Pending => ready!(self.step(cx)),
        };
        let is_complete = match &frame {
            Some(Ok(frame)) => frame.is_trailers() || self.body.is_end_stream(),
            Some(Err(_)) => false,
            None => true,
        };
        if is_complete && let Some(connection) = self.connection.take() {
            self.pool.connections.put(connection);
            self.permit = None;
        }
        Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A connection on which only reads fail. A server that refuses an upload responds and closes the
/// connection. Without this wrapper, hyper would report the failed write and never read that
/// response.
struct ReadFirst(BoxStream);

impl ReadFirst {
    fn wrap(stream: BoxStream) -> BoxStream {
        Box::new(Self(stream))
    }
}

/// Turns a failed write into one that never ends. The next read reports that the connection is
/// broken.
fn stall<T>(written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
    match written {
        Poll::Ready(Err(_)) => Poll::Pending,
        written => written,
    }
}

impl AsyncRead for ReadFirst {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ReadFirst {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        stall(Pin::new(&mut self.0).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        stall(Pin::new(&mut self.0).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        stall(Pin::new(&mut self.0).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
