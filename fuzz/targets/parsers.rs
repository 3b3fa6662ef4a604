//! Parses the input as a token, a certificate, a query, and each message of a node that is not a
//! member yet.
#![no_main]

use std::sync::LazyLock;

use clusterkit_base::{codec, input};
use clusterkit_core::id::ClusterId;
use clusterkit_core::member::joining::Greeting;
use clusterkit_core::member::message::{Heartbeat, JoinReply, JoinRequest, Probe};
use clusterkit_core::time::UnixMillis;
use clusterkit_http::query::{Query, escape_bytes, unescape};
use clusterkit_tls::{CaKey, NodeKey, Token, certified_key};

static CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let key = NodeKey::generate().expect("a key");
    let authority = CaKey::new(key, ClusterId::from_bytes([3; 16]));
    let certificate = authority.certificate(UnixMillis(1_800_000_000_000));
    certificate.expect("a certificate")
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    match bytes {
        [0, rest @ ..] => token(rest),
        [1, rest @ ..] => query(rest),
        [3, rest @ ..] => certificate(rest),
        // An encoded record begins with the byte 2.
        _ => messages(bytes),
    }
});

fn token(bytes: &[u8]) {
    let _ = input::bearer(&String::from_utf8_lossy(bytes));
    if let Ok(token) = Token::from_file_content(bytes) {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
}

fn query(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let query = Query::new(&text);
    for name in query.names().take(8) {
        let _ = (query.text(&name), query.bytes(&name));
    }
    assert_eq!(unescape(&escape_bytes(bytes)), bytes);
}

/// Random bytes are rarely valid DER, so they are also applied as changes to a valid certificate.
fn certificate(bytes: &[u8]) {
    let _ = certified_key(bytes);
    let mut changed = CERTIFICATE.clone();
    for &[high, low, byte] in bytes.as_chunks().0 {
        let at = usize::from(u16::from_be_bytes([high, low])) % changed.len();
        changed[at] = byte;
    }
    let _ = certified_key(&changed);
}

/// Each golden file `peer-*` of `clusterkit` is a list of messages, and so a valid input.
fn messages(bytes: &[u8]) {
    let _ = codec::decode::<Vec<Greeting>>("greeting", bytes);
    let _ = codec::decode::<Vec<JoinRequest>>("join", bytes);
    let _ = codec::decode::<Vec<JoinReply>>("join", bytes);
    let _ = codec::decode::<Vec<Heartbeat>>("heartbeat", bytes);
    let _ = codec::decode::<Vec<Probe>>("probe", bytes);
}
