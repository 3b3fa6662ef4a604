//! [`Journal`]: the operations since a `savepoint`. They share one buffer, so that an operation
//! allocates nothing.

use bytes::{Buf as _, BufMut as _};
use clusterkit::cluster::UnixMillis;
use clusterkit::id::Epoch;
use clusterkit_base::codec::{CodecError, value};
use serde::Serialize;

use crate::position::{Position, Write};

#[derive(Default)]
pub(super) struct Journal {
    /// For each operation its position, time and version, and the length and the bytes of its
    /// record.
    buffer: Vec<u8>,
    /// Where the last operation begins.
    last_at: usize,
}

impl Journal {
    pub(super) const fn bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Adds `write` to the journal. After an error, the journal must be discarded.
    pub(super) fn push(&mut self, write: &Write<impl Serialize>) -> Result<(), CodecError> {
        self.last_at = self.buffer.len();
        let buffer = &mut self.buffer;
        buffer.put_u64_ne(write.position.epoch.0);
        buffer.put_u64_ne(write.position.seq);
        buffer.put_u64_ne(write.time.0);
        buffer.put_u32_ne(write.version);
        let length_at = buffer.len();
        buffer.put_u64_ne(0);
        let record_at = buffer.len();
        value::append("operation", &write.op, buffer)?;
        let length = (self.buffer.len() - record_at) as u64;
        (&mut self.buffer[length_at..]).put_u64_ne(length);
        Ok(())
    }

    /// Returns all operations except the last one, each with its record.
    pub(super) fn all_but_last(&self) -> impl Iterator<Item = Write<&[u8]>> {
        let mut rest = &self.buffer[..self.last_at];
        std::iter::from_fn(move || {
            let position = Position {
                epoch: Epoch(rest.try_get_u64_ne().ok()?),
                seq: rest.get_u64_ne(),
            };
            let time = UnixMillis(rest.get_u64_ne());
            let version = rest.get_u32_ne();
            let length = usize::try_from(rest.get_u64_ne()).ok()?;
            Some(Write {
                version,
                ..Write::new(position, time, rest.split_off(..length)?)
            })
        })
    }

    /// Empties the journal. It keeps enough of the buffer for a journal of `max_bytes`, and frees
    /// what a large operation has added beyond that.
    pub(super) fn clear(&mut self, max_bytes: usize) {
        self.last_at = 0;
        self.buffer.clear();
        self.buffer.shrink_to(2 * max_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_operation_but_the_last_is_read_back() {
        let write = |seq: u64| Write {
            version: 3,
            ..Write::new(
                Position {
                    epoch: Epoch(9),
                    seq,
                },
                UnixMillis(seq * 10),
                Some((seq > 1).then_some(seq)),
            )
        };
        let mut journal = Journal::default();
        for seq in 1..=3 {
            journal.push(&write(seq)).unwrap();
        }
        let decode = |record| value::decode::<Option<Option<u64>>>("operation", record).unwrap();
        let read = journal
            .all_but_last()
            .map(|write| write.with_op(decode(write.op)));
        assert_eq!(
            format!("{:?}", Vec::from_iter(read)),
            format!("{:?}", [write(1), write(2)])
        );
    }
}
