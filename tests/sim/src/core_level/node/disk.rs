//! [`Disk`]: the data directory of a node.

use std::sync::Arc;

use clusterkit_core::id::{ClusterId, DiskId, EventSeq, Incarnation, RaftId};
use clusterkit_core::lease::{Farewell, LockId, ProcessRecord};
use clusterkit_core::member::joining::Peer;
use clusterkit_core::store::Label;

/// Data that survives the process.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) id: DiskId,
    pub(crate) raft_id: Option<RaftId>,
    /// The current or last cluster, and whether it is settled.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) settled: bool,
    pub(crate) incarnation: Incarnation,
    /// The last process that belonged to the cluster.
    pub(crate) active: Incarnation,
    /// The last known record of this node, and the addresses of the other members.
    pub(crate) original: Option<Peer>,
    pub(crate) others: Vec<Arc<str>>,
    /// Whether the operator allows a process on this disk to form a cluster.
    pub(crate) may_form: bool,
    /// The proof, saved by the last graceful shutdown, that the lease had ended.
    pub(crate) farewell: Option<Farewell>,
    /// The lock that a process on this directory gets.
    pub(crate) lock: LockId,
    /// The record of the last process that became a member.
    pub(crate) record: Option<ProcessRecord>,
    /// The hooks have handled all events up to this one.
    pub(crate) cursor: Option<EventSeq>,
    /// The label in the application's store. The store can be lost while the data directory
    /// survives.
    pub(crate) label: Option<Label>,
    /// The first process that can report that the store was lost or replaced.
    pub(crate) told_from: Option<Incarnation>,
}

impl Disk {
    /// Returns an empty data directory.
    pub(crate) fn new(id: DiskId) -> Self {
        Self {
            id,
            raft_id: None,
            cluster: None,
            settled: false,
            incarnation: Incarnation::default(),
            active: Incarnation::default(),
            original: None,
            others: Vec::new(),
            may_form: true,
            farewell: None,
            lock: LockId::new("boot", 1, 1).expect("invariant: the boot id is not blank"),
            record: None,
            cursor: None,
            label: None,
            told_from: None,
        }
    }
}
