//! The encoding of an operation in a log entry. It is stored data, which the manual's page "Storage and wire formats" defines.
//!
//! An operation of the default state without a request id is only its record, as in every earlier build. Any other one
//! has a tag before its record.

use std::num::NonZeroU64;

use bytes::{Buf as _, BufMut as _, Bytes};

use super::ids::IdHash;

/// The name of the first state, which every node has.
pub(crate) const DEFAULT: &str = "default";

/// The first byte of a tagged operation. A record begins with 2.
const TAGGED: u8 = 3;

/// An encoded operation.
pub(crate) struct Encoded {
    pub(crate) bytes: Bytes,
    pub(crate) id: Option<IdHash>,
    /// See [`Operation::floor`].
    pub(crate) floor: Option<NonZeroU64>,
    /// Whether it must be refused if the operation before it in its batch is.
    pub(crate) needs_previous: bool,
    /// See [`Store::is_delete`](crate::Store::is_delete).
    pub(crate) is_delete: bool,
}

/// An operation in a log entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Operation<'a> {
    pub(crate) state: &'a str,
    pub(crate) id: Option<IdHash>,
    /// Set if the id is a client and a sequence number: the client waits for no command with a number below this one.
    pub(crate) floor: Option<NonZeroU64>,
    /// The application's operation.
    pub(crate) record: &'a [u8],
}

impl<'a> Operation<'a> {
    /// Returns the bytes of the entry, without spare capacity: the log accounts only for their length.
    pub(crate) fn encode(&self) -> Bytes {
        if self.state == DEFAULT && self.id.is_none() {
            return Bytes::copy_from_slice(self.record);
        }
        let name = if self.state == DEFAULT {
            ""
        } else {
            self.state
        };
        let floor = self.floor.map(NonZeroU64::get);
        let words = self.id.into_iter().flatten().chain(floor);
        let length = 3 + name.len() + 8 * words.clone().count() + self.record.len();
        let mut bytes = Vec::with_capacity(length);
        bytes.put_u8(TAGGED);
        put_name(&mut bytes, name);
        bytes.put_u8(u8::from(self.id.is_some()) + u8::from(floor.is_some()));
        words.for_each(|word| bytes.put_u64(word));
        bytes.extend_from_slice(self.record);
        bytes.into()
    }

    /// Bytes with a malformed tag are returned as a record, which then cannot be decoded.
    pub(crate) fn decode(bytes: &'a [u8]) -> Self {
        let tagged = || {
            let mut rest = bytes.strip_prefix(&[TAGGED])?;
            let name = take_name(&mut rest)?;
            let kind = rest.try_get_u8().ok()?;
            let mut word = || rest.try_get_u64().ok();
            let (id, floor) = match kind {
                0 => (None, None),
                1 => (Some([word()?, word()?]), None),
                2 => (Some([word()?, word()?]), Some(NonZeroU64::new(word()?)?)),
                _ => return None,
            };
            Some(Self {
                state: if name.is_empty() { DEFAULT } else { name },
                id,
                floor,
                record: rest,
            })
        };
        tagged().unwrap_or(Self {
            state: DEFAULT,
            id: None,
            floor: None,
            record: bytes,
        })
    }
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
            let (record, floor) = (b"\x02\x07", NonZeroU64::new(floor));
            let operation = Operation {
                state,
                id,
                floor,
                record,
            };
            assert_eq!(operation.encode(), bytes);
            assert_eq!(Operation::decode(bytes), operation);
            for truncated in (0..bytes.len() - 2).map(|length| &bytes[..length]) {
                assert_eq!(Operation::decode(truncated).record, truncated);
            }
        }
    }
}
