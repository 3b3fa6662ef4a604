//! Server-sent events over one connection.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock;
use futures_util::{Stream, StreamExt};
use hyper::body::{Body, Incoming};
use sse_stream::SseByteStream;
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use super::HttpError;
use super::connection::{Connection, Driver, Message, SendFailure};

/// Maximum number of bytes read from an error response.
const ERROR_BODY_MAX_BYTES: usize = 64 << 10;

/// One server-sent event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerEvent {
    /// The kind of the event; empty if the server sent none.
    pub kind: String,
    /// The id of the event. A client can resume the stream after it.
    pub id: Option<String>,
    /// The payload. ClusterKit servers send one JSON document.
    pub data: String,
}

/// A stream of server-sent events. Dropping it closes its connection.
pub struct ServerEvents {
    address: String,
    decoder: SseByteStream<Driven>,
    pending_bytes: Arc<AtomicUsize>,
}

impl fmt::Debug for ServerEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerEvents")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl ServerEvents {
    /// Returns the next event, `None` if the server has ended the stream.
    ///
    /// # Errors
    /// [`HttpError::Timeout`] if the server has sent nothing for too long,
    /// [`HttpError::Interrupted`] if the connection broke, [`HttpError::BodyTooLarge`] if an event
    /// exceeds the limit, [`HttpError::Protocol`] if the data is not an event. After an error the
    /// stream has ended.
    ///
    /// # Cancel safety
    /// Cancel safe: no event is lost when the future is dropped.
    pub async fn next(&mut self) -> Result<Option<ServerEvent>, HttpError> {
        loop {
            let event = match self.decoder.next().await {
                None => return Ok(None),
                Some(Ok(event)) => event,
                Some(Err(error)) => return Err(decode_error(&self.address, error)),
            };
            self.pending_bytes.store(0, Ordering::Relaxed);
            // A block without data is not an event. It may only set an id or a retry delay.
            if let Some(data) = event.data {
                return Ok(Some(ServerEvent {
                    kind: event.event.unwrap_or_default(),
                    id: event.id,
                    data,
                }));
            }
        }
    }
}

fn decode_error(address: &str, error: sse_stream::Error) -> HttpError {
    match error {
        sse_stream::Error::Body(source) => match source.downcast::<HttpError>() {
            Ok(ours) => *ours,
            Err(source) => HttpError::interrupted(address, source),
        },
        other => HttpError::protocol(address, other),
    }
}

/// The timeouts of a stream: for the response head, and for idleness.
pub(super) struct Timeouts {
    pub(super) deadline: Instant,
    pub(super) after: Duration,
    pub(super) idle_timeout: Duration,
}

pub(super) async fn open(
    address: &str,
    mut connection: Connection,
    message: Message,
    timeouts: Timeouts,
    event_bytes: usize,
) -> Result<ServerEvents, HttpError> {
    let begun = timeout_at(timeouts.deadline, connection.begin(address, message)).await;
    let response = match begun {
        Err(_) => {
            return Err(HttpError::Timeout {
                address: address.to_owned(),
                after: timeouts.after,
            });
        }
        Ok(Err(SendFailure::Unsent(_))) => {
            return Err(HttpError::unreachable(
                address,
                "the connection closed before the request was sent",
            ));
        }
        Ok(Err(SendFailure::Failed(error))) => return Err(error),
        Ok(Ok(response)) => response,
    };
    let (head, body) = response.into_parts();
    let pending_bytes = Arc::new(AtomicUsize::new(0));
    let mut stream = Driven {
        address: address.to_owned(),
        driver: connection.into_driver(),
        body,
        idle_timeout: timeouts.idle_timeout,
        idle_timer: Box::pin(sleep(timeouts.idle_timeout)),
        pending_bytes: Arc::clone(&pending_bytes),
        limit_bytes: event_bytes,
    };
    if head.status != 200 {
        let mut received = Vec::new();
        while let Ok(Some(Ok(part))) = timeout_at(timeouts.deadline, stream.next()).await {
            received.extend_from_slice(&part);
            if received.len() > ERROR_BODY_MAX_BYTES {
                break;
            }
        }
        return Err(HttpError::Status {
            address: address.to_owned(),
            status: head.status.as_u16(),
            problem: serde_json::from_slice(&received).ok().map(Box::new),
        });
    }
    let kind = head.headers.get(hyper::header::CONTENT_TYPE);
    if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream")) {
        return Err(HttpError::protocol(address, "not a stream of events"));
    }
    Ok(ServerEvents {
        address: address.to_owned(),
        decoder: SseByteStream::new(stream),
        pending_bytes,
    })
}

/// The bytes of a body. Polling it also drives its connection.
struct Driven {
    address: String,
    driver: Driver,
    body: Incoming,
    idle_timeout: Duration,
    idle_timer: Pin<Box<Sleep>>,
    /// Bytes since the last complete event. They are counted here, because the decoder has no
    /// limit.
    pending_bytes: Arc<AtomicUsize>,
    limit_bytes: usize,
}

impl Stream for Driven {
    type Item = Result<Bytes, HttpError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            this.driver.step(cx);
            let frame = match Pin::new(&mut this.body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                Poll::Pending => {
                    // The driver may have waited until the last frame was taken.
                    this.driver.step(cx);
                    match Pin::new(&mut this.body).poll_frame(cx) {
                        Poll::Ready(frame) => frame,
                        Poll::Pending => {
                            ready!(this.idle_timer.as_mut().poll(cx));
                            return Poll::Ready(Some(Err(HttpError::Timeout {
                                address: this.address.clone(),
                                after: this.idle_timeout,
                            })));
                        }
                    }
                }
            };
            let data = match frame {
                None => return Poll::Ready(None),
                Some(Err(error)) => {
                    let error = HttpError::interrupted(&this.address, error);
                    return Poll::Ready(Some(Err(error)));
                }
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => data,
                    Err(_trailers) => continue,
                },
            };
            this.idle_timer
                .as_mut()
                .reset(clock::deadline(this.idle_timeout));
            let pending = this.pending_bytes.load(Ordering::Relaxed) + data.len();
            // A blank line completes an event or a keep-alive comment.
            let kept = if data.ends_with(b"\n\n") { 0 } else { pending };
            this.pending_bytes.store(kept, Ordering::Relaxed);
            if pending > this.limit_bytes {
                return Poll::Ready(Some(Err(HttpError::BodyTooLarge {
                    address: this.address.clone(),
                    limit_bytes: this.limit_bytes,
                })));
            }
            return Poll::Ready(Some(Ok(data)));
        }
    }
}
