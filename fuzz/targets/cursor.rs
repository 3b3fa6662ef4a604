//! Parses cursors and bookmarks of the change feed, as a client may send them, and writes cursors
//! with any positions.
//!
//! Both round trips preserve the value. Parsing never expands a text, which bounds the memory:
//! every parsed position takes up characters when it is written again. No error message repeats a
//! long text.
#![no_main]

use std::collections::BTreeMap;

use clusterkit::id::{Epoch, PartitionId};
use clusterkit_replica::Position;
use clusterkit_replica::feed::Cursor;
use clusterkit_replica::fuzzing::{rewrite_bookmark, seal};

/// The size of a bookmark's key without its checksum.
const KEY_BYTES: usize = 20;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    parse(&String::from_utf8_lossy(input));
    // The fuzzer would not find valid checksums by itself.
    parse(&seal(input));
    let (key, changed) = input.split_at(input.len().min(KEY_BYTES));
    parse(&format!("{}.{}", seal(key), seal(changed)));
    write(input);
});

fn parse(text: &str) {
    match rewrite_bookmark(text) {
        Ok(written) => {
            assert!(written.len() <= text.len(), "{text} expands to {written}");
            assert_eq!(rewrite_bookmark(&written).expect("its own text"), written);
        }
        Err(error) => {
            assert_eq!(error.status(), 400);
            assert!(error.to_string().len() < 4_096);
        }
    }
    if let Ok(cursor) = text.parse::<Cursor>() {
        let written = cursor.to_string();
        assert_eq!(written.parse::<Cursor>().expect("its own text"), cursor);
        assert_eq!(rewrite_bookmark(text).expect("a cursor"), written);
    }
}

fn write(input: &[u8]) {
    let mut cursor = Cursor::default();
    let mut expected = BTreeMap::new();
    let number = |byte: u8, shift: u8| u64::from(byte).rotate_left(shift.into());
    for &[high, low, epoch, epoch_shift, seq, seq_shift] in input.as_chunks().0 {
        let partition = PartitionId(u16::from_be_bytes([high, low]).into());
        let epoch = Epoch(number(epoch, epoch_shift));
        let seq = number(seq, seq_shift);
        cursor.set(partition, Position { epoch, seq });
        expected.insert(partition, Position { epoch, seq });
    }
    let read: Cursor = cursor.to_string().parse().expect("its own text");
    assert_eq!(read, cursor);
    for (partition, position) in expected {
        assert_eq!(read.get(partition), Some(position));
    }
}
