//! Ends a streamed response early, in a way that its receiver notices.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use super::{REROUTED_GRACE, StreamedBody, WholeBody, set_grpc_status};

/// Returns a body that fails when `end` completes, with the output of `end` as the error message. A
/// body of known length continues as long as its data keeps arriving.
pub fn until(
    body: StreamedBody,
    end: impl Future<Output = &'static str> + Send + 'static,
) -> StreamedBody {
    let until = Until {
        body,
        end: end.boxed(),
        reason: None,
        idle_timer: None,
    };
    until.boxed_unsync()
}

struct Until {
    body: StreamedBody,
    end: BoxFuture<'static, &'static str>,
    /// The output of `end`.
    reason: Option<&'static str>,
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl Body for Until {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.reason.is_none()
            && let Poll::Ready(reason) = self.end.poll_unpin(cx)
        {
            self.reason = Some(reason);
        }
        let Some(reason) = self.reason else {
            return Pin::new(&mut self.body).poll_frame(cx);
        };
        if self.body.size_hint().exact().is_some() {
            if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
                self.idle_timer = None;
                return Poll::Ready(frame);
            }
            let idle_timer = || Box::pin(sleep(REROUTED_GRACE));
            ready!(
                self.idle_timer
                    .get_or_insert_with(idle_timer)
                    .poll_unpin(cx)
            );
        }
        Poll::Ready(Some(Err(io::Error::other(reason))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Converts `body` to an infallible body type. After an error, a gRPC response ends with the status
/// `UNKNOWN`, and a body of known length ends before reaching that length.
///
/// Any other body would look complete if it simply ended. So it unwinds the task that polls it,
/// without a panic message, which makes the server reset the stream or close the connection. In a
/// build with `panic = "abort"` the body can only end, and log a warning.
#[must_use]
pub fn without_errors(body: StreamedBody, is_grpc: bool) -> WholeBody {
    let body = Some(body);
    WithoutErrors { body, is_grpc }.boxed_unsync()
}

struct WithoutErrors {
    /// `None` after an error.
    body: Option<StreamedBody>,
    is_grpc: bool,
}

impl Body for WithoutErrors {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let error = match ready!(Pin::new(&mut *body).poll_frame(cx)).transpose() {
            Ok(frame) => return Poll::Ready(frame.map(Ok)),
            Err(error) => error,
        };
        let has_length = body.size_hint().exact().is_some();
        self.body = None;
        if self.is_grpc {
            // Not `UNAVAILABLE`, after which clients assume that nothing was done.
            let mut trailers = HeaderMap::new();
            set_grpc_status(&mut trailers, "2", &error.to_string());
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        if !has_length {
            if cfg!(panic = "unwind") {
                std::panic::resume_unwind(Box::new(error));
            }
            tracing::warn!(%error, "a response was truncated, and its receiver cannot tell");
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
