//! The change feed: the committed operations of a state, in order and without gaps. `docs/feed.md` has an example.
//!
//! [`ReplicaBuilder::feed`](crate::states::ReplicaBuilder::feed) makes the nodes keep a history. [`Replica::cursor`]
//! returns the current position in all partitions, and [`Replica::feed`] continues after a [`Cursor`], on any node.
//! Subscribers pull from the history, so a slow one delays nothing: it gets [`Error::CursorExpired`].
//!
//! [`Replica::cursor`]: crate::Replica::cursor
//! [`Replica::feed`]: crate::Replica::feed
//! [`Error::CursorExpired`]: crate::Error::CursorExpired

mod cursor;
mod sources;
mod subscriber;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use clusterkit::RaftId;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

pub use self::cursor::Cursor;
pub use self::subscriber::{ChangeEvent, Feed};
use crate::host::Host;
use crate::machine::Machine;
use crate::net::Peers;
use crate::partitions::Partitions;

/// How many requests for changes may be in flight. Each takes a connection.
const FETCHES_MAX: usize = 8;

/// Owns what the subscribers of a node share, so that their number does not multiply its connections.
///
/// This folder only reads: the histories of the machine, the positions of the replicas, and those of peers by queries.
pub(crate) struct Feeds {
    machine: Arc<Machine>,
    host: Arc<Host>,
    peers: Arc<Peers>,
    partitions: Arc<Partitions>,
    /// Each subscriber has a clone.
    subscribers: Arc<()>,
    fetches: Semaphore,
    watches: Mutex<BTreeMap<(RaftId, usize), Arc<Watch>>>,
}

impl Feeds {
    pub(crate) fn new(
        machine: &Arc<Machine>,
        host: &Arc<Host>,
        peers: &Arc<Peers>,
        partitions: &Arc<Partitions>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            host: Arc::clone(host),
            peers: Arc::clone(peers),
            partitions: Arc::clone(partitions),
            subscribers: Arc::default(),
            fetches: Semaphore::new(FETCHES_MAX),
            watches: Mutex::default(),
        })
    }

    fn watch(&self, node: RaftId, state: usize) -> Arc<Watch> {
        let mut all = self.watches.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(all.entry((node, state)).or_default())
    }
}

/// The history of one state on another node. One subscriber at a time waits there, for all of them.
#[derive(Default)]
struct Watch {
    /// Its version in the last response.
    version: AsyncMutex<u64>,
    /// How often it has changed, or could not be asked.
    changes: AtomicU64,
}
