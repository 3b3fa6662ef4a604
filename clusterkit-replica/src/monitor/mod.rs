//! [`Monitor`]: tells the cluster about the storage of this node: its size, and whether it hangs,
//! is full or is damaged.
//!
//! This folder owns the lists of unusable replicas. It reads the stores, the WAL's space and the
//! replicas, and reports to the control plane. It changes no data, and sends nothing to a peer:
//! `replication` replaces the replicas that the monitor gives up.

pub(crate) mod conditions;
mod damage;
mod repair;
mod sizes;
mod watchdog;

use std::sync::Arc;

use crate::host::Host;
use crate::machine::Machine;
use crate::partitions::Partitions;
use crate::persist::writer::Disk;
use crate::rt::queue::PartitionQueue;

pub(crate) struct Monitor {
    machine: Arc<Machine>,
    disk: Option<Arc<Disk>>,
    host: Arc<Host>,
    partitions: Arc<Partitions>,
    /// The partitions whose replica on this node is damaged. `stranded` has the partitions whose
    /// primary cannot continue the replica from its log: see `repair`.
    damaged: PartitionQueue,
    stranded: PartitionQueue,
}

impl Monitor {
    pub(crate) fn new(
        machine: &Arc<Machine>,
        disk: Option<&Arc<Disk>>,
        host: &Arc<Host>,
        partitions: &Arc<Partitions>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            disk: disk.cloned(),
            host: Arc::clone(host),
            partitions: Arc::clone(partitions),
            damaged: PartitionQueue::default(),
            stranded: PartitionQueue::default(),
        })
    }
}
