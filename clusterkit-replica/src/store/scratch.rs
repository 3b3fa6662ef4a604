//! Encodes values whose record is only inspected, and not stored. A write does that several times
//! on each replica, and a reused buffer is in the processor's cache.

use std::cell::Cell;

use clusterkit_base::codec::{CodecError, value};
use serde::Serialize;

/// A larger buffer is not kept.
const KEPT_BYTES_MAX: usize = 16 << 10;

thread_local! {
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A record in the buffer of this thread.
pub(crate) struct Record(Vec<u8>);

/// As [`value::encode`].
pub(crate) fn encode<T: Serialize>(what: &'static str, value: &T) -> Result<Record, CodecError> {
    let mut record = Record(BUFFER.take());
    value::append(what, value, &mut record.0).map(|()| record)
}

impl std::ops::Deref for Record {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if self.0.capacity() <= KEPT_BYTES_MAX {
            self.0.clear();
            BUFFER.set(std::mem::take(&mut self.0));
        }
    }
}
