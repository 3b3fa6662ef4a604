//! [`Watches`]: what the subscribers of a node share, so that their number does not multiply its connections.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use clusterkit::RaftId;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

/// How many requests for changes may be in flight. Each takes a connection.
const FETCHES_MAX: usize = 8;

pub(crate) struct Watches {
    /// Each subscriber has a clone.
    pub(super) subscribers: Arc<()>,
    pub(super) fetches: Semaphore,
    all: Mutex<BTreeMap<(RaftId, usize), Arc<Watch>>>,
}

impl Default for Watches {
    fn default() -> Self {
        Self {
            subscribers: Arc::default(),
            fetches: Semaphore::new(FETCHES_MAX),
            all: Mutex::default(),
        }
    }
}

impl Watches {
    pub(super) fn of(&self, node: RaftId, state: usize) -> Arc<Watch> {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(all.entry((node, state)).or_default())
    }
}

/// The history of one state on another node. One subscriber at a time waits there, for all of them.
#[derive(Default)]
pub(super) struct Watch {
    /// Its version in the last response.
    pub(super) version: AsyncMutex<u64>,
    /// How often it has changed, or could not be asked.
    pub(super) changes: AtomicU64,
}
