//! The encoding of an operation in a log entry. It is stored data, which the manual's page "Storage
//! and wire formats" defines.
//!
//! An operation has a tag before its record. Below feature level 13, an operation of the default
//! state without a request id has no tag.

use std::num::NonZeroU64;

use bytes::{Buf as _, BufMut as _, Bytes};
use clusterkit_base::codec::value;
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::ids::IdHash;

/// The name of the first state, which every node has.
pub(crate) const DEFAULT: &str = "default";

/// The first byte of a tagged operation. A record begins with 2 or 5.
const TAGGED: u8 = 3;

/// The first byte of an [atomic](Operation::is_atomic) operation.
const ATOMIC: u8 = 6;

/// The hashes that distinguish the retry of a write from a different write with the same request
/// id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InputHash {
    /// A hash of the bytes that the caller has sent, or 0.
    sent: u32,
    /// A hash of the operation's value. It recognises a retry whose caller sends a map in another
    /// order, or uses another interface.
    value: u32,
}

/// How a write is deduplicated.
#[derive(Clone, Copy)]
pub(crate) enum Dedup {
    None,
    /// The id, which consists of a client and a sequence number, and the client's
    /// [floor](Operation::floor).
    Sequence(IdHash, Option<NonZeroU64>),
    RequestId(IdHash, InputHash),
}

/// An encoded operation.
pub(crate) struct Encoded {
    pub(crate) bytes: Bytes,
    pub(crate) id: Option<IdHash>,
    /// See [`Operation::floor`].
    pub(crate) floor: Option<NonZeroU64>,
    /// Set if the id is a request id that the caller has chosen.
    pub(crate) input: Option<InputHash>,
    /// Whether this operation must be refused if the previous operation in its batch is refused.
    pub(crate) needs_previous: bool,
    /// See [`Store::is_delete`](crate::Store::is_delete).
    pub(crate) is_delete: bool,
}

/// An operation in a log entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Operation<'a> {
    pub(crate) state: &'a str,
    pub(crate) id: Option<IdHash>,
    /// Set if the id is a client and a sequence number: the client waits for no command with a
    /// number below this one.
    pub(crate) floor: Option<NonZeroU64>,
    /// The hash of the caller's input. Only an atomic operation stores it.
    pub(crate) input: Option<InputHash>,
    /// Whether its changes are undone if it fails, and its result is checked. Earlier releases did
    /// neither.
    pub(crate) is_atomic: bool,
    /// The application's operation.
    pub(crate) record: &'a [u8],
}

impl<'a> Operation<'a> {
    /// Returns an operation of `state` without an id, in the encoding of release 0.1.6.
    pub(crate) const fn plain(state: &'a str, record: &'a [u8]) -> Self {
        Self {
            state,
            id: None,
            floor: None,
            input: None,
            is_atomic: false,
            record,
        }
    }

    /// Returns the bytes of the entry, without spare capacity: the log accounts only for their
    /// length.
    pub(crate) fn encode(&self) -> Bytes {
        if self.state == DEFAULT && self.id.is_none() && !self.is_atomic {
            return Bytes::copy_from_slice(self.record);
        }
        let name = if self.state == DEFAULT {
            ""
        } else {
            self.state
        };
        let (kind, third) = match (self.id, self.floor, self.input) {
            (None, ..) => (0, None),
            (_, Some(floor), _) => (2, Some(floor.get())),
            (_, _, Some(input)) if self.is_atomic => (3, Some(input.into())),
            _ => (1, None),
        };
        let words = self.id.into_iter().flatten().chain(third);
        let length = 3 + name.len() + 8 * words.clone().count() + self.record.len();
        let mut bytes = Vec::with_capacity(length);
        bytes.put_u8(if self.is_atomic { ATOMIC } else { TAGGED });
        put_name(&mut bytes, name);
        bytes.put_u8(kind);
        words.for_each(|word| bytes.put_u64(word));
        bytes.extend_from_slice(self.record);
        bytes.into()
    }

    /// Bytes with a malformed tag are returned as a record, which then cannot be decoded.
    pub(crate) fn decode(bytes: &'a [u8]) -> Self {
        let tagged = || {
            let [first @ (TAGGED | ATOMIC), rest @ ..] = bytes else {
                return None;
            };
            let mut rest = rest;
            let name = take_name(&mut rest)?;
            let kind = rest.try_get_u8().ok()?;
            let mut word = || rest.try_get_u64().ok();
            let id = if kind == 0 {
                None
            } else {
                Some([word()?, word()?])
            };
            let (floor, input) = match kind {
                0 | 1 => (None, None),
                2 => (Some(NonZeroU64::new(word()?)?), None),
                3 => (None, Some(word()?.into())),
                _ => return None,
            };
            Some(Self {
                state: if name.is_empty() { DEFAULT } else { name },
                id,
                floor,
                input,
                is_atomic: *first == ATOMIC,
                record: rest,
            })
        };
        tagged().unwrap_or_else(|| Self::plain(DEFAULT, bytes))
    }
}

impl InputHash {
    /// Hashes the operation `op`. `sent` is the result of [`Self::of_bytes`] for the bytes that the
    /// caller sent for `op`, if those bytes are known.
    pub(crate) fn new(sent: Option<u32>, op: &impl Serialize) -> Self {
        let digest = value::digest("operation", op).map_or(0, |digest| digest.hash);
        Self {
            sent: sent.unwrap_or(0),
            value: half(xxh3_64(&digest.to_le_bytes())),
        }
    }

    /// Returns the hash for an operation of `state`. Equal operations of different states get
    /// different hashes.
    pub(crate) fn in_state(self, state: &str) -> Self {
        let value = xxh3_64_with_seed(state.as_bytes(), self.value.into());
        Self {
            value: half(value),
            ..self
        }
    }

    pub(crate) fn of_bytes(name: &str, bytes: &[u8]) -> u32 {
        half(xxh3_64_with_seed(bytes, xxh3_64(name.as_bytes())))
    }

    /// Returns whether both are from the same request.
    pub(crate) const fn matches(self, other: Self) -> bool {
        self.value == other.value || (self.sent != 0 && self.sent == other.sent)
    }

    /// Returns whether both have the hash of the caller's bytes, which no new build changes.
    pub(crate) const fn are_both_sent(self, other: Self) -> bool {
        self.sent != 0 && other.sent != 0
    }
}

impl From<u64> for InputHash {
    #[allow(clippy::cast_possible_truncation, reason = "it is split in halves")]
    fn from(word: u64) -> Self {
        Self {
            sent: (word >> 32) as u32,
            value: word as u32,
        }
    }
}

impl From<InputHash> for u64 {
    fn from(input: InputHash) -> Self {
        Self::from(input.sent) << 32 | Self::from(input.value)
    }
}

/// Returns half of `hash`, but never 0, which stands for a missing hash.
pub(super) fn half(hash: u64) -> u32 {
    u32::try_from(hash >> 32).unwrap_or(0).max(1)
}

pub(super) fn put_name(bytes: &mut Vec<u8>, name: &str) {
    bytes.put_u8(u8::try_from(name.len()).expect("invariant: names were checked at the start"));
    bytes.extend_from_slice(name.as_bytes());
}

pub(super) fn take_name<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = bytes.try_get_u8().ok()?;
    str::from_utf8(bytes.split_off(..usize::from(length))?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_bytes_are_written_and_read() {
        let stored: [(_, _, _, &[u8]); 4] = [
            (DEFAULT, None, 0, b"\x02\x07"),
            ("locks", None, 0, b"\x03\x05locks\0\x02\x07"),
            (
                DEFAULT,
                Some([1, 2]),
                0,
                b"\x03\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\x02\x07",
            ),
            (
                DEFAULT,
                Some([1, 4]),
                3,
                b"\x03\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x03\x02\x07",
            ),
        ];
        for (state, id, floor, bytes) in stored {
            let record = b"\x02\x07";
            let floor = NonZeroU64::new(floor);
            let operation = Operation {
                id,
                floor,
                ..Operation::plain(state, record)
            };
            assert_eq!(operation.encode(), bytes);
            assert_eq!(Operation::decode(bytes), operation);
            for truncated in (0..bytes.len() - 2).map(|length| &bytes[..length]) {
                assert_eq!(Operation::decode(truncated).record, truncated);
            }
        }
    }

    #[test]
    fn the_stored_bytes_of_atomic_operations_are_written_and_read() {
        let with_input =
            b"\x06\0\x03\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\x08\0\0\0\x09\x02\x07";
        let stored: [(_, _, &[u8]); 2] = [
            (None, None, b"\x06\0\0\x02\x07"),
            (
                Some([1, 2]),
                Some(InputHash { sent: 8, value: 9 }),
                with_input,
            ),
        ];
        for (id, input, bytes) in stored {
            let operation = Operation {
                id,
                input,
                is_atomic: true,
                ..Operation::plain(DEFAULT, b"\x02\x07")
            };
            assert_eq!(operation.encode(), bytes);
            assert_eq!(Operation::decode(bytes), operation);
        }
    }
}
