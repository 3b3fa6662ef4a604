//! The framing of gRPC messages: a compression flag, a length of four bytes, and the protobuf
//! encoding.
//!
//! The node frames its messages itself, not through tonic, so that all watchers share one encoding
//! of a topology and the server's body budget covers every request.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use crate::api::{Problem, ProblemCode};

/// The content type of requests and responses.
pub const CONTENT_TYPE: &str = "application/grpc";

/// An upper bound for what the framing and a `PeerMessage` add to a body.
pub const OVERHEAD_BYTES: usize = 16;

const PREFIX_BYTES: usize = 5;

/// Returns whether `content_type` denotes gRPC with protobuf.
pub fn is_supported(content_type: Option<&str>) -> bool {
    let suffix = content_type.and_then(|given| given.strip_prefix(CONTENT_TYPE));
    matches!(suffix, Some("" | "+proto"))
}

/// Encodes `message`, preceded by the compression flag and the length.
pub fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + length);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length).expect("invariant: our messages are below 4 GiB"));
    let encoded = message.encode(&mut framed);
    encoded.expect("invariant: the buffer grows");
    framed.freeze()
}

/// Decodes a body that consists of one message. Its `bytes` fields share the memory of `body`.
pub fn decode<M: Message + Default>(mut body: Bytes) -> Result<M, Problem> {
    let malformed = |message: &str| Problem::new(ProblemCode::BadRequest, message);
    let (Ok(flag), Ok(length)) = (body.try_get_u8(), body.try_get_u32()) else {
        return Err(malformed("the body has no gRPC message"));
    };
    if flag != 0 {
        let message = "compressed gRPC messages are not supported";
        return Err(Problem::new(ProblemCode::UnsupportedMediaType, message));
    }
    if length as usize != body.len() {
        let limit = format!("{}, the size of the only message", body.len());
        return Err(Problem::invalid("length prefix", length, limit));
    }
    M::decode(body).map_err(|error| malformed(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::proto::PeerMessage;

    #[test]
    fn only_one_whole_uncompressed_message_is_decoded() {
        let decoded = |body: &[u8]| decode::<PeerMessage>(Bytes::copy_from_slice(body));
        let message = PeerMessage { body: "ab".into() };
        let framed = encode(&message);
        assert_eq!(framed, b"\0\0\0\0\x04\x0a\x02ab"[..]);
        assert_eq!(decoded(&framed), Ok(message));
        for (body, error) in [
            (&b"\0\0"[..], "no gRPC message"),
            (b"\x01\0\0\0\0", "compressed"),
            (&framed[..8], "length prefix is `4`, must be 3"),
            (&framed.repeat(2), "length prefix is `4`, must be 13"),
            (b"\0\0\0\0\x02\x0a\x07", "failed to decode"),
        ] {
            let message = decoded(body).unwrap_err().message;
            assert!(message.contains(error), "{message}");
        }
    }
}
