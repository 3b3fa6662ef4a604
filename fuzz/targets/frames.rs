//! Feeds bytes to the decoder of a link, at once and in pieces.
//!
//! Both ways give the same frames, and no frame exceeds the limit. A request or response that
//! decodes survives another round trip.
#![no_main]

#[allow(
    dead_code,
    unexpected_cfgs,
    reason = "the file belongs to another crate"
)]
#[path = "../../clusterkit-http/src/link.rs"]
mod link;

mod server {
    pub(crate) const EXEMPT_BODY_BYTES: usize = 16 << 10;
}

use bytes::{Bytes, BytesMut};
use link::{Frames, Kind, decode_request, decode_response, take_frame};

const LIMIT: usize = 2_000;

/// Returns the frames before the first invalid one.
fn frames<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<(Kind, u32, Bytes)> {
    let mut input = BytesMut::new();
    let mut frames = Vec::new();
    for piece in pieces {
        input.extend_from_slice(piece);
        while let Some(taken) = take_frame(&mut input, LIMIT, |_| true).transpose() {
            let Ok(frame) = taken else { return frames };
            frames.push((frame.kind, frame.id, frame.payload));
        }
    }
    frames
}

fn only_payload(encoded: &Frames) -> Bytes {
    let mut input = encoded.0.clone();
    let frame = take_frame(&mut input, usize::MAX, |_| true);
    assert!(input.is_empty());
    frame.ok().flatten().expect("a whole frame").payload
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let whole = frames([input]);
    assert_eq!(whole, frames(input.chunks(1 + input.len() % 13)));
    for (_, id, payload) in whole {
        assert!(payload.len() <= LIMIT);
        if let Some(request) = decode_request(payload.clone())
            && request.uri().path().starts_with('/')
            && let Some(target) = request.uri().path_and_query().map(ToString::to_string)
        {
            let mut encoded = Frames::default();
            let line = (request.method().as_str(), &*target);
            assert!(encoded.request(id, line, request.headers(), request.body(), LIMIT));
            let again = decode_request(only_payload(&encoded)).expect("a request");
            assert_eq!((again.method().as_str(), &*again.uri().to_string()), line);
            assert_eq!(
                (again.headers(), again.body()),
                (request.headers(), request.body())
            );
        }
        if let Some(response) = decode_response(payload) {
            let mut encoded = Frames::default();
            encoded.response(id, &response);
            let again = decode_response(only_payload(&encoded)).expect("a response");
            assert_eq!(again.status(), response.status());
            assert_eq!(
                (again.headers(), again.body()),
                (response.headers(), response.body())
            );
        }
    }
});
