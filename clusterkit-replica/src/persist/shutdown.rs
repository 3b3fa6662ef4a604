//! The clean-shutdown marker: a file beside the WAL that says where the WAL ended.
//! `protocol::unclean` has the rules for the replicas that the marker does not show to be clean.

use std::collections::BTreeSet;
use std::io;

use clusterkit::id::PartitionId;
use clusterkit_base::codec;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::persist::record::{Owner, encode_whole};
use crate::persist::writer::Disk;

const FILE: &str = "replica.stopped";

/// The number of bytes at the end of the WAL that the marker's hash covers.
const HASHED_BYTES: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
struct Marker {
    /// The owner of the WAL. Its label changes with every start, which invalidates the marker.
    owner: Owner,
    wal_bytes: u64,
    /// A hash of the WAL's end, because a copy of the WAL from before a compaction can have the
    /// same size. Earlier builds wrote no hash.
    #[serde(default)]
    end_hash: Option<u64>,
    /// The replicas that were still unclean from an earlier crash.
    unclean: BTreeSet<PartitionId>,
}

impl Disk {
    /// Writes the marker. Nothing may be appended to the WAL afterwards.
    pub(crate) fn mark_clean_shutdown(&self, unclean: BTreeSet<PartitionId>) -> io::Result<()> {
        // An earlier shutdown has closed the WAL, and another process may be using the directory by
        // now.
        if self.wal().size() == 0 {
            return Ok(());
        }
        let marker = Marker {
            owner: self.owner(),
            wal_bytes: self.wal().size(),
            end_hash: Some(self.end_hash()?),
            unclean,
        };
        self.directory().publish(FILE, &encode_whole(&marker)?)
    }

    /// Returns the replicas that may have lost the end of their log, or `None` if any replica may
    /// have. Call it before the node starts.
    pub(crate) fn unclean_replicas(&self) -> Option<BTreeSet<PartitionId>> {
        if self.owner() == Owner::default() {
            // The cluster knows from the missing label that this WAL is new.
            return Some(BTreeSet::new());
        }
        let bytes = self.directory().read(FILE).ok()??;
        let marker: Marker = codec::decode(FILE, &bytes).ok()?;
        let is_same = marker.owner == self.owner()
            && marker.wal_bytes == self.wal().size()
            && (marker.end_hash.is_none() || marker.end_hash == self.end_hash().ok());
        is_same.then_some(marker.unclean)
    }

    fn end_hash(&self) -> io::Result<u64> {
        let (wal, end) = self.wal().reader().map_err(io::Error::other)?;
        let mut bytes = vec![0; end.min(HASHED_BYTES) as usize];
        wal.file.read(end - bytes.len() as u64, &mut bytes)?;
        Ok(xxh3_64(&bytes))
    }
}

#[cfg(test)]
mod tests {
    use clusterkit::options::{Execution, ProgramStore as _};
    use sim_disk::Rng;
    use sim_disk::disk::SimDisk;

    use super::*;

    #[test]
    fn the_marker_does_not_vouch_for_another_wal_of_the_same_owner_and_size() {
        let [stopped, other] = ["a", "b"].map(|earlier| {
            let directory = SimDisk::new("disk", Rng::new(1)).directory();
            let (disk, _) = Disk::open(&directory, Execution::Inline, &|_| Ok(())).unwrap();
            disk.label().write_label(earlier).unwrap();
            disk.label().write_label("last").unwrap();
            disk
        });
        assert_eq!(stopped.wal().size(), other.wal().size());
        stopped.mark_clean_shutdown(BTreeSet::new()).unwrap();
        let marker = stopped.directory().read(FILE).unwrap().unwrap();
        other.directory().publish(FILE, &marker).unwrap();
        assert_eq!(stopped.unclean_replicas(), Some(BTreeSet::new()));
        assert_eq!(other.unclean_replicas(), None);
    }
}
