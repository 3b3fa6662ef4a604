//! [`Engine`]: creates the parts of a node, connects them, and admits the application's writes.
//!
//! `lifecycle` starts and stops the tasks of the parts. `hooks` and `queries` pass events and
//! messages to the part that they concern. `reads` is the read path, and `writes` is the write
//! path. On the write path, `repeats` deduplicates writes that must happen once, `adoption` holds
//! back writes that other nodes may not be able to apply, and `budget` and `lag` limit the memory
//! of the writes in flight.
//!
//! This folder may use every part. It owns only the state for the admission of writes; any other
//! state belongs in a part.

mod adoption;
mod budget;
mod foreign;
mod hooks;
mod lag;
mod lifecycle;
mod queries;
pub(crate) mod reads;
mod repeats;
pub(crate) mod turn;
pub(crate) mod writes;

use std::sync::Arc;

use clusterkit::internal::Pool;
use clusterkit::options::Execution;
use non_structural_derive::non_structural_derive;
use tokio::sync::Mutex as AsyncMutex;

use self::budget::WriteBudget;
use crate::backup::Backups;
use crate::feed::Feeds;
use crate::host::Host;
use crate::machine::Machine;
use crate::monitor::Monitor;
use crate::net::Peers;
use crate::partitions::Partitions;
use crate::persist::writer::Disk;
use crate::replication::Replication;

#[non_structural_derive(Send, Sync)]
pub(crate) struct Engine {
    machine: Arc<Machine>,
    /// `None`: the data is only in memory.
    disk: Option<Arc<Disk>>,
    host: Arc<Host>,
    peers: Arc<Peers>,
    partitions: Arc<Partitions>,
    monitor: Arc<Monitor>,
    replication: Arc<Replication>,
    backups: Arc<Backups>,
    feeds: Arc<Feeds>,
    /// The write budget of the partitions whose replicas respond.
    responsive: WriteBudget,
    /// The write budget of the partitions that wait for an unresponsive peer.
    stalled: WriteBudget,
    /// Held while this node asks the other nodes whether they have a given application state.
    adopting: AsyncMutex<()>,
}

impl Engine {
    fn new(machine: Machine, disk: Option<Arc<Disk>>, execution: Execution) -> Self {
        let machine = machine.run_on(execution);
        let host = Host::new(execution);
        let peers = Peers::new(&host);
        let partitions = Partitions::new(&machine, disk.as_ref(), &host, &peers);
        let monitor = Monitor::new(&machine, disk.as_ref(), &host, &partitions);
        let replication = Replication::new(&machine, &host, &peers, &partitions, &monitor);
        let sender = Arc::downgrade(&replication);
        peers.on_new_outbox(move |node, outbox, offers| {
            if let Some(sender) = sender.upgrade() {
                sender.start_sender(node, outbox, offers);
            }
        });
        let write_bytes = machine.memory.share(Pool::Writes);
        Self {
            backups: Backups::new(&machine, &host, &partitions, &replication),
            feeds: Feeds::new(&machine, disk.as_ref(), &host, &peers, &partitions),
            machine,
            disk,
            host,
            peers,
            partitions,
            monitor,
            replication,
            responsive: WriteBudget::new(write_bytes),
            stalled: WriteBudget::new(write_bytes),
            adopting: AsyncMutex::new(()),
        }
    }

    pub(crate) const fn machine(&self) -> &Arc<Machine> {
        &self.machine
    }

    pub(crate) const fn host(&self) -> &Arc<Host> {
        &self.host
    }

    pub(crate) const fn partitions(&self) -> &Arc<Partitions> {
        &self.partitions
    }

    pub(crate) const fn backups(&self) -> &Arc<Backups> {
        &self.backups
    }

    pub(crate) const fn feeds(&self) -> &Arc<Feeds> {
        &self.feeds
    }
}
