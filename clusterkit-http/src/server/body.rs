//! Passes the bodies of responses to hyper, and reads the bodies of requests.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::budget::Share;

/// Maximum number of bytes that are read and discarded from an oversized body, so that the sender
/// gets the error response instead of a connection reset. For larger bodies the connection is
/// closed.
const DRAIN_MAX_BYTES: usize = 16 << 20;
/// Timeout for discarding these bytes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// During shutdown, how long the server waits for an idle response body, and for a client that does
/// not acknowledge the close of its connection.
pub(super) const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum memory reserved for a body before it arrives.
const RESERVE_MAX_BYTES: usize = 1 << 20;

/// The body of a response.
pub(crate) enum ResponseBody {
    Whole(Option<Bytes>),
    Stream(BoxStream<'static, Bytes>),
    Application(ApplicationBody),
}

/// The body of an application's response. It may be an endless stream, so during shutdown it fails
/// once it has been idle for [`SHUTDOWN_IDLE_TIMEOUT`].
pub(crate) struct ApplicationBody {
    body: UnsyncBoxBody<Bytes, io::Error>,
    closing: CancellationToken,
    /// Set while the body has nothing to send.
    idle_timer: Option<BoxFuture<'static, ()>>,
}

impl ApplicationBody {
    pub(crate) const fn new(
        body: UnsyncBoxBody<Bytes, io::Error>,
        closing: CancellationToken,
    ) -> Self {
        let idle_timer = None;
        Self {
            body,
            closing,
            idle_timer,
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.idle_timer = None;
            return Poll::Ready(frame);
        }
        let closing = &self.closing;
        let idle_timer = self.idle_timer.get_or_insert_with(|| {
            let closing = closing.clone();
            Box::pin(async move {
                closing.cancelled().await;
                sleep(SHUTDOWN_IDLE_TIMEOUT).await;
            })
        });
        ready!(idle_timer.as_mut().poll(cx));
        Poll::Ready(Some(Err(io::Error::other("the server is shutting down"))))
    }
}

impl ResponseBody {
    pub(crate) fn whole(body: Bytes) -> Self {
        Self::Whole(Some(body).filter(|body| !body.is_empty()))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match &mut *self {
            Self::Whole(body) => Poll::Ready(body.take().map(|body| Ok(Frame::data(body)))),
            Self::Stream(parts) => parts
                .poll_next_unpin(cx)
                .map(|part| part.map(|part| Ok(Frame::data(part)))),
            Self::Application(inner) => inner.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(body) => body.is_none(),
            Self::Stream(_) => false,
            Self::Application(inner) => inner.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(body) => SizeHint::with_exact(body.as_ref().map_or(0, Bytes::len) as u64),
            Self::Stream(_) => SizeHint::default(),
            Self::Application(inner) => inner.body.size_hint(),
        }
    }
}

pub(super) enum ReadError {
    TooLarge,
    Broken,
    /// The body budget is exhausted.
    OverBudget,
}

/// Reads the body of a request, up to `limit` bytes and within `share`.
pub(super) async fn read(
    mut body: Incoming,
    limit: usize,
    share: &mut Share<'_>,
) -> Result<Bytes, ReadError> {
    let announced = usize::try_from(body.size_hint().lower()).map_err(|_| ReadError::TooLarge)?;
    if announced > limit {
        if announced - limit <= DRAIN_MAX_BYTES {
            drain(&mut body).await;
        }
        return Err(ReadError::TooLarge);
    }
    let mut first: Option<Bytes> = None;
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| ReadError::Broken)?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        let so_far = first.as_ref().map_or(all.len(), Bytes::len);
        let length = so_far + data.len();
        if length > limit {
            drain(&mut body).await;
            return Err(ReadError::TooLarge);
        }
        if !share.grow(length) {
            drain(&mut body).await;
            return Err(ReadError::OverBudget);
        }
        // Most bodies arrive in one piece. Then they are not copied.
        if so_far == 0 {
            first = Some(data);
            continue;
        }
        if let Some(begun) = first.take() {
            all.reserve(announced.min(RESERVE_MAX_BYTES).max(length));
            all.extend_from_slice(&begun);
        }
        all.extend_from_slice(&data);
    }
    Ok(first.unwrap_or_else(|| all.freeze()))
}

/// The body of a request as a stream. It needs no share of the body budget, because flow control
/// bounds the data that has arrived but has not been polled yet.
pub(super) struct Streamed {
    /// `None` after an error.
    body: Option<Incoming>,
    limit: usize,
    received: usize,
    idle_timeout: Option<Duration>,
    /// Set while the handler waits for data.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl Streamed {
    /// Returns a stream that fails after `limit` bytes, or after `idle_timeout` without data.
    pub(super) const fn new(body: Incoming, limit: usize, idle_timeout: Option<Duration>) -> Self {
        Self {
            body: Some(body),
            limit,
            received: 0,
            idle_timeout,
            idle_timer: None,
        }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame<Bytes>>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(Ok(None));
        };
        let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) else {
            let Some(limit) = self.idle_timeout else {
                return Poll::Pending;
            };
            let idle_timer = self
                .idle_timer
                .get_or_insert_with(|| Box::pin(sleep(limit)));
            ready!(idle_timer.poll_unpin(cx));
            let message = format!("no data of the body arrived for {limit:?}");
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
        };
        self.idle_timer = None;
        let frame = frame.transpose().map_err(io::Error::other)?;
        let length = frame
            .as_ref()
            .and_then(Frame::data_ref)
            .map_or(0, Bytes::len);
        self.received = self.received.saturating_add(length);
        if self.received > self.limit {
            let message = format!("the body is larger than {} bytes", self.limit);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::FileTooLarge, message)));
        }
        Poll::Ready(Ok(frame))
    }
}

impl Body for Streamed {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(self.poll_next(cx));
        if frame.is_err() {
            self.body = None;
        }
        Poll::Ready(frame.transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_some_and(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map(Incoming::size_hint)
            .unwrap_or_default()
    }
}

/// Reads and drops the rest of `body`, within limits.
async fn drain(body: &mut Incoming) {
    let draining = async {
        let mut left = DRAIN_MAX_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            let length = frame.data_ref().map_or(0, Bytes::len);
            match left.checked_sub(length) {
                Some(rest) => left = rest,
                None => return,
            }
        }
    };
    // After the timeout the error response is sent anyway, but a sender that is still writing may
    // not read it.
    let _ = timeout(DRAIN_TIMEOUT, draining).await;
}
