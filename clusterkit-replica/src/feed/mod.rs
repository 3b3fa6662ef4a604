//! The change feed: the committed operations of a state, in order and without gaps. The manual's
//! page "The change feed" has an example.
//!
//! [`ReplicaBuilder::feed`](crate::states::ReplicaBuilder::feed) makes the nodes keep a history.
//! [`Replica::cursor`] returns the current position in all partitions, and [`Replica::feed`]
//! continues after a [`Cursor`], on any node. Subscribers pull from the history, so a slow one
//! delays nothing: it gets [`Error::CursorExpired`].
//!
//! [`Replica::cursor`]: crate::Replica::cursor
//! [`Replica::feed`]: crate::Replica::feed
//! [`Error::CursorExpired`]: crate::Error::CursorExpired

mod bookmarks;
pub(crate) mod cursor;
mod refill;
mod sources;
mod subscriber;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clusterkit::id::RaftId;
use clusterkit_base::disk::wal::Tail;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use self::cursor::Base;
pub use self::cursor::Cursor;
pub use self::subscriber::{ChangeEvent, Feed};
use crate::host::Host;
use crate::machine::Machine;
use crate::net::Peers;
use crate::partitions::Partitions;
use crate::persist::writer::Disk;

/// How many requests for changes may be in flight. Each takes a connection.
const FETCHES_MAX: usize = 8;

/// The pause before a node that has not responded is asked again.
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// Owns what the subscribers of a node share, so that their number does not multiply its
/// connections.
///
/// This folder changes no log and no store. It reads the histories and the bases of the local
/// machine directly, and gets the histories and bases of peers through queries.
pub(crate) struct Feeds {
    machine: Arc<Machine>,
    disk: Option<Arc<Disk>>,
    host: Arc<Host>,
    peers: Arc<Peers>,
    partitions: Arc<Partitions>,
    /// Counts the subscribers: each of them holds a clone.
    subscribers: Arc<()>,
    fetches: Semaphore,
    watches: Mutex<BTreeMap<(RaftId, usize), Arc<Watch>>>,
    /// The last bases of bookmarks that this node has replicated, the newest first.
    recent_bases: AsyncMutex<VecDeque<Arc<Base>>>,
    /// The end of the file of bases, once this process has written it.
    bases_file: Arc<AsyncMutex<Option<Tail>>>,
}

impl Feeds {
    pub(crate) fn new(
        machine: &Arc<Machine>,
        disk: Option<&Arc<Disk>>,
        host: &Arc<Host>,
        peers: &Arc<Peers>,
        partitions: &Arc<Partitions>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            disk: disk.cloned(),
            host: Arc::clone(host),
            peers: Arc::clone(peers),
            partitions: Arc::clone(partitions),
            subscribers: Arc::default(),
            fetches: Semaphore::new(FETCHES_MAX),
            watches: Mutex::default(),
            recent_bases: AsyncMutex::default(),
            bases_file: Arc::default(),
        })
    }

    fn watch(&self, node: RaftId, state: usize) -> Arc<Watch> {
        let mut all = self.watches.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(all.entry((node, state)).or_default())
    }
}

/// A watch on the history of one state on another node. Only one subscriber at a time polls that
/// node, on behalf of all subscribers.
#[derive(Default)]
struct Watch {
    /// The version of the history in the last response.
    version: AsyncMutex<u64>,
    /// The number of times that the history has changed, or that the query has failed.
    changes: AtomicU64,
}
