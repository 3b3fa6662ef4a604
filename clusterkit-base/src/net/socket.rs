//! [`Accepted`]: an accepted TCP connection that can move to the runtime which serves it.
//!
//! A socket belongs to the reactor of one runtime. If a task of another runtime reads it, each
//! message wakes a thread in both runtimes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

tokio::task_local! {
    static MOVING: ();
}

/// Moves the socket that `flush` flushes to the current runtime. The move rides on a flush because
/// only a flush reaches the socket through TLS and the wrappers of an application's `Network`.
pub async fn move_socket_here<F: Future>(flush: F) -> F::Output {
    MOVING.scope((), flush).await
}

/// An accepted TCP connection. The stream is `None` after a move to another runtime has failed.
pub(super) struct Accepted(pub(super) Option<TcpStream>);

impl Accepted {
    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        Ok(Pin::new(
            self.0.as_mut().ok_or(io::ErrorKind::NotConnected)?,
        ))
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(stream) = self.0.take_if(|_| MOVING.try_with(|()| ()).is_ok()) {
            self.0 = Some(TcpStream::from_std(stream.into_std()?)?);
        }
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
