//! [`Link`]: the framed protocol between nodes, on an upgraded HTTP connection. The manual's page
//! "Storage and wire formats" specifies the encoding.
//!
//! A frame holds a whole request or response. One write carries all frames that are ready, and
//! responses come in any order. `server/service/session.rs` serves every link. There are two
//! clients:
//!
//! - An RPC has a pooled link to itself, so nothing delays a heartbeat (`client/linked.rs`).
//! - Forwarded requests share one link (`tower/multiplexed.rs`). A link has no flow control, so a
//!   large or streamed response is *parked*: the server keeps it, and the forwarding node fetches
//!   it on a separate connection.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hyper::header::{HeaderName, HeaderValue};
use hyper::upgrade::Upgraded;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWrite;
use tokio_util::io::poll_read_buf;

use crate::server::EXEMPT_BODY_BYTES;

/// The value of the header `upgrade`.
pub(crate) const PROTOCOL: &str = "clusterkit-link-2";

/// The path for opening a shared link and for fetching a parked response. A request to it is
/// harmless on a node that supports neither.
pub(crate) const PATH: &str = "/health";

/// The header that carries the ticket of a parked response. It is set on the request that fetches
/// the response, and on the response itself.
pub(crate) const TICKET: &str = "x-clusterkit-parked";

/// The maximum payload sizes of requests and of responses on a shared link. A request of this size
/// is exempt from the body budget.
pub(crate) const SHARED_REQUEST_BYTES: usize = EXEMPT_BODY_BYTES;
pub(crate) const SHARED_RESPONSE_BYTES: usize = 64 << 10;

/// The maximum size of a response on a shared link while the server shuts down. A parked response
/// could no longer be fetched then.
pub(crate) const CLOSING_RESPONSE_BYTES: usize = 64 << 20;

/// The largest body of an RPC on a link. For larger ones the overhead of HTTP is negligible.
pub(crate) const RPC_BODY_BYTES: usize = 4 << 20;

/// The maximum size of a payload's head, which is everything before the body. This keeps every
/// length field in the head below 2^16.
pub(crate) const HEAD_BYTES: usize = u16::MAX as usize;

/// The maximum number of requests in flight on one link. The server refuses any further request,
/// and closes the link.
pub(crate) const REQUESTS_MAX: usize = 256;

/// The ids of RPCs, one for each distinct request head. The first id belongs to the RPC that
/// offered the upgrade.
pub(crate) const RPC_IDS: std::ops::Range<u32> = 1..17;

/// The size of a frame header, which holds the kind, the id and the length of the payload.
const HEADER_BYTES: usize = 1 + 4 + 4;

/// A buffer that has grown above this is freed after use.
const KEPT_BYTES: usize = 128 << 10;

/// The buffer space that is reserved before each read.
const READ_BYTES: usize = 16 << 10;

/// The link stops reading while more than this many bytes are unsent, so that a peer that does not
/// read cannot make the output buffer grow.
const UNSENT_MAX_BYTES: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Request = 1,
    /// From the client: it no longer waits for the response. From the server: the response has
    /// failed, and the outcome is unknown.
    Cancel = 2,
    Response = 3,
    /// The server has parked the response. The payload is the ticket with which the client fetches
    /// it.
    Parked = 4,
    /// No handler has seen the request, and the server accepts no more requests on this link. With
    /// the id 0, the frame refers to no request, and only says that no more are accepted.
    Refused = 5,
    /// A liveness check, which the server echoes.
    Ping = 6,
    /// On a pooled link: a new request that reuses the head of the last request with this id. The
    /// payload is only the body.
    Repeat = 7,
}

impl Kind {
    const ALL: [Self; 7] = [
        Self::Request,
        Self::Cancel,
        Self::Response,
        Self::Parked,
        Self::Refused,
        Self::Ping,
        Self::Repeat,
    ];
}

#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) kind: Kind,
    /// Identifies the request among the requests in flight on its link.
    pub(crate) id: u32,
    pub(crate) payload: Bytes,
}

/// Encoded frames.
#[derive(Debug, Default)]
pub(crate) struct Frames(pub(crate) BytesMut);

impl Frames {
    /// Adds a frame without a payload.
    pub(crate) fn signal(&mut self, kind: Kind, id: u32) {
        self.begin(kind, id, 0);
    }

    pub(crate) fn raw(&mut self, kind: Kind, id: u32, payload: &[u8]) {
        self.begin(kind, id, payload.len());
        self.0.put_slice(payload);
    }

    /// Adds a request. Returns `false` if its payload would exceed `limit`.
    pub(crate) fn request(
        &mut self,
        id: u32,
        method: &str,
        target: &str,
        headers: &HeaderMap,
        body: &[u8],
        limit: usize,
    ) -> bool {
        let head = 4 + method.len() + target.len() + fields_bytes(headers);
        let length = head + body.len();
        if head > HEAD_BYTES || length > limit {
            return false;
        }
        self.begin(Kind::Request, id, length);
        self.put_text(method.as_bytes());
        self.put_text(target.as_bytes());
        self.put_fields(headers);
        self.0.put_slice(body);
        true
    }

    /// Adds a response that [`fits`].
    pub(crate) fn response(&mut self, id: u32, response: &Response<Bytes>) {
        let headers = response.headers();
        let body = response.body();
        self.begin(Kind::Response, id, 2 + fields_bytes(headers) + body.len());
        self.0.put_u16(response.status().as_u16());
        self.put_fields(headers);
        self.0.put_slice(body);
    }

    /// Moves all frames of `other` here.
    #[cfg(feature = "tower")]
    pub(crate) fn append(&mut self, other: &mut Self) {
        self.0.put_slice(&other.0);
        other.0.clear();
    }

    fn begin(&mut self, kind: Kind, id: u32, length: usize) {
        self.0.reserve(HEADER_BYTES + length);
        self.0.put_u8(kind as u8);
        self.0.put_u32(id);
        self.0
            .put_u32(u32::try_from(length).expect("invariant: the size of a payload was checked"));
    }

    fn put_fields(&mut self, headers: &HeaderMap) {
        self.put_length(headers.len());
        for (name, value) in headers {
            self.put_text(name.as_ref());
            self.put_text(value.as_ref());
        }
    }

    fn put_text(&mut self, text: &[u8]) {
        self.put_length(text.len());
        self.0.put_slice(text);
    }

    fn put_length(&mut self, length: usize) {
        let length = u16::try_from(length).expect("invariant: the size of a payload was checked");
        self.0.put_u16(length);
    }
}

/// Returns whether the payload of a response with these headers and this length stays within
/// `limit`.
pub(crate) fn fits(headers: &HeaderMap, body_bytes: u64, limit: usize) -> bool {
    let head = 2 + fields_bytes(headers);
    head <= HEAD_BYTES && body_bytes.saturating_add(head as u64) <= limit as u64
}

fn fields_bytes(headers: &HeaderMap) -> usize {
    let field = |(name, value): (&HeaderName, &HeaderValue)| 4 + name.as_str().len() + value.len();
    2 + headers.iter().map(field).sum::<usize>()
}

pub(crate) fn decode_request(mut payload: Bytes) -> Option<Request<Bytes>> {
    let method = Method::from_bytes(&take_text(&mut payload)?).ok()?;
    let target = Uri::from_maybe_shared(take_text(&mut payload)?).ok()?;
    let headers = take_fields(&mut payload)?;
    let mut request = Request::new(payload);
    *request.method_mut() = method;
    *request.uri_mut() = target;
    *request.headers_mut() = headers;
    Some(request)
}

pub(crate) fn decode_response(mut payload: Bytes) -> Option<Response<Bytes>> {
    let status = StatusCode::from_u16(payload.try_get_u16().ok()?).ok()?;
    let headers = take_fields(&mut payload)?;
    let mut response = Response::new(payload);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Some(response)
}

fn take_fields(payload: &mut Bytes) -> Option<HeaderMap> {
    let count = usize::from(payload.try_get_u16().ok()?);
    let mut headers = HeaderMap::try_with_capacity(count.min(payload.len() / 4)).ok()?;
    for _ in 0..count {
        let name = HeaderName::from_bytes(&take_text(payload)?).ok()?;
        let value = HeaderValue::from_maybe_shared(take_text(payload)?).ok()?;
        headers.try_append(name, value).ok()?;
    }
    Some(headers)
}

fn take_text(payload: &mut Bytes) -> Option<Bytes> {
    let length = usize::from(payload.try_get_u16().ok()?);
    let text = (length <= payload.len()).then(|| payload.split_to(length))?;
    // Copy the text if the body is large, so that a cached head does not keep that body in memory.
    Some(if payload.len() > SHARED_REQUEST_BYTES {
        Bytes::copy_from_slice(&text)
    } else {
        text
    })
}

/// Returns the error for a frame that breaks the protocol.
pub(crate) fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "an invalid frame")
}

/// One end of a link.
pub(crate) struct Link {
    stream: TokioIo<Upgraded>,
    input: BytesMut,
    /// The outgoing frames, which are sent while [`Self::next`] waits.
    pub(crate) output: Frames,
}

impl Link {
    pub(crate) fn new(upgraded: Upgraded) -> Self {
        Self {
            stream: TokioIo::new(upgraded),
            input: BytesMut::new(),
            output: Frames::default(),
        }
    }

    /// Returns the next frame, and sends the pending output while it waits. Fails if the frame's
    /// payload exceeds `limit`, or if `has_room` returns `false` for the number of payload bytes
    /// that have arrived so far.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub(crate) async fn next(
        &mut self,
        limit: usize,
        mut has_room: impl FnMut(usize) -> bool,
    ) -> io::Result<Frame> {
        poll_fn(|cx| {
            loop {
                if let Some(frame) = take_frame(&mut self.input, limit, &mut has_room)? {
                    return Poll::Ready(Ok(frame));
                }
                if self.poll_flush(cx)?.is_pending() && self.output.0.len() > UNSENT_MAX_BYTES {
                    return Poll::Pending;
                }
                self.input.reserve(READ_BYTES);
                let stream = Pin::new(&mut self.stream);
                if ready!(poll_read_buf(stream, cx, &mut self.input))? == 0 {
                    return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                }
            }
        })
        .await
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.0.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output.0))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.0.advance(written),
            }
            if self.output.0.is_empty() && self.output.0.try_reclaim(KEPT_BYTES) {
                self.output = Frames::default();
            }
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

/// Takes the first frame from `input`, if all of it has arrived. [`Link::next`] describes the
/// arguments.
pub(crate) fn take_frame(
    input: &mut BytesMut,
    limit: usize,
    has_room: impl FnOnce(usize) -> bool,
) -> io::Result<Option<Frame>> {
    let Some((mut header, rest)) = input.split_at_checked(HEADER_BYTES) else {
        return Ok(None);
    };
    let code = header.get_u8();
    let id = header.get_u32();
    let length = header.get_u32() as usize;
    let kind = Kind::ALL.into_iter().find(|kind| *kind as u8 == code);
    let kind = kind.ok_or_else(invalid)?;
    if length > limit {
        let message = format!("a frame has {length} bytes, must be at most {limit}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    if !has_room(length.min(rest.len())) {
        return Err(io::ErrorKind::OutOfMemory.into());
    }
    let Some((payload, later)) = rest.split_at_checked(length) else {
        return Ok(None);
    };
    // A copy, so that a value that the application keeps does not hold the whole buffer.
    let payload = Bytes::copy_from_slice(payload);
    if length > KEPT_BYTES {
        *input = later.into();
    } else {
        input.advance(HEADER_BYTES + length);
    }
    Ok(Some(Frame { kind, id, payload }))
}

#[cfg(test)]
mod tests {
    use clusterkit_base::testing::damaged;

    use super::*;

    fn headers() -> HeaderMap {
        let field = |value| {
            (
                HeaderName::from_static("a"),
                HeaderValue::from_static(value),
            )
        };
        HeaderMap::from_iter([field("1"), field("")])
    }

    /// Nodes of different releases exchange these frames.
    #[test]
    fn the_bytes_of_frames_do_not_change() {
        let mut frames = Frames::default();
        assert!(frames.request(7, "PUT", "/k", &headers(), b"v", 23));
        let payload = b"\0\x03PUT\0\x02/k\0\x02\0\x01a\0\x011\0\x01a\0\0v";
        assert_eq!(frames.0.split_to(9), b"\x01\0\0\0\x07\0\0\0\x17"[..]);
        assert_eq!(frames.0.split(), payload[..]);
        let request = decode_request(Bytes::from_static(payload)).unwrap();
        assert_eq!(format!("{} {}", request.method(), request.uri()), "PUT /k");
        assert_eq!(
            (request.headers(), &request.body()[..]),
            (&headers(), &b"v"[..])
        );

        frames.response(7, &Response::new(Bytes::from_static(b"v")));
        assert_eq!(frames.0, b"\x03\0\0\0\x07\0\0\0\x05\0\xc8\0\0v"[..]);

        for payload in damaged(payload).map(Bytes::from) {
            let _ = (decode_request(payload.clone()), decode_response(payload));
        }
    }

    #[test]
    fn the_largest_response_that_fits_fills_its_frame() {
        let largest = (0..=u64::from(u16::MAX))
            .rfind(|body_bytes| fits(&headers(), *body_bytes, SHARED_RESPONSE_BYTES));
        let mut response = Response::new(vec![0; largest.unwrap().try_into().unwrap()].into());
        *response.headers_mut() = headers();
        let mut frames = Frames::default();
        frames.response(1, &response);
        assert_eq!(frames.0.len(), HEADER_BYTES + SHARED_RESPONSE_BYTES);
    }
}
