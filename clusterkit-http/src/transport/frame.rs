//! The frames that a custom transport carries. `custom.rs` and `inbox.rs` are the two ends.
//!
//! A request is one line of text, then the body. The line has the kind and the values of the
//! headers (wire versions, cluster, sender, receiver), separated by spaces. A missing value is
//! empty, and further fields are ignored.
//!
//! A response is the HTTP status (2 bytes, big-endian), then the body. With [`UNREACHABLE`] and
//! [`INTERRUPTED`], the node has not responded, and the body is the reason.

use bytes::Bytes;
use clusterkit_base::transport::RpcKind;

use super::rpc::Headers;

/// The node has not received the request.
pub(super) const UNREACHABLE: u16 = 1;
/// The node may have acted on the request.
pub(super) const INTERRUPTED: u16 = 2;

/// The longest first line of a request.
const LINE_MAX_BYTES: usize = 1_024;

pub(super) fn encode_request(kind: RpcKind, headers: Headers, body: &[u8]) -> Bytes {
    let values = headers.0.map(Option::unwrap_or_default).join(" ");
    [format!("{kind} {values}\n").as_bytes(), body]
        .concat()
        .into()
}

pub(super) fn decode_request(frame: &Bytes) -> Option<(RpcKind, Headers, Bytes)> {
    let end = frame
        .iter()
        .take(LINE_MAX_BYTES)
        .position(|&byte| byte == b'\n')?;
    let mut fields = std::str::from_utf8(&frame[..end]).ok()?.split(' ');
    let kind = RpcKind::parse(fields.next()?)?;
    let value = |_| {
        fields
            .next()
            .filter(|field| !field.is_empty())
            .map(String::from)
    };
    let headers = Headers(std::array::from_fn(value));
    Some((kind, headers, frame.slice(end + 1..)))
}

pub(super) fn encode_response(status: u16, body: &[u8]) -> Bytes {
    [&status.to_be_bytes()[..], body].concat().into()
}

pub(super) fn decode_response(frame: &Bytes) -> Option<(u16, Bytes)> {
    Some((u16::from_be_bytes(*frame.first_chunk()?), frame.slice(2..)))
}

#[cfg(test)]
mod tests {
    use clusterkit_base::transport::PeerAddress;
    use clusterkit_core::id::{ClusterId, RaftId};

    use super::super::rpc::Identity;
    use super::*;

    /// Nodes of different releases exchange these frames.
    #[test]
    fn the_bytes_of_frames_do_not_change() {
        let identity = Identity::default();
        let to = PeerAddress::member(RaftId(7), "a:1");
        let joining = encode_request(RpcKind::Join, identity.headers(&to), b"\n");
        assert_eq!(joining, "join 1   7\n\n");
        identity.set(ClusterId::from_bytes([0xab; 16]), RaftId(2));
        let member = encode_request(RpcKind::PreVote, identity.headers(&to), b"x");
        assert_eq!(member, format!("pre-vote 1 {} 2 7\nx", "ab".repeat(16)));
        assert_eq!(encode_response(200, b"x"), b"\x00\xc8x"[..]);
    }
}
