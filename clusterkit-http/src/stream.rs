//! [`PeerStream`]: an upgraded connection on which two nodes send each other messages, in order.
//! The manual's page "Storage and wire formats" specifies the encoding.
//!
//! Unlike on a link, a message has no head and starts no task. `HttpTransport::open_stream` opens a
//! stream, and `server/service/stream.rs` accepts it.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use clusterkit_base::net::{BoxStream, move_socket_here};
use tokio::io::AsyncWrite as _;
use tokio::sync::oneshot;
use tokio_util::io::poll_read_buf;

/// The value of the header `upgrade`.
pub(crate) const PROTOCOL: &str = "clusterkit-stream-1";

/// The size of the length before each message.
const HEADER_BYTES: usize = size_of::<u32>();

/// The largest message, which is also the largest body of an RPC.
const MESSAGE_MAX_BYTES: usize = 64 << 20;

/// The least free space for one read.
const READ_BYTES: usize = 16 << 10;

/// A buffer that has grown above this is freed after use.
const KEPT_BYTES: usize = 4 << 20;

/// Takes over a stream that the server has accepted.
pub type AcceptStream = Box<dyn FnOnce(PeerStream) + Send>;

/// One end of a stream. Its owner limits how much it sends without a response.
pub struct PeerStream {
    stream: BoxStream,
    input: BytesMut,
    output: Vec<u8>,
    /// The number of bytes of `output` that are written.
    written: usize,
    /// On the accepting side, the server ends the stream by dropping the sender.
    admission: Option<oneshot::Receiver<()>>,
}

impl fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").finish_non_exhaustive()
    }
}

impl PeerStream {
    pub(crate) fn new(stream: BoxStream, admission: Option<oneshot::Receiver<()>>) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: Vec::new(),
            written: 0,
            admission,
        }
    }

    /// Moves the socket to the current runtime, so that a message wakes only that runtime.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn move_here(&mut self) -> io::Result<()> {
        move_socket_here(poll_fn(|context| {
            Pin::new(&mut self.stream).poll_flush(context)
        }))
        .await
    }

    /// Queues the message that `write` appends to its argument. Returns its length.
    pub fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> usize {
        self.output.extend_from_slice(&[0; HEADER_BYTES]);
        let start = self.output.len();
        write(&mut self.output);
        let length = self.output.len() - start;
        let header = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
        self.output[start - HEADER_BYTES..start].copy_from_slice(&header);
        length
    }

    /// Returns the number of bytes that were queued since the stream was last flushed.
    #[must_use]
    pub const fn queued_bytes(&self) -> usize {
        self.output.len()
    }

    /// Writes the queued messages.
    pub fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while let unwritten @ [_, ..] = &self.output[self.written..] {
            match ready!(Pin::new(&mut self.stream).poll_write(context, unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
            // A stream that never drains must not keep all that it has written.
            if self.written > KEPT_BYTES.max(self.output.len() / 2) {
                self.output = self.output.split_off(std::mem::take(&mut self.written));
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.written = 0;
        self.output.clear();
        self.output.shrink_to(KEPT_BYTES);
        Poll::Ready(Ok(()))
    }

    /// Returns the next message. It shares the buffer of the stream, so copy what must be kept.
    pub fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        if let Some(admission) = &mut self.admission
            && (admission.is_terminated() || Pin::new(admission).poll(context).is_ready())
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        loop {
            let length = self.input.first_chunk().copied().map(u32::from_be_bytes);
            let length = length.map_or(0, |length| length as usize);
            if length > MESSAGE_MAX_BYTES {
                let text =
                    format!("a message has {length} bytes, must be at most {MESSAGE_MAX_BYTES}");
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, text)));
            }
            let missing = (HEADER_BYTES + length).saturating_sub(self.input.len());
            if missing == 0 {
                self.input.advance(HEADER_BYTES);
                let message = self.input.split_to(length).freeze();
                if length > KEPT_BYTES {
                    self.input = BytesMut::from(&self.input[..]);
                }
                return Poll::Ready(Ok(message));
            }
            self.input.reserve(missing.max(READ_BYTES));
            let stream = Pin::new(&mut self.stream);
            if ready!(poll_read_buf(stream, context, &mut self.input))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    async fn receive(stream: &mut PeerStream) -> io::Result<Bytes> {
        poll_fn(|context| stream.poll_receive(context)).await
    }

    /// Nodes of different releases exchange these bytes.
    #[tokio::test]
    async fn a_message_follows_its_length() {
        let (near, mut far) = duplex(64);
        let mut stream = PeerStream::new(Box::new(near), None);
        stream.push(|message| message.extend(b"abc"));
        poll_fn(|context| stream.poll_flush(context)).await.unwrap();
        let mut sent = [0; 7];
        far.read_exact(&mut sent).await.unwrap();
        assert_eq!(&sent, b"\0\0\0\x03abc");

        far.write_all(b"\x04\0\0\x01").await.unwrap();
        let error = receive(&mut stream).await.unwrap_err().to_string();
        assert_eq!(
            error,
            "a message has 67108865 bytes, must be at most 67108864"
        );
    }

    #[tokio::test]
    async fn messages_of_any_size_arrive_in_order_until_the_server_ends_the_stream() {
        let (near, far) = duplex(10_000);
        let (admitted, admission) = oneshot::channel();
        let mut sender = PeerStream::new(Box::new(near), None);
        let mut receiver = PeerStream::new(Box::new(far), Some(admission));
        let messages = [0, 1, 9 << 20, 70_000, 3]
            .map(|length| b"abcdefg".repeat(length / 7 + 1)[..length].to_vec());
        for sent in &messages {
            sender.push(|message| message.extend_from_slice(sent));
        }
        let receiving = async {
            for sent in &messages {
                assert!(receive(&mut receiver).await.unwrap() == *sent);
            }
        };
        let (flushed, ()) = tokio::join!(poll_fn(|context| sender.poll_flush(context)), receiving);
        flushed.unwrap();
        assert!(sender.output.capacity().max(receiver.input.capacity()) <= KEPT_BYTES);
        drop(admitted);
        for _ in 0..2 {
            let error = receive(&mut receiver).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        }
    }
}
