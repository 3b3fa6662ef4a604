//! The bytes of RESP: [`Requests`] from a client, and each [`Reply`] in version 2 or 3 of the protocol.

use std::fmt::Display;

use bytes::{Bytes, BytesMut};
use resp_rs::ParseError;
use resp_rs::resp2::{Frame, parse_frame};

/// The largest request. Two of them must fit into one operation, which may have 8 MiB.
pub(super) const REQUEST_MAX_BYTES: usize = 1 << 20;

/// An error repeats at most so much of the client's input.
const SHOWN_MAX_BYTES: usize = 64;

/// The input of one connection.
#[derive(Default)]
pub(super) struct Requests {
    unparsed: Bytes,
    /// What has arrived after `unparsed`.
    pub(super) arrived: BytesMut,
}

impl Requests {
    /// Returns the number of bytes that [`Self::take`] has not consumed yet.
    pub(super) fn buffered(&self) -> usize {
        self.unparsed.len() + self.arrived.len()
    }

    /// Returns the words of the next request, if it is complete. After an error, the connection is out of step.
    pub(super) fn take(&mut self) -> Result<Option<Vec<Bytes>>, String> {
        loop {
            if self.unparsed.first().is_some_and(|byte| *byte != b'*') {
                return Err(format!(
                    "the request begins with '{}', must begin with '*'",
                    shown(&self.unparsed)
                ));
            }
            let parsed = parse_frame(self.unparsed.clone());
            let length = self.unparsed.len() - parsed.as_ref().map_or(0, |(_, rest)| rest.len());
            match parsed {
                Ok(_) | Err(ParseError::Incomplete) if length > REQUEST_MAX_BYTES => {
                    return Err(format!(
                        "the request has {length} bytes or more, must have at most {REQUEST_MAX_BYTES}"
                    ));
                }
                Ok((frame, rest)) => {
                    self.unparsed = rest;
                    return Ok(Some(words(frame).ok_or(
                        "a request must be an array of one or more bulk strings",
                    )?));
                }
                Err(ParseError::Incomplete) if self.arrived.is_empty() => return Ok(None),
                Err(ParseError::Incomplete) => {
                    let more = self
                        .arrived
                        .split_to(self.arrived.len().min(REQUEST_MAX_BYTES));
                    self.unparsed = [&self.unparsed[..], &more].concat().into();
                }
                Err(error) => return Err(format!("{error} in '{}'", shown(&self.unparsed))),
            }
        }
    }
}

fn words(request: Frame) -> Option<Vec<Bytes>> {
    let words = request
        .into_array()
        .ok()
        .filter(|words| !words.is_empty())?;
    words
        .into_iter()
        .map(|word| word.into_bulk_string().ok())
        .collect()
}

/// Returns the start of a client's `input` as printable text.
pub(super) fn shown(input: &[u8]) -> impl Display {
    input[..input.len().min(SHOWN_MAX_BYTES)].escape_ascii()
}

#[derive(Clone)]
pub(super) enum Reply {
    Status(&'static str),
    /// Its first word is a code, by which clients decide whether to retry.
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    Null,
    Array(Vec<Self>),
    /// Keys and values in turn.
    Map(Vec<Self>),
}

impl Reply {
    pub(super) const OK: Self = Self::Status("OK");

    /// Returns an error that no client retries.
    pub(super) fn error(message: impl Display) -> Self {
        Self::Error(format!("ERR {message}"))
    }

    pub(super) fn text(text: impl Display) -> Self {
        Self::Bulk(text.to_string().into())
    }

    pub(super) fn count(count: usize) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Appends this reply to `output`, and returns the elements that must follow it. All of them may not fit into memory.
    pub(super) fn encode(self, is_resp3: bool, output: &mut Vec<u8>) -> Vec<Self> {
        let mut line = |tag: &[u8], content: &[u8]| {
            for part in [tag, content, b"\r\n"] {
                output.extend_from_slice(part);
            }
        };
        match self {
            Self::Status(status) => line(b"+", status.as_bytes()),
            Self::Error(error) => line(b"-", error.replace(['\r', '\n'], " ").as_bytes()),
            Self::Integer(number) => line(b":", number.to_string().as_bytes()),
            Self::Bulk(value) => {
                line(b"$", value.len().to_string().as_bytes());
                line(b"", &value);
            }
            Self::Null if is_resp3 => line(b"_", b""),
            Self::Null => line(b"$", b"-1"),
            Self::Map(elements) if is_resp3 => {
                line(b"%", (elements.len() / 2).to_string().as_bytes());
                return elements;
            }
            Self::Array(elements) | Self::Map(elements) => {
                line(b"*", elements.len().to_string().as_bytes());
                return elements;
            }
        }
        Vec::new()
    }
}
