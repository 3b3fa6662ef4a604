//! [`Cursor`]: a subscriber's position in each partition, and its text encoding. [`Bookmark`] is
//! the text that `bookmarks` creates.

use std::fmt;
use std::str::FromStr;

use bytes::Buf as _;
use clusterkit::id::{Epoch, PartitionId};
use data_encoding::BASE64URL_NOPAD;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::Error;
use crate::machine::bases::BaseKey;
use crate::position::Position;

const VERSION: u8 = 1;

/// The maximum length of a cursor's text, in bytes. It is more than a cursor with 65,536 partitions
/// needs.
const TEXT_MAX_BYTES: usize = 2 << 20;

/// A set of partitions, with a position in each. A [`Feed`](super::Feed) continues after these
/// positions, on any node of the cluster.
///
/// Store it as text: [`Display`](fmt::Display) writes it and [`FromStr`] reads it. The text is safe
/// in URLs and headers, and has 3 to 8 characters for each partition. The default has no partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(alias("offset", "resume token"))]
pub struct Cursor {
    /// The hash of the cluster's id, or 0 if the application has chosen the positions.
    pub(super) cluster: u64,
    /// Ordered by partition.
    pub(super) positions: Vec<(PartitionId, Position)>,
}

impl Cursor {
    /// Lets `partition` continue after `position`. [`Position::START`] is before its first
    /// operation.
    pub fn set(&mut self, partition: PartitionId, position: Position) {
        match self.index(partition) {
            Ok(index) => self.positions[index].1 = position,
            Err(index) => self.positions.insert(index, (partition, position)),
        }
    }

    /// Returns the position in `partition`.
    #[must_use]
    pub fn get(&self, partition: PartitionId) -> Option<Position> {
        Some(self.positions[self.index(partition).ok()?].1)
    }

    /// Returns the positions that differ from those in `base`. Returns `None` if more than `max`
    /// positions differ, or if the two cursors have different partitions.
    pub(super) fn changed_since(&self, base: &Self, max: usize) -> Option<Self> {
        let mut changed = Self::default();
        for (own, other) in self.positions.iter().zip(&base.positions) {
            if own != other {
                if own.0 != other.0 || changed.positions.len() == max {
                    return None;
                }
                changed.positions.push(*own);
            }
        }
        if self.positions.len() == base.positions.len() {
            Some(changed)
        } else {
            None
        }
    }

    /// Overwrites the positions of this cursor with those that `changed` has.
    pub(super) fn update(&mut self, changed: &Self) {
        for &(partition, position) in &changed.positions {
            self.set(partition, position);
        }
    }

    fn index(&self, partition: PartitionId) -> Result<usize, usize> {
        match self.positions.get(partition.index()) {
            Some(found) if found.0 == partition => Ok(partition.index()),
            _ => self
                .positions
                .binary_search_by_key(&partition, |entry| entry.0),
        }
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
        let (content, sum) = bytes.split_last_chunk()?;
        let mut rest = content.strip_prefix(&[VERSION])?;
        if checksum(content) != *sum {
            return None;
        }
        let cluster = take_number(&mut rest)?;
        let mut positions = Vec::new();
        let mut next = 0_u32;
        let mut epoch = 0;
        while !rest.is_empty() {
            next = next.checked_add(take_number(&mut rest)?.try_into().ok()?)?;
            for _ in 0..take_number(&mut rest)? {
                epoch ^= take_number(&mut rest)?;
                let epoch = Epoch(epoch);
                let seq = take_number(&mut rest)?;
                positions.push((PartitionId(next), Position { epoch, seq }));
                next = next.checked_add(1)?;
            }
        }
        Some(Self { cluster, positions })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = Vec::with_capacity(32 + 5 * self.positions.len());
        bytes.push(VERSION);
        put_number(&mut bytes, self.cluster);
        let mut next = 0;
        let mut epoch = 0;
        for run in self
            .positions
            .chunk_by(|a, b| a.0.value() + 1 == b.0.value())
        {
            let first = u64::from(run[0].0.value());
            let length = run.len() as u64;
            put_number(&mut bytes, first - next);
            put_number(&mut bytes, length);
            next = first + length;
            for (_, position) in run {
                // The epochs of partitions mostly differ only in their last bits.
                put_number(&mut bytes, position.epoch.value() ^ epoch);
                put_number(&mut bytes, position.seq);
                epoch = position.epoch.value();
            }
        }
        bytes.extend(checksum(&bytes));
        f.write_str(&BASE64URL_NOPAD.encode(&bytes))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let cursor = if text.len() <= TEXT_MAX_BYTES {
            Some(Self::decode(text.trim()))
        } else {
            None
        };
        let limit = "the whole text of a cursor of this change feed";
        cursor
            .flatten()
            .ok_or_else(|| Error::invalid("cursor", text, limit))
    }
}

/// A cursor that the cluster keeps.
pub(super) struct Base {
    pub(super) key: BaseKey,
    pub(super) cursor: Cursor,
}

/// A cursor, relative to a base that the cluster keeps. Its text is the key of the base, a dot, and
/// the text of `changed`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Bookmark {
    /// The key of the base. With `None`, `changed` is the whole cursor, and the bookmark's text is
    /// just the text of that cursor.
    pub(super) base: Option<BaseKey>,
    pub(super) changed: Cursor,
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(key) = self.base {
            let mut bytes = key.stamp.to_be_bytes().to_vec();
            bytes.extend(key.home.value().to_be_bytes());
            bytes.extend(key.hash.to_be_bytes());
            bytes.extend(checksum(&bytes));
            write!(f, "{}.", BASE64URL_NOPAD.encode(&bytes))?;
        }
        self.changed.fmt(f)
    }
}

impl FromStr for Bookmark {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let Some((key, changed)) = text.trim().split_once('.') else {
            let changed = text.parse()?;
            return Ok(Self {
                base: None,
                changed,
            });
        };
        match (decode_key(key), changed.parse()) {
            (base @ Some(_), Ok(changed)) => Ok(Self { base, changed }),
            _ => Err(Error::invalid(
                "bookmark",
                text,
                "the whole text of a bookmark of this change feed",
            )),
        }
    }
}

fn decode_key(text: &str) -> Option<BaseKey> {
    let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
    let (content, sum) = bytes.split_last_chunk()?;
    let mut rest = content;
    let key = BaseKey {
        stamp: rest.try_get_u64().ok()?,
        home: PartitionId(rest.try_get_u32().ok()?),
        hash: rest.try_get_u64().ok()?,
    };
    if rest.is_empty() && checksum(content) == *sum {
        Some(key)
    } else {
        None
    }
}

pub(crate) fn checksum(content: &[u8]) -> [u8; 4] {
    let [.., a, b, c, d] = xxh3_64(content).to_be_bytes();
    [a, b, c, d]
}

/// Appends `number` as LEB128.
#[inline]
fn put_number(bytes: &mut Vec<u8>, mut number: u64) {
    while number > 0x7f {
        bytes.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte <= 0x7f {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_bookmark_is_read_and_a_damaged_one_is_refused() {
        let mut changed = Cursor::default();
        changed.set(PartitionId(9), Position::START);
        let base = Some(BaseKey {
            stamp: 1,
            home: PartitionId(2),
            hash: 3,
        });
        let bookmark = Bookmark { base, changed };
        let stored = "AAAAAAAAAAEAAAACAAAAAAAAAAMoGoVr.AQAJAQAAkYTRWQ";
        assert_eq!(bookmark.to_string(), stored);
        assert_eq!(stored.parse::<Bookmark>().unwrap(), bookmark);
        for at in 0..stored.len() {
            let changed = format!("{}7{}", &stored[..at], &stored[at + 1..]);
            for damaged in [&stored[..at], &changed] {
                assert!(
                    damaged == stored || damaged.parse::<Bookmark>().is_err(),
                    "{damaged}"
                );
            }
        }
    }

    #[test]
    fn a_stored_cursor_is_read_and_a_damaged_one_is_refused() {
        let mut cursor = Cursor::default();
        for (partition, epoch, seq) in [(9, 3, u64::MAX), (0, 300, 1), (1, 301, 20_000)] {
            let epoch = Epoch(epoch);
            cursor.set(PartitionId(partition), Position { epoch, seq });
        }
        let stored = "AQAAAqwCAQGgnAEHAa4C____________AercDq4";
        assert_eq!(cursor.to_string(), stored);
        assert_eq!(format!(" {stored}\n").parse::<Cursor>().unwrap(), cursor);
        for at in 0..stored.len() {
            let changed = format!("{}~{}", &stored[..at], &stored[at + 1..]);
            for damaged in [&stored[..at], &changed, &changed.replace('~', "")] {
                let error = damaged.parse::<Cursor>().unwrap_err();
                assert_eq!(error.status(), 400, "{damaged}");
            }
        }
    }
}
