//! [`Peeked`]: a connection whose first bytes can be peeked at before they are read.

use std::fmt::{self, Debug};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::BoxStream;

/// A connection whose first bytes show which protocol it speaks.
pub struct Peeked {
    stream: BoxStream,
    /// The bytes that [`Self::begins_with`] has read ahead, and that the reader has not consumed
    /// yet.
    begun: BytesMut,
}

impl Debug for Peeked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peeked").finish_non_exhaustive()
    }
}

impl Peeked {
    /// Wraps `stream`, from which nothing has been read yet.
    #[must_use]
    pub fn new(stream: BoxStream) -> Self {
        let begun = BytesMut::new();
        Self { stream, begun }
    }

    /// Returns whether the next bytes are `text`. They can still be read afterwards.
    ///
    /// # Errors
    /// The error of the connection.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn begins_with(&mut self, text: &[u8]) -> io::Result<bool> {
        while self.begun.len() < text.len() && text.starts_with(&self.begun) {
            let room = (text.len() - self.begun.len()) as u64;
            let mut next = (&mut self.stream).take(room);
            if next.read_buf(&mut self.begun).await? == 0 {
                break;
            }
        }
        Ok(self.begun.starts_with(text))
    }
}

impl AsyncRead for Peeked {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.begun.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let length = buffer.remaining().min(self.begun.len());
        buffer.put_slice(&self.begun.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Peeked {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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
