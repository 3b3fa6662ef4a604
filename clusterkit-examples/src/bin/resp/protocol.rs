//! The bytes of RESP: [`Requests`] from a client, and each [`Reply`] in version 2 or 3 of the
//! protocol.

use std::fmt::Display;

use bytes::{Buf as _, Bytes};
use clusterkit::net::BoxStream;
use resp_rs::ParseError;
use resp_rs::resp2::{Frame, parse_frame};
use tokio::io::{AsyncReadExt as _, ReadHalf};

use super::inline;

/// The largest request. Two such requests must fit into one operation, whose limit is 8 MiB.
pub(super) const REQUEST_MAX_BYTES: usize = 1 << 20;

/// The maximum number of bytes of the client's input that an error message quotes.
const SHOWN_MAX_BYTES: usize = 64;

/// The size of a read and of a write, and of the buffers that an idle connection keeps.
pub(super) const IO_BYTES: usize = 16 << 10;

/// Many clients send a whole pipeline before they read a reply. A connection buffers this much of
/// it.
const READ_AHEAD_BYTES: usize = 32 << 20;

/// The input of one connection.
pub(super) struct Requests {
    pub(super) reader: ReadHalf<BoxStream>,
    /// The total size of the requests that were taken so far.
    pub(super) consumed: u64,
    unparsed: Bytes,
    /// What has arrived after `unparsed`.
    arrived: Vec<u8>,
}

impl Requests {
    pub(super) const fn new(reader: ReadHalf<BoxStream>) -> Self {
        Self {
            reader,
            consumed: 0,
            unparsed: Bytes::new(),
            arrived: Vec::new(),
        }
    }

    pub(super) const fn buffered(&self) -> usize {
        self.unparsed.len() + self.arrived.len()
    }

    /// Waits for input. Returns false if none will come.
    pub(super) async fn read(&mut self) -> bool {
        // An incomplete request is parsed again after each read, so the read size grows with the
        // buffered input.
        self.arrived.reserve(self.buffered().max(IO_BYTES));
        matches!(self.reader.read_buf(&mut self.arrived).await, Ok(1..))
    }

    pub(super) async fn read_ahead(&mut self) -> ! {
        while self.buffered() < READ_AHEAD_BYTES && self.read().await {}
        std::future::pending().await
    }

    /// Returns the words of the next request, if it is complete. An empty line has no words. After
    /// an error, the start of the next request is unknown, so the connection is unusable.
    pub(super) fn take(&mut self, max_bytes: usize) -> Result<Option<Vec<Bytes>>, String> {
        let input = self.unparsed.slice(..self.unparsed.len().min(max_bytes));
        if let Some((words, length)) = parse(&input)? {
            self.consumed += length as u64;
            self.unparsed.advance(length);
            return Ok(Some(words));
        }
        if input.len() == max_bytes {
            return Err(format!(
                "'{}' has more than {max_bytes} bytes",
                shown(&input)
            ));
        }
        // This also frees the requests that were taken.
        self.unparsed = [&self.unparsed[..], &self.arrived].concat().into();
        if self.arrived.is_empty() {
            return Ok(None);
        }
        self.arrived.clear();
        self.arrived.shrink_to(IO_BYTES);
        self.take(max_bytes)
    }
}

/// Returns the words and the length of the first request in `input`, if it is complete.
fn parse(input: &Bytes) -> Result<Option<(Vec<Bytes>, usize)>, String> {
    if !input.starts_with(b"*") {
        let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
            return Ok(None);
        };
        return Ok(Some((inline::split(&input[..end])?, end + 1)));
    }
    let malformed = || format!("'{}' is no array of bulk strings", shown(input));
    match parse_frame(input.clone()) {
        Ok((frame, rest)) => {
            let words = words(frame).ok_or_else(malformed)?;
            Ok(Some((words, input.len() - rest.len())))
        }
        Err(ParseError::Incomplete) => Ok(None),
        Err(error) => Err(format!("{}: {error}", malformed())),
    }
}

fn words(request: Frame) -> Option<Vec<Bytes>> {
    let frames = request.into_array().ok()?.into_iter();
    let words: Option<Vec<_>> = frames.map(|word| word.into_bulk_string().ok()).collect();
    words.filter(|words| !words.is_empty())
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
    /// Alternating keys and values.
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

    /// Appends this reply to `output`, and returns the elements that must follow it. They are not
    /// encoded here, because together they may not fit into memory.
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
