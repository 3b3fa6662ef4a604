//! [`Transfers`]: the state of downloads, uploads and jobs between two requests.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::id::PartitionId;
use clusterkit_core::time::Instant;
use clusterkit_http::api::{Problem, ProblemCode};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::machine::chunks::Chunks;
use crate::machine::format::{PageDecoder, Split};
use crate::partitions::fetched::FetchedSnapshot;

/// How long the other side may take to send its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request waits for a job before it responds that the job is not done yet.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The hash of a replica, or `None` if it is damaged.
pub(super) type Digest = Option<String>;

/// What a primary has found in a comparison with a follower: see `verdict`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Verdict {
    pub(super) differs: bool,
    /// The name of the typed call that issues the suspected operation, if the primary has served
    /// such a call.
    pub(super) call: Option<String>,
    pub(super) build: String,
}

pub(super) struct Download {
    /// The number of bytes that were sent.
    pub(super) offset: u64,
    /// `None` after the last chunk.
    pub(super) chunks: Option<Chunks>,
}

pub(super) enum Upload {
    Receiving(Box<Receiving>),
    Installing(Job<()>),
}

pub(super) struct Receiving {
    /// The number of bytes that have arrived.
    pub(super) offset: u64,
    pub(super) split: Option<Split>,
    pub(super) decoder: PageDecoder,
    pub(super) data: FetchedSnapshot,
    /// Whether the store has confirmed that it can read each page so far.
    pub(super) is_checked: bool,
}

/// A task that takes longer than one request. It runs to its end even if this handle is dropped.
pub(super) struct Job<T>(pub(super) oneshot::Receiver<Result<T, Problem>>);

impl<T> Job<T> {
    /// Waits briefly for the result. Call this method again only if it has returned `None`.
    pub(super) async fn poll(&mut self) -> Result<Option<T>, Problem> {
        let ended = tokio::time::timeout(POLL_TIMEOUT, self.result()).await;
        ended.ok().transpose()
    }

    pub(super) async fn result(&mut self) -> Result<T, Problem> {
        (&mut self.0).await.map_err(|_| stopped())?
    }
}

pub(super) fn stopped() -> Problem {
    Problem::new(ProblemCode::ShuttingDown, "the replica has stopped")
}

/// Transfers of one kind, each under its partition and an id. A request takes its transfer out
/// while it works on it.
pub(super) struct Transfers<Id, T>(Mutex<BTreeMap<(PartitionId, Id), (Instant, T)>>);

impl<Id, T> Default for Transfers<Id, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Id: Ord, T> Transfers<Id, T> {
    fn all(&self) -> MutexGuard<'_, BTreeMap<(PartitionId, Id), (Instant, T)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn len(&self) -> usize {
        self.all().len()
    }

    pub(super) fn take(&self, partition: PartitionId, id: Id) -> Option<T> {
        Some(self.all().remove(&(partition, id))?.1)
    }

    /// Keeps `transfer` for the next request. `now` is the time of the current request.
    pub(super) fn keep(&self, partition: PartitionId, id: Id, transfer: T, now: Instant) {
        self.all().insert((partition, id), (now, transfer));
    }

    /// Takes all transfers of `partition`.
    pub(super) fn take_all(&self, partition: PartitionId) -> Vec<T> {
        let mut all = self.all();
        let taken = all.extract_if(.., |key, _| key.0 == partition);
        taken.map(|(_, (_, transfer))| transfer).collect()
    }

    /// Takes the transfers whose other side has given up.
    pub(super) fn take_idle(&self, now: Instant) -> Vec<T> {
        let mut all = self.all();
        let taken = all.extract_if(.., |_, entry| now.saturating_since(entry.0) >= IDLE_TIMEOUT);
        taken.map(|(_, (_, transfer))| transfer).collect()
    }
}
