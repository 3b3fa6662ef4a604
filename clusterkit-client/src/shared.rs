//! State shared by the calls and the follower of a client: the current topology, and how to refresh
//! it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clusterkit_base::latest::{Latest, Loaded};
use clusterkit_core::hash::CustomHash;
use clusterkit_core::id::Epoch;
use clusterkit_core::topology::Topology;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use crate::error::NodeFailure;
use crate::{SourceError, TopologySource};

/// How long to wait for a node before the next one is tried in parallel.
const STAGGER: Duration = Duration::from_millis(100);

pub(crate) struct Shared {
    topology: Latest<Topology>,
    /// Incremented with every published topology. Its lock also serializes the publishers.
    published: watch::Sender<u64>,
    source: Arc<dyn TopologySource>,
    seeds: Vec<String>,
    /// Locked during a refresh, so that many failed calls share one round of requests.
    refreshing: Mutex<()>,
    refreshed: AtomicU64,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("epoch", &self.topology().epoch())
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}

/// Which nodes to query for a newer topology, and which epoch is new enough.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wanted<'a> {
    /// Tried first, because it reported a newer epoch.
    pub(crate) prefer: Option<&'a str>,
    /// Tried last, because it has just failed.
    pub(crate) avoid: Option<&'a str>,
    /// The lowest epoch that is new enough; older responses are skipped.
    pub(crate) epoch: Option<Epoch>,
}

impl Shared {
    pub(crate) fn new(
        topology: Arc<Topology>,
        source: Arc<dyn TopologySource>,
        seeds: Vec<String>,
    ) -> Self {
        Self {
            topology: Latest::new(topology),
            published: watch::Sender::new(0),
            source,
            seeds,
            refreshing: Mutex::default(),
            refreshed: AtomicU64::new(0),
        }
    }

    pub(crate) fn topology(&self) -> Arc<Topology> {
        self.topology.load_full()
    }

    /// Like [`Self::topology`], but cheaper if the result is held only briefly.
    #[inline]
    pub(crate) fn current(&self) -> Loaded<Topology> {
        self.topology.load()
    }

    pub(crate) fn source(&self) -> &dyn TopologySource {
        &*self.source
    }

    pub(crate) fn publications(&self) -> watch::Receiver<u64> {
        self.published.subscribe()
    }

    /// Makes `next` current if it is newer than the current topology. It came from `address`.
    pub(crate) fn publish(&self, next: &Arc<Topology>, address: &str) -> Result<(), SourceError> {
        let mut outcome = Ok(());
        self.published.send_if_modified(|version| {
            let current = self.topology.load();
            if next.cluster() != current.cluster() {
                outcome = Err(SourceError::ForeignCluster {
                    address: address.to_owned(),
                    expected: current.cluster(),
                    found: next.cluster(),
                });
                return false;
            }
            let age = |topology: &Topology| (topology.generation(), topology.epoch());
            if age(next) <= age(&current) {
                return false;
            }
            let own = current.partitioner().config().algorithm.custom();
            match with_key_hasher(next, own, address) {
                Ok(next) => self.topology.store(next),
                Err(error) => {
                    outcome = Err(error);
                    return false;
                }
            }
            tracing::debug!(epoch = %next.epoch(), address, "topology changed");
            *version += 1;
            true
        });
        outcome
    }

    /// Fetches a newer topology from the first node that responds, and publishes it.
    ///
    /// Returns the current topology, which is unchanged if no node knew a newer one. Concurrent
    /// callers share one round of requests.
    pub(crate) async fn refresh(
        &self,
        wanted: Wanted<'_>,
    ) -> Result<Arc<Topology>, Vec<NodeFailure>> {
        let seen = self.refreshed.load(Ordering::Acquire);
        let _alone = self.refreshing.lock().await;
        let current = self.topology();
        let satisfied = wanted.epoch.is_none_or(|epoch| current.epoch() >= epoch);
        if self.refreshed.load(Ordering::Acquire) > seen && satisfied {
            return Ok(current);
        }
        let addresses = self.addresses(wanted);
        let enough =
            |topology: &Topology| wanted.epoch.is_none_or(|epoch| topology.epoch() >= epoch);
        let answer = ask(self.source(), &addresses, Some(&current), enough).await?;
        self.refreshed.fetch_add(1, Ordering::AcqRel);
        if let Some((address, topology)) = answer
            && let Err(error) = self.publish(&topology, &address)
        {
            return Err(vec![NodeFailure::new(address, error)]);
        }
        Ok(self.topology())
    }

    /// Returns every address to try, each once: the live members, starting at a random one, then
    /// the members marked down, then the seeds.
    pub(crate) fn addresses(&self, wanted: Wanted<'_>) -> Vec<String> {
        let topology = self.topology();
        let (live, down): (Vec<_>, Vec<_>) = topology
            .nodes()
            .iter()
            .partition(|node| node.status.is_live());
        let mut members: Vec<&str> = live.iter().map(|node| &*node.address).collect();
        if !members.is_empty() {
            let first = random() % members.len() as u64;
            members.rotate_left(usize::try_from(first).unwrap_or_default());
        }
        members.extend(down.iter().map(|node| &*node.address));
        members.extend(self.seeds.iter().map(String::as_str));
        let is_avoided = |address: &&str| Some(*address) == wanted.avoid;
        let mut addresses: Vec<String> = Vec::with_capacity(members.len());
        let wished = wanted.prefer.into_iter();
        let others = members
            .iter()
            .copied()
            .filter(|address| !is_avoided(address));
        let last = members.iter().copied().filter(is_avoided);
        for address in wished.chain(others).chain(last) {
            if !addresses.iter().any(|listed| listed == address) {
                addresses.push(address.to_owned());
            }
        }
        addresses
    }
}

/// Returns the `topology` from `address` with the client's key hasher, so that no source needs to
/// know the hasher.
pub(crate) fn with_key_hasher(
    topology: &Arc<Topology>,
    own: Option<CustomHash>,
    address: &str,
) -> Result<Arc<Topology>, SourceError> {
    // The topology of an embedded node already has the hash function.
    if own.is_some() || !topology.can_locate() {
        let algorithm = topology.partitioner().config().algorithm;
        let checked = algorithm.check_key_hasher(own);
        checked.map_err(|source| SourceError::Incompatible {
            address: address.to_owned(),
            source,
        })?;
    }
    Ok(match own {
        Some(own) => Arc::new(Topology::clone(topology).with_key_hasher(own)),
        None => Arc::clone(topology),
    })
}

/// Queries `addresses` in order and returns the first topology that is `enough`. The next request
/// starts as soon as the previous one has failed or is slow.
///
/// Returns `Ok(None)` if a node responded, but none had anything newer than `known`. An
/// incompatible cluster ends the search, because every node publishes the same topology.
pub(crate) async fn ask(
    source: &dyn TopologySource,
    addresses: &[String],
    known: Option<&Arc<Topology>>,
    enough: impl Fn(&Topology) -> bool,
) -> Result<Option<(String, Arc<Topology>)>, Vec<NodeFailure>> {
    let mut waiting = addresses.iter();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();
    let mut answered = false;
    let mut best: Option<(String, Arc<Topology>)> = None;
    loop {
        let done = if running.is_empty() {
            None
        } else {
            tokio::select! {
                done = running.next() => done,
                () = sleep(STAGGER), if waiting.len() > 0 => None,
            }
        };
        match done {
            Some((address, Ok(Some(topology)))) => {
                let topology: Arc<Topology> = topology;
                if enough(&topology) {
                    return Ok(Some((address, topology)));
                }
                answered = true;
                if best
                    .as_ref()
                    .is_none_or(|(_, best)| best.epoch() < topology.epoch())
                {
                    best = Some((address, topology));
                }
            }
            Some((_, Ok(None))) => {
                if known.is_some_and(|known| enough(known)) {
                    return Ok(None);
                }
                answered = true;
            }
            Some((address, Err(error))) => {
                tracing::debug!(address, %error, "no topology from this node");
                let incompatible = matches!(error, SourceError::Incompatible { .. });
                failures.push(NodeFailure::new(address, error));
                if incompatible {
                    return Err(failures);
                }
            }
            None => {}
        }
        if let Some(address) = waiting.next() {
            running.push(async move { (address.clone(), source.fetch(address, known).await) });
        } else if running.is_empty() {
            return if answered { Ok(best) } else { Err(failures) };
        }
    }
}

/// Returns a random number, which spreads clients over nodes. Like the backoff jitter, it
/// comes from the thread's `fastrand` generator, which a simulation seeds.
pub(crate) fn random() -> u64 {
    fastrand::u64(..)
}
