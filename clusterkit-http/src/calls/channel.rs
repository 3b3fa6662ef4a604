//! [`CallChannel`]: one end of a connection for typed calls, and the [`CallOutbox`] into which any
//! task puts messages.
//!
//! One write carries all frames that are ready. A large message is sent in parts, which are
//! interleaved with the other messages.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use clusterkit_base::net::BoxStream;
use tokio::io::AsyncWrite;
use tokio::sync::Notify;
use tokio_util::io::poll_read_buf;

/// The size of a frame header: the kind, the id and the length of the payload.
const HEADER_BYTES: usize = 1 + 4 + 4;

/// The largest payload of a frame.
const PAYLOAD_MAX_BYTES: usize = 32 << 10;

/// The free space for one read.
const READ_BYTES: usize = 32 << 10;

/// Small messages are copied out of the buffer together, up to this size. A message that is kept
/// holds no more than that.
const SHARED_BYTES: usize = 2 << 10;

/// A buffer that has grown above this is freed after use.
const KEPT_BYTES: usize = 256 << 10;

/// The kinds of frames.
const WHOLE: u8 = 1;
const BEGIN: u8 = 2;
const PART: u8 = 3;
const PING: u8 = 4;
const CLOSING: u8 = 5;

/// What has arrived on a channel.
#[derive(Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "internal")]
pub enum CallFrame {
    /// A complete message, with its id.
    Message(u32, Bytes),
    /// A large message with this id and length begins. It is discarded unless
    /// [`CallChannel::accept`] is called.
    Begin(u32, usize),
    /// A ping, or a part of a message. The server responds with a ping.
    Alive,
    /// The server accepts no further requests.
    Closing,
}

/// The messages that wait to be sent.
#[derive(Debug, Default)]
pub struct CallOutbox {
    queue: Mutex<Queue>,
    drained: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    frames: BytesMut,
    /// The unsent remainder of each large message. Their parts are sent round-robin.
    large: VecDeque<(u32, Bytes)>,
    large_bytes: usize,
    /// The waker of the channel, while the channel has nothing to send.
    waker: Option<Waker>,
}

fn put_header(frames: &mut impl bytes::BufMut, kind: u8, id: u32, length: usize) {
    frames.put_u8(kind);
    frames.put_u32(id);
    frames.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}

impl CallOutbox {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the message `id`, which `write` appends to its argument.
    pub fn push(&self, id: u32, write: &mut dyn FnMut(&mut BytesMut)) {
        let mut queue = self.queue();
        let start = queue.frames.len();
        queue.frames.put_bytes(0, HEADER_BYTES);
        write(&mut queue.frames);
        let length = queue.frames.len() - start - HEADER_BYTES;
        let mut kind = WHOLE;
        if length > PAYLOAD_MAX_BYTES {
            kind = BEGIN;
            let message = queue.frames.split_off(start + HEADER_BYTES);
            // A copy, so that the small frames do not keep the large buffer alive.
            queue.frames = BytesMut::from(&queue.frames[..]);
            queue.large.push_back((id, message.freeze()));
            queue.large_bytes += length;
        }
        put_header(&mut &mut queue.frames[start..], kind, id, length);
        wake(queue);
    }

    /// Adds a ping.
    pub fn ping(&self) {
        self.signal(PING);
    }

    #[cfg(feature = "server")]
    pub(crate) fn announce_closing(&self) {
        self.signal(CLOSING);
    }

    fn signal(&self, kind: u8) {
        let mut queue = self.queue();
        put_header(&mut queue.frames, kind, 0, 0);
        wake(queue);
    }

    /// Returns the number of bytes that wait to be sent.
    pub fn bytes(&self) -> usize {
        let queue = self.queue();
        queue.frames.len() + queue.large_bytes
    }

    /// Waits until fewer than `limit` bytes are queued.
    #[cfg(feature = "server")]
    pub(super) async fn below(&self, limit: usize) {
        loop {
            let drained = self.drained.notified();
            if self.bytes() < limit {
                return;
            }
            drained.await;
        }
    }

    /// Returns the message of an outbox that contains exactly one message and no other frames.
    #[cfg(feature = "server")]
    pub(super) fn take_only_message(&self) -> Option<Bytes> {
        let mut queue = self.queue();
        let large = queue.large.pop_front().map(|(_, message)| message);
        large.or_else(|| Some(Bytes::copy_from_slice(queue.frames.get(HEADER_BYTES..)?)))
    }

    fn poll_filled(&self, context: &Context<'_>) -> Poll<()> {
        let mut queue = self.queue();
        if queue.frames.is_empty() && queue.large.is_empty() {
            queue.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Moves all small messages, and a part of a large one, to the empty `output`.
    fn take(&self, output: &mut BytesMut) {
        let mut queue = self.queue();
        std::mem::swap(output, &mut queue.frames);
        if let Some((id, mut rest)) = queue.large.pop_front() {
            let part = rest.split_to(rest.len().min(PAYLOAD_MAX_BYTES));
            put_header(output, PART, id, part.len());
            output.put_slice(&part);
            queue.large_bytes -= part.len();
            if !rest.is_empty() {
                queue.large.push_back((id, rest));
            }
        }
        drop(queue);
        self.drained.notify_waiters();
    }
}

fn wake(mut queue: MutexGuard<'_, Queue>) {
    let waker = queue.waker.take();
    drop(queue);
    waker.into_iter().for_each(Waker::wake);
}

/// One end of a connection.
pub struct CallChannel {
    stream: BoxStream,
    outbox: Arc<CallOutbox>,
    input: BytesMut,
    /// A copy of the whole messages at the beginning of `input`, which share this allocation.
    copied: Bytes,
    output: BytesMut,
    /// The large messages that are arriving, each with its length.
    arriving: BTreeMap<u32, (usize, Vec<u8>)>,
    /// The channel stops reading while more than this many bytes of small messages are unsent, so
    /// that a peer that does not read cannot cause more of them.
    pub(crate) unsent_max_bytes: usize,
}

impl fmt::Debug for CallChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallChannel").finish_non_exhaustive()
    }
}

/// Returns the first frames of `input` that are whole messages, at least one and otherwise at most
/// [`SHARED_BYTES`].
fn leading_messages(input: &[u8]) -> &[u8] {
    let mut end = 0;
    while let Some(&[WHOLE, _, _, _, _, ref length @ ..]) =
        input[end..].first_chunk::<HEADER_BYTES>()
        && let next = end + HEADER_BYTES + (u32::from_be_bytes(*length) as usize).min(input.len())
        && next <= input.len()
        && (end == 0 || next <= SHARED_BYTES)
    {
        end = next;
    }
    &input[..end]
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "an invalid frame")
}

impl CallChannel {
    /// Returns the channel that sends the messages of `outbox` on `stream`.
    pub fn new(stream: BoxStream, outbox: Arc<CallOutbox>) -> Self {
        Self {
            stream,
            outbox,
            input: BytesMut::new(),
            copied: Bytes::new(),
            output: BytesMut::new(),
            arriving: BTreeMap::new(),
            unsent_max_bytes: usize::MAX,
        }
    }

    /// Collects the parts of the message `id`, which has just begun.
    pub fn accept(&mut self, id: u32, length: usize) {
        self.arriving.insert(id, (length, Vec::new()));
    }

    /// Returns the length of all messages that are arriving.
    #[cfg(feature = "server")]
    pub(crate) fn arriving_bytes(&self) -> usize {
        self.arriving.values().map(|(length, _)| length).sum()
    }

    /// Returns the next frame, and sends messages while there is none. If `gathers` is true, the
    /// channel yields before a write, so that the tasks that are ready to run can add their
    /// messages to it.
    ///
    /// # Errors
    /// The connection has ended, or a frame is invalid.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn receive(&mut self, gathers: bool) -> io::Result<CallFrame> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(frame);
            }
            if poll_fn(|context| self.poll_progress(context)).await? {
                if gathers && self.input.is_empty() {
                    tokio::task::yield_now().await;
                }
                self.outbox.take(&mut self.output);
                // The frames that have just arrived must not delay this write.
                let flushed = poll_fn(|context| Poll::Ready(self.poll_flush(context))).await;
                if let Poll::Ready(Err(error)) = flushed {
                    return Err(error);
                }
            }
        }
    }

    /// Writes and reads. Ready after a read, or with `true` when the next write can be taken from
    /// the outbox.
    fn poll_progress(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let is_flushed = self.poll_flush(context)?.is_ready();
        if !is_flushed && self.outbox.queue().frames.len() > self.unsent_max_bytes {
            return Poll::Pending;
        }
        self.input.reserve(READ_BYTES);
        let read = poll_read_buf(Pin::new(&mut self.stream), context, &mut self.input)?;
        if read == Poll::Ready(0) {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        let has_output = is_flushed && self.outbox.poll_filled(context).is_ready();
        if has_output || read.is_ready() {
            Poll::Ready(Ok(has_output))
        } else {
            Poll::Pending
        }
    }

    /// Returns the next frame, if all of it has arrived.
    ///
    /// # Errors
    /// The frame is invalid.
    pub fn buffered(&mut self) -> io::Result<Option<CallFrame>> {
        let Some((mut header, rest)) = self.input.split_at_checked(HEADER_BYTES) else {
            return Ok(None);
        };
        let kind = header.get_u8();
        let id = header.get_u32();
        let length = header.get_u32() as usize;
        let payload_bytes = if kind == BEGIN { 0 } else { length };
        if payload_bytes > PAYLOAD_MAX_BYTES {
            return Err(invalid());
        }
        let Some(payload) = rest.get(..payload_bytes) else {
            return Ok(None);
        };
        let frame = match kind {
            WHOLE => {
                if self.copied.is_empty() {
                    self.copied = Bytes::copy_from_slice(leading_messages(&self.input));
                }
                self.copied.advance(HEADER_BYTES);
                CallFrame::Message(id, self.copied.split_to(length))
            }
            BEGIN if length > PAYLOAD_MAX_BYTES => CallFrame::Begin(id, length),
            PART => match self.arriving.remove(&id) {
                Some((length, mut message)) if message.len() + payload.len() <= length => {
                    message.extend_from_slice(payload);
                    if message.len() == length {
                        CallFrame::Message(id, message.into())
                    } else {
                        self.arriving.insert(id, (length, message));
                        CallFrame::Alive
                    }
                }
                Some(_) => return Err(invalid()),
                None => CallFrame::Alive,
            },
            PING => CallFrame::Alive,
            CLOSING => CallFrame::Closing,
            _ => return Err(invalid()),
        };
        self.input.advance(HEADER_BYTES + payload_bytes);
        Ok(Some(frame))
    }

    /// Sends all messages of the outbox.
    #[cfg(feature = "server")]
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        loop {
            poll_fn(|context| self.poll_flush(context)).await?;
            self.outbox.take(&mut self.output);
            if self.output.is_empty() {
                return Ok(());
            }
        }
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
            if self.output.is_empty() && self.output.try_reclaim(KEPT_BYTES) {
                self.output = BytesMut::new();
            }
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    fn push(outbox: &CallOutbox, id: u32, message: &[u8]) {
        outbox.push(id, &mut |frames| frames.put_slice(message));
    }

    /// Clients and nodes of different releases exchange these frames.
    #[tokio::test]
    async fn the_bytes_of_frames_do_not_change() {
        let (near, mut far) = duplex(1 << 20);
        let outbox = Arc::<CallOutbox>::default();
        push(&outbox, 7, b"abc");
        push(&outbox, 8, &[1; PAYLOAD_MAX_BYTES + 1]);
        outbox.ping();
        outbox.announce_closing();
        CallChannel::new(Box::new(near), outbox)
            .flush()
            .await
            .unwrap();
        let mut sent = Vec::new();
        far.read_to_end(&mut sent).await.unwrap();
        let expected: [&[u8]; 5] = [
            b"\x01\0\0\0\x07\0\0\0\x03abc\x02\0\0\0\x08\0\0\x80\x01",
            b"\x04\0\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\0",
            b"\x03\0\0\0\x08\0\0\x80\0",
            &[1; PAYLOAD_MAX_BYTES],
            b"\x03\0\0\0\x08\0\0\0\x01\x01",
        ];
        assert_eq!(sent, expected.concat());
    }

    #[tokio::test]
    async fn smaller_messages_overtake_a_large_one() {
        let (near, far) = duplex(1 << 10);
        let outbox = Arc::<CallOutbox>::default();
        let mut sender = CallChannel::new(Box::new(near), Arc::clone(&outbox));
        let mut receiver = CallChannel::new(Box::new(far), Arc::default());
        push(&outbox, 1, &vec![1; 4 << 20]);
        let receiving = async {
            let mut complete = Vec::new();
            while complete.len() < 3 {
                match receiver.receive(false).await.unwrap() {
                    CallFrame::Begin(id, length) => {
                        receiver.accept(id, length);
                        if id == 1 {
                            push(&outbox, 2, &vec![2; 100_000]);
                            push(&outbox, 3, &[3]);
                        }
                    }
                    CallFrame::Message(id, message) => {
                        assert!(message.iter().all(|byte| u32::from(*byte) == id));
                        complete.push((id, message.len()));
                    }
                    CallFrame::Alive | CallFrame::Closing => {}
                }
            }
            complete
        };
        let complete = tokio::select! {
            complete = receiving => complete,
            frame = sender.receive(false) => panic!("{frame:?}"),
        };
        assert_eq!(complete, [(3, 1), (2, 100_000), (1, 4 << 20)]);
        assert_eq!(outbox.bytes(), 0);
    }
}
