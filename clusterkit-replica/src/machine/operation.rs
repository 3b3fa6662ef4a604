//! The encoding of an operation in a log entry. It is stored data, which the manual's page "Storage and wire formats" defines.
//!
//! An operation of the default state without a request id is only its record, as in every earlier build. Any other one
//! has a tag before its record.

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
    /// See [`Store::is_delete`](crate::Store::is_delete).
    pub(crate) is_delete: bool,
}

/// An operation in a log entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Operation<'a> {
    pub(crate) state: &'a str,
    pub(crate) id: Option<IdHash>,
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
        let length = 3 + name.len() + self.id.map_or(0, |_| 16) + self.record.len();
        let mut bytes = Vec::with_capacity(length);
        bytes.put_u8(TAGGED);
        put_name(&mut bytes, name);
        bytes.put_u8(self.id.is_some().into());
        self.id.iter().flatten().for_each(|it| bytes.put_u64(*it));
        bytes.extend_from_slice(self.record);
        bytes.into()
    }

    /// Bytes with a malformed tag are returned as a record, which then cannot be decoded.
    pub(crate) fn decode(bytes: &'a [u8]) -> Self {
        let tagged = || {
            let mut rest = bytes.strip_prefix(&[TAGGED])?;
            let name = take_name(&mut rest)?;
            let id = match rest.try_get_u8().ok()? {
                0 => None,
                1 => Some([rest.try_get_u64().ok()?, rest.try_get_u64().ok()?]),
                _ => return None,
            };
            let state = if name.is_empty() { DEFAULT } else { name };
            Some((state, id, rest))
        };
        let (state, id, record) = tagged().unwrap_or((DEFAULT, None, bytes));
        Self { state, id, record }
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
        let stored: [(_, _, &[u8]); 3] = [
            (DEFAULT, None, b"\x02\x07"),
            ("locks", None, b"\x03\x05locks\0\x02\x07"),
            (
                DEFAULT,
                Some([1, 2]),
                b"\x03\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\x02\x07",
            ),
        ];
        for (state, id, bytes) in stored {
            let record = b"\x02\x07";
            let operation = Operation { state, id, record };
            assert_eq!(operation.encode(), bytes);
            assert_eq!(Operation::decode(bytes), operation);
            for truncated in (0..bytes.len() - 2).map(|length| &bytes[..length]) {
                assert_eq!(Operation::decode(truncated).record, truncated);
            }
        }
    }
}
