//! Closes connections whose writes stall, and keeps handling requests whose sender has
//! disconnected.
//!
//! hyper has a timeout for receiving a request, but none for sending the response. If a watcher's
//! machine loses power, the connection would stay open until the kernel closes it, after about 15
//! minutes.
//!
//! hyper also drops a request when its sender closes the connection, even if the request arrived
//! completely. A busy node reads its requests late. It would then drop every heartbeat, because the
//! senders have already timed out. So while a request is open, this module delays reporting EOF to
//! hyper.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use clusterkit_base::net::{BoxStream, Peeked};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::usage::Usage;

/// Delay before hyper sees EOF. It is long enough for a handler that does not wait, and short
/// enough not to hold a slot that another connection needs.
const EOF_GRACE: Duration = Duration::from_millis(50);

/// A connection whose writes fail after they have stalled for `write_timeout`.
pub(super) struct StallGuard {
    stream: Peeked,
    write_timeout: Duration,
    /// Shows whether a request is open. `None` if a request may have arrived that the server has
    /// not seen yet.
    usage: Option<Usage>,
    /// Set while a write waits.
    stalled: Option<Pin<Box<Sleep>>>,
    /// Set once the sender has disconnected.
    eof_delay: Option<Pin<Box<Sleep>>>,
}

impl StallGuard {
    pub(super) fn new(stream: BoxStream, write_timeout: Duration, usage: Usage) -> Self {
        Self {
            stream: Peeked::new(stream),
            write_timeout,
            usage: Some(usage),
            stalled: None,
            eof_delay: None,
        }
    }

    /// See [`Peeked::begins_with`].
    #[cfg(feature = "tower")]
    pub(super) async fn begins_with(&mut self, text: &'static [u8]) -> io::Result<bool> {
        self.stream.begins_with(text).await
    }

    /// Always delays EOF: HTTP/2 reads everything that has arrived before it dispatches a request.
    #[cfg(feature = "tower")]
    pub(super) fn for_http2(mut self) -> Self {
        self.usage = None;
        self
    }

    fn guard<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        let write_timeout = self.write_timeout;
        let stalled = self
            .stalled
            .get_or_insert_with(|| Box::pin(sleep(write_timeout)));
        ready!(stalled.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for StallGuard {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let is_eof = room > 0 && buffer.filled().len() == before;
        if is_eof && self.usage.as_ref().is_none_or(Usage::has_request) {
            let grace = || Box::pin(sleep(EOF_GRACE));
            ready!(self.eof_delay.get_or_insert_with(grace).as_mut().poll(cx));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for StallGuard {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.guard(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.guard(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
