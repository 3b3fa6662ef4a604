//! [`Upload`]: the body of a request that `proxy.rs` forwards. The beginning of the body is kept,
//! so that a request that the owner has refused can be retried on the next owner.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full, LengthLimitError};
use hyper::HeaderMap;
use hyper::body::{Body, Frame};
use tokio::time::timeout;

use super::StreamedBody;
use crate::api::{Problem, ProblemCode};

/// A body up to this size is received before it is forwarded.
pub(super) const SMALL_BYTES: u64 = 64 << 10;

/// How long to wait for a body of unknown length before streaming it. The body of a unary gRPC call
/// arrives just after the head.
const SMALL_TIMEOUT: Duration = Duration::from_millis(20);

/// A body of known length up to this size can be sent again.
const REPLAY_BYTES: u64 = 16 << 20;

/// Any other body can be sent again until this much of it has been read.
const REPLAY_STREAM_BYTES: u64 = 1 << 20;

/// The body of a forwarded request.
pub(super) enum Upload {
    Whole(Bytes),
    Streamed {
        recorder: Arc<Mutex<Recorder>>,
        length: Option<u64>,
    },
}

/// Reads a body, and keeps what it has read.
pub(super) struct Recorder {
    body: StreamedBody,
    /// All data that was read. `None` once it has exceeded `limit`.
    data: Option<BytesMut>,
    limit: u64,
    trailers: Option<HeaderMap>,
    failure: Option<Problem>,
    has_ended: bool,
}

impl Upload {
    /// Receives `body` if it is small.
    pub(super) async fn begin(body: StreamedBody) -> Result<Self, Box<Problem>> {
        let length = body.size_hint().exact();
        if body.is_end_stream() {
            return Ok(Self::Whole(Bytes::new()));
        }
        if length.is_some_and(|length| length <= SMALL_BYTES) {
            let collected = body.collect().await.map_err(|error| problem(&error))?;
            return Ok(Self::Whole(collected.to_bytes()));
        }
        let mut recorder = Recorder {
            body,
            data: Some(BytesMut::new()),
            // What is read before the first attempt must be kept, whatever its size.
            limit: u64::MAX,
            trailers: None,
            failure: None,
            has_ended: false,
        };
        if length.is_none() {
            // After the timeout, the rest is streamed.
            let _ = timeout(SMALL_TIMEOUT, recorder.read_small()).await;
        }
        if let Some(failure) = recorder.failure {
            return Err(Box::new(failure));
        }
        let is_whole = recorder.has_ended && recorder.trailers.is_none();
        if let Some(data) = recorder.data.take_if(|_| is_whole) {
            return Ok(Self::Whole(data.freeze()));
        }
        let bounded = length.filter(|length| *length <= REPLAY_BYTES);
        recorder.limit = bounded.unwrap_or(REPLAY_STREAM_BYTES);
        let recorder = Arc::new(Mutex::new(recorder));
        Ok(Self::Streamed { recorder, length })
    }

    pub(super) const fn length(&self) -> Option<u64> {
        match self {
            Self::Whole(data) => Some(data.len() as u64),
            Self::Streamed { length, .. } => *length,
        }
    }

    /// Returns whether the body can be sent again, no matter how much of it was already sent.
    pub(super) fn is_bounded(&self) -> bool {
        self.length().is_some_and(|length| length <= REPLAY_BYTES)
    }

    /// Returns the body from its beginning, or `None` if the beginning is no longer buffered. The
    /// body that an earlier call returned must have been dropped.
    pub(super) fn replay(&self) -> Option<StreamedBody> {
        match self {
            Self::Whole(data) => {
                let body = Full::new(data.clone());
                Some(body.map_err(|never| match never {}).boxed_unsync())
            }
            Self::Streamed { recorder, .. } => {
                let recorded = Bytes::copy_from_slice(lock(recorder).data.as_ref()?);
                let replay = Replay {
                    recorded: Some(recorded).filter(|data| !data.is_empty()),
                    recorder: Arc::clone(recorder),
                    has_ended: false,
                };
                Some(replay.boxed_unsync())
            }
        }
    }

    pub(super) fn can_replay(&self) -> bool {
        self.recorder()
            .is_none_or(|recorder| recorder.data.is_some() && recorder.failure.is_none())
    }

    /// Returns why the body could not be read.
    pub(super) fn failure(&self) -> Option<Problem> {
        self.recorder()?.failure.clone()
    }

    fn recorder(&self) -> Option<MutexGuard<'_, Recorder>> {
        match self {
            Self::Whole(_) => None,
            Self::Streamed { recorder, .. } => Some(lock(recorder)),
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        // The body may go on after the head of the response, but is never sent again.
        if let Some(mut recorder) = self.recorder() {
            recorder.data = None;
        }
    }
}

impl Recorder {
    async fn read_small(&mut self) {
        while (self.data.as_ref()).is_some_and(|data| data.len() as u64 <= SMALL_BYTES) {
            if !matches!(poll_fn(|cx| self.poll_data(cx)).await, Some(Ok(_))) {
                return;
            }
        }
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose() {
            Ok(frame) => frame,
            Err(error) => {
                self.failure = Some(problem(&error));
                return Poll::Ready(Some(Err(error)));
            }
        };
        let data = match frame.map(Frame::into_data) {
            Some(Ok(data)) => Some(data),
            Some(Err(frame)) => {
                self.trailers = frame.into_trailers().ok();
                None
            }
            None => None,
        };
        if data.is_none() || self.body.is_end_stream() {
            self.has_ended = true;
        }
        if let Some((data, kept)) = data.as_ref().zip(self.data.as_mut()) {
            if (kept.len() + data.len()) as u64 <= self.limit {
                kept.extend_from_slice(data)
            } else {
                self.data = None;
            }
        }
        Poll::Ready(data.map(Ok))
    }
}

/// One attempt to send a body: what was recorded, and then the rest.
struct Replay {
    recorded: Option<Bytes>,
    recorder: Arc<Mutex<Recorder>>,
    has_ended: bool,
}

impl Body for Replay {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(recorded) = self.recorded.take() {
            return Poll::Ready(Some(Ok(Frame::data(recorded))));
        }
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(data) = ready!(lock(&self.recorder).poll_data(cx)) {
            return Poll::Ready(Some(data.map(Frame::data)));
        }
        self.has_ended = true;
        let trailers = lock(&self.recorder).trailers.clone();
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

/// Returns the response to a request whose body failed with `error`, perhaps at a limit of the
/// application.
fn problem(error: &io::Error) -> Problem {
    let first = error.get_ref().map(|inner| inner as &(dyn Error + 'static));
    let mut causes = std::iter::successors(first, |&cause| cause.source());
    let is_limit = |cause: &(dyn Error + 'static)| {
        let kind = cause.downcast_ref().map(io::Error::kind);
        cause.is::<LengthLimitError>() || kind == Some(io::ErrorKind::FileTooLarge)
    };
    if causes.any(is_limit) {
        Problem::new(ProblemCode::BodyTooLarge, error)
    } else {
        Problem::new(ProblemCode::BadRequest, "the body ended early")
    }
}

fn lock(recorder: &Mutex<Recorder>) -> MutexGuard<'_, Recorder> {
    recorder.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test]
    async fn an_upload_that_has_broken_is_not_sent_again() {
        let beginning = Ok(Frame::data(Bytes::from(vec![7; 100_000])));
        let frames = stream::iter([beginning, Err(io::Error::other("the client has gone"))]);
        let upload = Upload::begin(StreamBody::new(frames).boxed_unsync()).await;
        let upload = upload.unwrap();
        assert!(upload.can_replay());
        upload.replay().unwrap().collect().await.unwrap_err();
        assert!(!upload.can_replay() && upload.failure().is_some());
    }
}
