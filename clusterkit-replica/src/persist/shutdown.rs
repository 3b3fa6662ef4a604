//! The clean-shutdown marker: a file beside the WAL that says where the WAL ended. `protocol::unclean` has the rules for
//! the replicas that it does not vouch for.

use std::collections::BTreeSet;
use std::io;

use clusterkit::PartitionId;
use clusterkit_raft::codec;
use serde::{Deserialize, Serialize};

use crate::persist::record::{Owner, encode_whole};
use crate::persist::writer::Disk;

const FILE: &str = "replica.stopped";

#[derive(Serialize, Deserialize)]
struct Marker {
    /// Its label changes with every start, which makes the marker void.
    owner: Owner,
    wal_bytes: u64,
    /// The replicas that were still unclean from an earlier crash.
    unclean: BTreeSet<PartitionId>,
}

impl Disk {
    /// Writes the marker. Nothing may be appended to the WAL afterwards.
    pub(crate) fn mark_clean_shutdown(&self, unclean: BTreeSet<PartitionId>) -> io::Result<()> {
        let marker = Marker {
            owner: self.owner(),
            wal_bytes: self.wal().size(),
            unclean,
        };
        // An earlier shutdown has closed the WAL, and the directory may have another process by now.
        if marker.wal_bytes == 0 {
            return Ok(());
        }
        self.directory().publish(FILE, &encode_whole(&marker)?)
    }

    /// Returns the replicas that may have lost their end, or `None` if all may. Call it before the node starts.
    pub(crate) fn unclean_replicas(&self) -> Option<BTreeSet<PartitionId>> {
        if self.owner() == Owner::default() {
            // The cluster knows from the missing label that this WAL is new.
            return Some(BTreeSet::new());
        }
        let bytes = self.directory().read(FILE).ok()??;
        let marker: Marker = codec::decode(FILE, &bytes).ok()?;
        (marker.owner == self.owner() && marker.wal_bytes == self.wal().size())
            .then_some(marker.unclean)
    }
}
