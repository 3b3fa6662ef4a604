//! The client's side of HTTP/1.1, etcd's gRPC and RESP, as far as `generator` needs it. Sans-IO.

use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{bail, ensure};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// HPACK: `POST` and `http` from the static table, then four headers that enter the dynamic table.
const FIRST_HEADERS: &[u8] = b"\x83\x86\x44\x14/etcdserverpb.KV/Put\x41\x09localhost\
      \x5f\x10application/grpc\x40\x02te\x08trailers";
/// The same headers by their indexes.
const LATER_HEADERS: &[u8] = b"\x83\x86\xc1\xc0\xbf\xbe";

// Frames and flags of RFC 9113.
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// How requests are framed, and which response is a success.
pub(crate) enum Protocol {
    /// Requests of [`http`]. A success has the status 200 and one flat JSON object.
    Http,
    /// Like `Http`, but each request has the next number as its `Idempotency-Key`.
    HttpWithIds(AtomicU64),
    /// Requests of [`etcd_put`], over gRPC. Its JSON gateway would cost etcd much more CPU.
    EtcdPut,
    /// Commands of Valkey. A success is exactly this response.
    Resp(String),
}

/// Returns an HTTP request. `line` has the method and the target.
pub(crate) fn http(line: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("{line} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}").into()
}

/// Returns a `PutRequest` as a gRPC message.
pub(crate) fn etcd_put(key: &str, value: &str) -> Vec<u8> {
    let mut message = Vec::new();
    for (tag, field) in [(0x0a, key), (0x12, value)] {
        message.push(tag);
        let mut length = field.len();
        while length >= 0x80 {
            message.push(length.to_le_bytes()[0] | 0x80);
            length >>= 7;
        }
        message.push(length.to_le_bytes()[0]);
        message.extend_from_slice(field.as_bytes());
    }
    let [.., high, middle, low] = message.len().to_be_bytes();
    [&[0, 0, high, middle, low], &message[..]].concat()
}

/// The state of one connection, with at most one request in flight.
#[derive(Default)]
pub(crate) struct Session {
    /// The bytes that the caller must send.
    pub(crate) output: Vec<u8>,
    input: Vec<u8>,
    /// The number of gRPC calls so far.
    calls: u32,
    /// Whether the current call has received its response message. A failed call has only trailers.
    has_message: bool,
}

impl Session {
    pub(crate) fn request(&mut self, protocol: &Protocol, request: &[u8]) {
        let output = &mut self.output;
        if let Protocol::HttpWithIds(next) = protocol {
            let (line, rest) =
                request.split_at(request.iter().take_while(|byte| **byte != b'\r').count());
            output.extend_from_slice(line);
            let id = next.fetch_add(1, Ordering::Relaxed);
            write!(output, "\r\nidempotency-key: {id:032}").expect("invariant: a vector has room");
            return output.extend_from_slice(rest);
        }
        if !matches!(protocol, Protocol::EtcdPut) {
            return output.extend_from_slice(request);
        }
        let mut headers = LATER_HEADERS;
        if self.calls == 0 {
            output.extend_from_slice(PREFACE);
            frame(output, SETTINGS, 0, 0, &[]);
            frame(output, WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
            headers = FIRST_HEADERS;
        }
        let stream = 2 * self.calls + 1;
        frame(output, HEADERS, END_HEADERS, stream, headers);
        frame(output, DATA, END_STREAM, stream, request);
        self.calls += 1;
        self.has_message = false;
    }

    /// Consumes `bytes`, and returns whether the response is now complete. Returns an error if the
    /// response is not a success.
    pub(crate) fn receive(&mut self, protocol: &Protocol, bytes: &[u8]) -> anyhow::Result<bool> {
        self.input.extend_from_slice(bytes);
        let input = self.input.as_slice();
        let (start, is_complete): (&[u8], _) = match protocol {
            Protocol::EtcdPut => return self.receive_frames(),
            Protocol::Http if input.starts_with(b"HTTP/1.1 204") => {
                (b"HTTP/1.1 204", input.ends_with(b"\r\n\r\n"))
            }
            Protocol::Http | Protocol::HttpWithIds(_) => {
                (b"HTTP/1.1 200", input.trim_ascii_end().ends_with(b"}"))
            }
            Protocol::Resp(whole) => (whole.as_bytes(), input.len() >= whole.len()),
        };
        let is_success = input.starts_with(start) || start.starts_with(input);
        ensure!(is_success, "{}", input.escape_ascii());
        if is_complete {
            self.input.clear();
        }
        Ok(is_complete)
    }

    fn receive_frames(&mut self) -> anyhow::Result<bool> {
        let mut rest = self.input.as_slice();
        let mut is_complete = false;
        while let [high, middle, low, kind, flags, ..] = *rest {
            let end = FRAME_HEADER_BYTES + u32::from_be_bytes([0, high, middle, low]) as usize;
            let Some(payload) = rest.get(FRAME_HEADER_BYTES..end) else {
                break;
            };
            match kind {
                DATA => self.has_message = true,
                HEADERS if flags & END_STREAM != 0 => {
                    ensure!(self.has_message, "gRPC error {}", payload.escape_ascii());
                    is_complete = true;
                }
                SETTINGS if flags & ACK == 0 => frame(&mut self.output, SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => frame(&mut self.output, PING, ACK, 0, payload),
                RST_STREAM | GOAWAY => bail!("HTTP/2 error {}", payload.escape_ascii()),
                _ => {}
            }
            rest = &rest[end..];
        }
        let parsed = self.input.len() - rest.len();
        self.input.drain(..parsed);
        Ok(is_complete)
    }
}

fn frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let [.., high, middle, low] = payload.len().to_be_bytes();
    output.extend_from_slice(&[high, middle, low, kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
    output.extend_from_slice(payload);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delivers `response` byte by byte, and checks that only the last one completes it.
    fn receive(protocol: &Protocol, response: &[u8]) -> anyhow::Result<Session> {
        let mut session = Session::default();
        for (at, byte) in response.iter().enumerate() {
            let is_complete = session.receive(protocol, &[*byte])?;
            assert_eq!(is_complete, at + 1 == response.len(), "byte {at}");
        }
        Ok(session)
    }

    fn frames(all: &[(u8, u8, &[u8])]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for &(kind, flags, payload) in all {
            frame(&mut bytes, kind, flags, 0, payload);
        }
        bytes
    }

    #[test]
    fn only_the_status_200_is_a_success() {
        assert!(receive(&Protocol::Http, b"HTTP/1.1 200 OK\r\n\r\n{}").is_ok());
        assert!(receive(&Protocol::Http, b"HTTP/1.1 503 No\r\n\r\n{}").is_err());
    }

    #[test]
    fn a_write_that_misses_a_replica_is_no_success() {
        let protocol = Protocol::Resp("+OK\r\n:2\r\n".into());
        assert!(receive(&protocol, b"+OK\r\n:2\r\n").is_ok());
        assert!(receive(&protocol, b"+OK\r\n:1\r\n").is_err());
    }

    #[test]
    fn a_grpc_call_needs_a_message_and_pings_are_acknowledged() {
        let trailers = (HEADERS, END_HEADERS | END_STREAM, &b"status"[..]);
        let response = frames(&[
            (PING, 0, b"12345678"),
            (HEADERS, END_HEADERS, b"head"),
            (DATA, 0, b"message"),
            trailers,
        ]);
        let session = receive(&Protocol::EtcdPut, &response).unwrap();
        assert_eq!(session.output, frames(&[(PING, ACK, b"12345678")]));
        assert!(receive(&Protocol::EtcdPut, &frames(&[trailers])).is_err());
    }
}
