//! The file that lists the replicas on which `apply` has panicked, until they are known to equal the others. A restart
//! must not hide that, although a store or a snapshot has kept the result.

use clusterkit::PartitionId;
use clusterkit_raft::codec;

use crate::machine::halts::{Cause, Halts};
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::store::StoreError;

const FILE: &str = "replica.panics";

/// Returns what the file should have.
pub(crate) fn open_panics(halts: &Halts) -> Vec<(PartitionId, Position)> {
    halts
        .all()
        .into_iter()
        .filter(|(_, halt)| halt.cause.is_panic())
        .map(|(partition, halt)| (partition, halt.position))
        .collect()
}

impl Disk {
    /// Halts the replicas in the file. Call it after the replay, whose panics count as earlier ones too.
    pub(crate) fn load_panics(&self, halts: &Halts) -> Result<(), StoreError> {
        let content = self.directory().read(FILE)?;
        let listed: Option<Vec<(PartitionId, Position)>> = content
            .map(|bytes| codec::decode_own(FILE, &bytes))
            .transpose()?;
        for (partition, position) in listed.into_iter().flatten().chain(open_panics(halts)) {
            if position <= halts.outcomes(partition).applied {
                halts.halt_after_panic(partition, position, Cause::EarlierPanic);
            }
        }
        self.save_panics(halts)
    }

    pub(crate) fn save_panics(&self, halts: &Halts) -> Result<(), StoreError> {
        let panics = open_panics(halts);
        if panics.is_empty() {
            return Ok(self.directory().remove(FILE).map(drop)?);
        }
        Ok(self
            .directory()
            .publish(FILE, &codec::encode(FILE, &panics)?)?)
    }
}
