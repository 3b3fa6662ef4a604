//! Reads one partition from the WAL while the WAL is in use, for `machine::rebuild`. `restore`
//! reads all partitions at startup.

use clusterkit::id::PartitionId;

use crate::machine::logged::{Logged, ReadWal};
use crate::persist::record::{self, Change};
use crate::persist::writer::Disk;
use crate::store::StoreError;

impl ReadWal for Disk {
    fn read_partition(&self, partition: PartitionId) -> Result<Logged, StoreError> {
        let (mut reader, end) = self.wal().reader()?;
        let mut logged = Logged::default();
        let mut cluster = None;
        let snapshot = |pages_at, pages| Logged {
            pages_at,
            pages,
            ..Logged::default()
        };
        while reader.end < end {
            let bytes = reader.read()?.ok_or("the WAL is damaged")?;
            for change in record::decode(&bytes)? {
                match change {
                    Change::Log(id, after, entries) if id == partition => {
                        logged.entries.split_off(&(after + 1));
                        logged.entries.extend((after + 1..).zip(entries));
                    }
                    Change::Data(id, at, _, pages) | Change::Again(id, at, _, pages)
                        if id == partition =>
                    {
                        logged = snapshot(at, pages);
                    }
                    Change::Mixed(id, _, _, layout, pages) if id == partition => {
                        logged = snapshot(layout.pages_at, pages);
                    }
                    Change::Kept(id, at, _) if id == partition => logged = snapshot(at, Vec::new()),
                    Change::Owner(owner) if owner.cluster != cluster => {
                        cluster = owner.cluster;
                        logged = Logged::default();
                    }
                    _ => {}
                }
            }
        }
        Ok(logged)
    }
}
