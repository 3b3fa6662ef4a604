//! [`EndFile`]: a file beside the WAL that names its last durable record.
//!
//! Records that a disk loses after their fsync look as if they were never written. This file
//! reveals the loss. It is written after each fsync of the WAL, and needs no fsync itself: it may
//! lag after a power failure, but is never ahead. `protocol::unclean` has the rules for a loss that
//! the file misses.

use std::io;

use clusterkit::disk::{Directory, DiskFile};
use clusterkit_base::disk::wal::Tail;
use xxhash_rust::xxh3::xxh3_64;

const FILE: &str = "replica.log.end";

/// A place in the WAL up to which all records were durable.
#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    /// The hash of the node's label, which changes with every start. So the file becomes invalid
    /// when a build that does not write this file has used the WAL.
    label_hash: u64,
    number: u64,
    offset: u64,
}

impl End {
    /// Returns `None` if the file is missing or torn.
    pub(super) fn read(directory: &dyn Directory) -> io::Result<Option<Self>> {
        Ok(directory.read(FILE)?.as_deref().and_then(Self::decode))
    }

    pub(super) const fn is_at(&self, tail: &Tail) -> bool {
        self.number == tail.number && self.offset == tail.end
    }

    pub(super) fn has_label(self, label: &str) -> bool {
        self.label_hash == xxh3_64(label.as_bytes())
    }

    fn encode(self) -> Vec<u8> {
        let fields = [self.label_hash, self.number, self.offset];
        let mut bytes = fields.map(u64::to_le_bytes).concat();
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let fields = bytes.as_chunks().0.first_chunk()?;
        let [label_hash, number, offset] = fields.map(u64::from_le_bytes);
        let end = Self {
            label_hash,
            number,
            offset,
        };
        if end.encode() == bytes {
            Some(end)
        } else {
            None
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct EndFile {
    file: Option<Box<dyn DiskFile>>,
    /// The hash of this process's label. It is `None` until the label is written, because until
    /// then the file must keep the end that the previous process recorded.
    label_hash: Option<u64>,
}

impl EndFile {
    pub(super) fn set_label(&mut self, label: &str) {
        self.label_hash = Some(xxh3_64(label.as_bytes()));
    }

    /// Records that the WAL is durable up to `tail`.
    pub(super) fn write(&mut self, directory: &dyn Directory, tail: &Tail) -> io::Result<()> {
        let Some(label_hash) = self.label_hash else {
            return Ok(());
        };
        let end = End {
            label_hash,
            number: tail.number,
            offset: tail.end,
        };
        let file = match &mut self.file {
            Some(file) => file,
            missing => missing.insert(directory.create(FILE)?),
        };
        file.write(0, &end.encode())
    }

    /// Call this before another file gets the name of the WAL. A crash that undoes the removal also
    /// undoes the rename.
    pub(super) fn remove(&mut self, directory: &dyn Directory) -> io::Result<()> {
        self.file = None;
        directory.remove(FILE).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use clusterkit::options::{Execution, ProgramStore as _};
    use clusterkit_core::id::DiskId;
    use clusterkit_core::store::Label;
    use sim_disk::disk::SimDisk;
    use sim_disk::{Rng, Unsynced};

    use super::FILE;
    use crate::persist::wal;
    use crate::persist::writer::Disk;
    use crate::store::StoreError;

    fn open(disk: &SimDisk) -> Disk {
        let opened = Disk::open(&disk.directory(), Execution::Inline, &|_| Ok(()));
        opened.unwrap().0
    }

    /// Starts process `count` as a node does. Also returns the first process whose writes are all
    /// there.
    fn start(disk: &SimDisk, count: u64) -> (Disk, u64) {
        let opened = open(disk);
        let found = opened.label().read_label().unwrap();
        let found = found.map(|text| text.parse().unwrap());
        let label = Label::next(found, DiskId::from_bytes([1; 16]), count);
        opened.label().write_label(&label.to_string()).unwrap();
        (opened, label.spec().since)
    }

    fn write_and_compact(disk: &Disk) -> Result<(), StoreError> {
        disk.write(&[])?;
        disk.write(&[])?;
        disk.begin_compaction()?;
        disk.wal().finish_compaction()?;
        disk.write(&[]).map(drop)
    }

    #[test]
    fn a_wal_that_has_lost_its_end_counts_as_an_old_backup() {
        let disk = SimDisk::new("disk", Rng::new(1));
        let (first, _) = start(&disk, 1);
        let earlier = disk.directory().read(wal::FILE).unwrap().unwrap();
        write_and_compact(&first).unwrap();
        disk.crash(Unsynced::Kept);
        disk.directory().publish(wal::FILE, &earlier).unwrap();
        // A start that fails before it writes a label keeps the evidence.
        drop(open(&disk));
        assert_eq!(start(&disk, 2).1, 2);
        assert_eq!(start(&disk, 3).1, 2);
    }

    #[test]
    fn no_crash_looks_like_a_lost_end() {
        for unsynced in [Unsynced::Kept, Unsynced::Lost, Unsynced::Torn] {
            for operations in 0.. {
                let disk = SimDisk::new("disk", Rng::new(operations));
                let (first, _) = start(&disk, 1);
                disk.crash_after(operations);
                let is_complete = write_and_compact(&first).is_ok();
                disk.crash(unsynced);
                assert_eq!(start(&disk, 2).1, 1, "{unsynced:?} after {operations}");
                if is_complete {
                    break;
                }
            }
        }
    }

    #[test]
    fn the_file_is_void_after_a_build_that_does_not_write_it() {
        let disk = SimDisk::new("disk", Rng::new(1));
        let (first, _) = start(&disk, 1);
        for _ in 0..9 {
            first.write(&[]).unwrap();
        }
        drop(first);
        let stale = disk.directory().read(FILE).unwrap().unwrap();
        write_and_compact(&start(&disk, 2).0).unwrap();
        disk.directory().publish(FILE, &stale).unwrap();
        assert_eq!(start(&disk, 3).1, 1);
    }
}
