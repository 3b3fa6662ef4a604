//! Builds gRPC responses from framed messages (`codec.rs`) and statuses (`status.rs`).

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::HeaderMap;
use hyper::body::Frame;
use hyper::header::HeaderValue;

use super::codec::CONTENT_TYPE;
use super::status::trailers;
use crate::api::{Problem, ProblemCode};
use crate::server::{Closing, Content, Response};

/// Returns the response of a unary call that has succeeded.
pub fn unary(message: Bytes) -> Response {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let frames = [Frame::data(message), Frame::trailers(trailers)];
    with_frames(stream::iter(frames))
}

/// Returns the response of a streaming call. It ends with the first error, or with `UNAVAILABLE` on
/// shutdown. The next message is polled only when flow control has let the previous one pass.
pub fn streaming(
    messages: impl Stream<Item = Result<Bytes, Problem>> + Send + 'static,
    closing: Closing,
) -> Response {
    let shutdown = Problem::new(ProblemCode::ShuttingDown, "this node is shutting down");
    let messages = messages.take_until(closing.0.cancelled_owned());
    let messages = messages.chain(stream::iter([Err(shutdown)]));
    with_frames(messages.map(|message| match message {
        Ok(message) => Frame::data(message),
        Err(problem) => Frame::trailers(trailers(&problem)),
    }))
}

/// Returns the trailers-only response of a call that has failed.
pub fn error(problem: &Problem) -> Response {
    let mut response = Response::typed(200, CONTENT_TYPE, Bytes::new());
    response.headers.extend(trailers(problem));
    response
}

fn with_frames(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> Response {
    let mut response = Response::typed(200, CONTENT_TYPE, Bytes::new());
    response.content = Content::Body(StreamBody::new(frames.map(Ok)).boxed_unsync());
    response
}
