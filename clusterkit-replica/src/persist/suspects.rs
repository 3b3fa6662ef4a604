//! [`Suspects`]: the file that lists the replicas which may differ from the others, until they are
//! known to be equal. A restart must not hide such a difference, even though a store or a snapshot
//! has kept the differing result.

use std::collections::BTreeSet;

use clusterkit::id::PartitionId;
use clusterkit_base::codec;
use serde::{Deserialize, Serialize};

use crate::machine::Machine;
use crate::machine::halts::Cause;
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::store::StoreError;

const FILE: &str = "replica.suspects";

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Suspects {
    /// Where `apply` has panicked.
    panics: Vec<(PartitionId, Position)>,
    drift: BTreeSet<PartitionId>,
    /// Where states have diverged from the primary's.
    #[serde(default)]
    diverged: Vec<(PartitionId, Position)>,
}

impl Suspects {
    /// Returns the content that the file should have now.
    pub(crate) fn of(machine: &Machine) -> Self {
        let halts = machine.halts.all();
        let halted_by = |is_cause: fn(&Cause) -> bool| {
            let halted = halts.iter().filter(|(_, halt)| is_cause(&halt.cause));
            halted
                .map(|(partition, halt)| (*partition, halt.position))
                .collect()
        };
        Self {
            panics: halted_by(Cause::is_panic),
            drift: machine.drift.partitions(),
            diverged: halted_by(|cause| *cause == Cause::Diverged),
        }
    }
}

impl Disk {
    /// Halts or marks the replicas in the file. Call it after the replay: panics during the replay
    /// also count as panics of an earlier process.
    pub(crate) fn load_suspects(&self, machine: &Machine) -> Result<(), StoreError> {
        let decode = |bytes: &[u8]| {
            codec::decode_own(FILE, bytes).inspect_err(|error| {
                tracing::warn!(%error, "ignoring a damaged file; run `clusterkit verify`");
            })
        };
        let listed: Suspects = self
            .directory()
            .read(FILE)?
            .and_then(|bytes| decode(&bytes).ok())
            .unwrap_or_default();
        for (partition, position) in [listed.panics, Suspects::of(machine).panics].concat() {
            if position <= machine.halts.outcomes(partition).applied {
                machine
                    .halts
                    .halt_after_panic(partition, position, Cause::EarlierPanic);
            }
        }
        for (partition, position) in listed.diverged {
            if position <= machine.halts.outcomes(partition).applied {
                machine.halts.halt_diverged(partition, position);
            }
        }
        for partition in listed.drift {
            machine.drift.mark(partition, None);
        }
        self.save_suspects(machine).map(drop)
    }

    /// Saves the current suspects of `machine`, and returns them.
    pub(crate) fn save_suspects(&self, machine: &Machine) -> Result<Suspects, StoreError> {
        let suspects = Suspects::of(machine);
        if suspects == Suspects::default() {
            self.directory().remove(FILE)?;
        } else {
            self.directory()
                .publish(FILE, &codec::encode(FILE, &suspects)?)?;
        }
        Ok(suspects)
    }
}
