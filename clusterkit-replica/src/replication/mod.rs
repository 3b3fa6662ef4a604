//! [`Replication`]: runs the `protocol` between the replicas on this node and those on others.
//!
//! `sender` and `ticks` are the primary's side, and `appends` and `handlers` respond to peers.
//! `catch_up` brings a replica into the ISR, with a snapshot from `snapshots` if it needs one.
//! `reconcile` prepares a new primary. `discard` gives up the data of a replica.
//!
//! This folder owns the snapshots that are being sent, and the limits for the requests of peers. It
//! reaches other nodes only through `Peers`, and changes replicas and the WAL only through
//! `Partitions`.

mod appends;
mod catch_up;
pub(crate) mod discard;
mod halts;
pub(crate) mod handlers;
mod orphans;
mod read_index;
mod reconcile;
mod sender;
mod snapshots;
mod succession;
mod throttle;
mod ticks;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use clusterkit::cluster::UnixMillis;
use clusterkit::id::{PartitionId, RaftId, StageId};
use clusterkit_core::time::Instant;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use self::throttle::Throttle;
use crate::host::Host;
use crate::machine::Machine;
use crate::machine::chunks::Chunks;
use crate::monitor::Monitor;
use crate::net::Peers;
use crate::partitions::Partitions;
use crate::position::Position;
use crate::store::StoreError;

/// How many snapshots a node fetches at the same time.
const FETCHES_MAX: usize = 8;

/// How many of those snapshots may come from one source. A slow source must leave slots for the
/// others.
const FETCHES_PER_SOURCE: usize = 6;

/// How many requests of peers a node handles at the same time.
const HANDLERS_MAX: u32 = 32;

pub(crate) struct Replication {
    machine: Arc<Machine>,
    host: Arc<Host>,
    peers: Arc<Peers>,
    partitions: Arc<Partitions>,
    monitor: Arc<Monitor>,
    transfers: Mutex<BTreeMap<(PartitionId, RaftId), SnapshotTransfer>>,
    /// Held while a snapshot for another node is taken, so that each transfer is counted against
    /// the limits before the next one begins.
    opening: Arc<AsyncMutex<()>>,
    /// Limits the snapshots that this node fetches at the same time.
    fetch_slots: Semaphore,
    source_slots: Mutex<BTreeMap<RaftId, Arc<Semaphore>>>,
    throttle: Throttle,
    /// Limits the number of requests from peers that are handled at the same time.
    handlers: Arc<Semaphore>,
    /// When the last warning about lagging replicas was logged.
    lag_warned_at: Mutex<Option<Instant>>,
}

impl Replication {
    pub(crate) fn new(
        machine: &Arc<Machine>,
        host: &Arc<Host>,
        peers: &Arc<Peers>,
        partitions: &Arc<Partitions>,
        monitor: &Arc<Monitor>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            host: Arc::clone(host),
            peers: Arc::clone(peers),
            partitions: Arc::clone(partitions),
            monitor: Arc::clone(monitor),
            transfers: Mutex::default(),
            opening: Arc::default(),
            fetch_slots: Semaphore::new(FETCHES_MAX),
            source_slots: Mutex::default(),
            throttle: Throttle::default(),
            handlers: Arc::new(Semaphore::new(HANDLERS_MAX as usize)),
            lag_warned_at: Mutex::default(),
        })
    }

    /// Waits until this node may fetch a further snapshot.
    pub(crate) async fn fetch_slot(&self) -> Result<SemaphorePermit<'_>, StoreError> {
        Ok(self.fetch_slots.acquire().await?)
    }

    /// Waits until `source` has less than its share of the slots. [`Self::fetch_slot`] comes next.
    async fn source_slot(&self, source: RaftId) -> Result<OwnedSemaphorePermit, StoreError> {
        let slots = {
            let mut sources = self
                .source_slots
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            sources.retain(|_, slots| Arc::strong_count(slots) > 1);
            let new = || Arc::new(Semaphore::new(FETCHES_PER_SOURCE));
            Arc::clone(sources.entry(source).or_insert_with(new))
        };
        Ok(slots.acquire_owned().await?)
    }

    /// Waits until no request of a peer is being handled.
    pub(crate) async fn handlers_ended(&self) {
        drop(self.handlers.acquire_many(HANDLERS_MAX).await);
    }
}

/// A snapshot that another node is fetching.
struct SnapshotTransfer {
    stage: Option<StageId>,
    position: Position,
    time: UnixMillis,
    /// When the node last requested a chunk.
    requested_at: Instant,
    chunks: Arc<Mutex<Chunks>>,
    /// The size of the first page: an estimate of the memory that the transfer takes.
    page_bytes: usize,
    next: u32,
}
