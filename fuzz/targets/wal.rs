//! Writes records to the WAL of `clusterkit-replica`, damages the file, and opens it again.
//!
//! A damaged WAL is either refused, or yields a prefix of the records unchanged. No record makes
//! the replay panic.
#![no_main]

use std::sync::Arc;

use clusterkit::disk::{Directory, OsDirectory};
use clusterkit_replica::fuzzing::{FILE, append, records, replay};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    // The first line describes the damage, and each further line is a record.
    let mut lines = input.split(|byte| *byte == b'\n');
    let damage = lines.next().unwrap_or_default();
    let written: Vec<&[u8]> = lines.filter(|line| !line.is_empty()).take(8).collect();
    let temporary = tempfile::tempdir().expect("a directory");
    let directory: Arc<dyn Directory> = Arc::new(OsDirectory::new(temporary.path()));
    append(&directory, &written).expect("a new WAL");
    assert_eq!(records(&directory).expect("an intact WAL"), written);

    let file = directory.open(FILE).ok().flatten().expect("the WAL");
    for &[kind, high, low, byte] in damage.as_chunks().0 {
        let length = file.len().expect("its length");
        let at = u64::from(u16::from_be_bytes([high, low])) % (length + 1);
        let damaged = match kind % 3 {
            0 => file.write(at, &[byte]),
            1 => file.write(at / 512 * 512, &[0; 512]),
            _ => file.set_len(at),
        };
        damaged.expect("a change of the file");
    }
    if let Ok(found) = records(&directory) {
        assert_eq!(found, written[..found.len()]);
    }
    let _ = replay(&directory);
});
