//! The load for nodes without `kv`: [`CustomData`] writes through every node, and [`Readers`] query every node for the
//! partitions of keys and for its events.
//!
//! Only the endpoints of ClusterKit are used, so the nodes can run any application.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clusterkit_core::id::{Epoch, LogIndex};
use clusterkit_http::Method;
use clusterkit_http::api::compat::KeyDocument;
use clusterkit_http::api::v1::EventsDocument;
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest};
use clusterkit_http::query::escape;
use tokio::task::JoinSet;

use super::writer::Destination;

/// Pause of a reader between two rounds.
const READ_EVERY: Duration = Duration::from_millis(50);
/// Timeout for one request of a reader.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of different keys that the readers ask for.
const KEYS: u64 = 64;
/// Number of responses that a node must give before its lookups count as continued.
const LOOKUPS: u64 = 10;

/// The custom data of a cluster.
#[derive(Debug)]
pub(super) struct CustomData {
    addresses: Vec<String>,
    next: AtomicUsize,
    http: HttpClient,
}

impl CustomData {
    /// Writes through the nodes at `addresses`, in turn.
    pub(super) fn new(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            next: AtomicUsize::new(0),
            http: HttpClient::default(),
        }
    }
}

impl Destination for CustomData {
    /// A cluster accepts 4,096 keys. Four workers write them in no less than two and a half minutes.
    const PACE: Duration = Duration::from_millis(150);

    /// Tries the next node if one cannot be reached, because nothing was sent then.
    async fn put(&self, key: &str, value: &[u8], timeout: Duration) -> anyhow::Result<()> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let nodes = self.addresses.iter().cycle();
        for address in nodes
            .skip(first % self.addresses.len())
            .take(self.addresses.len())
        {
            let request = HttpRequest::new(Method::Put, format!("/v1/data/{}", escape(key)));
            let request = request.body(value.to_vec()).timeout(timeout);
            match self.http.send(address, request).await {
                Err(HttpError::Unreachable { .. }) => {}
                response => {
                    response?.require_success(address)?;
                    return Ok(());
                }
            }
        }
        bail!("no node can be reached")
    }
}

/// Tasks that read from every node until they are dropped.
#[derive(Debug)]
pub(super) struct Readers {
    seen: Arc<Mutex<Seen>>,
    _tasks: JoinSet<()>,
}

/// The responses so far.
#[derive(Debug, Default)]
struct Seen {
    nodes: BTreeMap<String, Progress>,
    /// The partition of each key, as the first response named it.
    partitions: BTreeMap<String, String>,
    /// The log index and the epoch of each event, as the first response gave them.
    events: Vec<(LogIndex, Epoch)>,
    /// The first wrong response, or missing response of a node that was not away.
    wrong: Option<String>,
}

/// What one node has answered.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    lookups: u64,
    events: usize,
    /// Whether the node may be unavailable, because the scenario restarts it.
    is_away: bool,
}

impl Readers {
    /// Reads from these nodes, each with its id and its address.
    pub(super) fn start(nodes: impl Iterator<Item = (String, String)>) -> Self {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let mut tasks = JoinSet::new();
        for (id, address) in nodes {
            lock(&seen).nodes.insert(id.clone(), Progress::default());
            tasks.spawn(read_on(id, address, Arc::clone(&seen)));
        }
        Self {
            seen,
            _tasks: tasks,
        }
    }

    /// Sets whether `id` may be unavailable.
    pub(super) fn set_away(&self, id: &str, is_away: bool) {
        if let Some(node) = lock(&self.seen).nodes.get_mut(id) {
            node.is_away = is_away;
        }
    }

    /// Returns the current progress of every node.
    pub(super) fn progress(&self) -> BTreeMap<String, Progress> {
        lock(&self.seen).nodes.clone()
    }

    /// Checks that no response was wrong, and that every node has answered more lookups since `before`
    /// and has shown all events, with new ones among them.
    pub(super) fn check_continued(
        &self,
        before: &BTreeMap<String, Progress>,
    ) -> anyhow::Result<()> {
        let seen = lock(&self.seen);
        if let Some(wrong) = &seen.wrong {
            bail!("{wrong}");
        }
        for (id, now) in &seen.nodes {
            let before = before.get(id).copied().unwrap_or_default();
            let lookups = now.lookups - before.lookups;
            ensure!(lookups >= LOOKUPS, "{id} has answered {lookups} lookups");
            let (shown, all) = (now.events, seen.events.len());
            ensure!(shown == all, "{id} has shown {shown} of {all} events");
            ensure!(shown > before.events, "{id} has shown no new event");
        }
        Ok(())
    }
}

async fn read_on(id: String, address: String, seen: Arc<Mutex<Seen>>) {
    let http = HttpClient::default();
    for number in 0..u64::MAX {
        let before = lock(&seen).nodes.get(&id).copied().unwrap_or_default();
        let key = format!("key-{}", number % KEYS);
        let answers = ask(&http, &address, &key, before.events).await;
        lock(&seen).add_unless_away(&id, &key, before, answers);
        tokio::time::sleep(READ_EVERY).await;
    }
}

/// Asks one node for the partition of `key`, and for the events after the first `known` ones.
async fn ask(
    http: &HttpClient,
    address: &str,
    key: &str,
    known: usize,
) -> anyhow::Result<(KeyDocument, EventsDocument)> {
    let lookup = HttpRequest::get(format!("/partitions/key?key={key}")).timeout(READ_TIMEOUT);
    let events = HttpRequest::get(format!("/v1/events?after={known}&limit=1000"));
    Ok((
        http.json(address, lookup).await?,
        http.json(address, events.timeout(READ_TIMEOUT)).await?,
    ))
}

impl Seen {
    /// Records the responses of the node `id`. `before` is its progress when it was asked.
    fn add_unless_away(
        &mut self,
        id: &str,
        key: &str,
        before: Progress,
        answers: anyhow::Result<(KeyDocument, EventsDocument)>,
    ) {
        let added = answers.and_then(|(found, page)| self.add(id, key, &found, &page));
        let is_away = before.is_away || self.nodes.get(id).is_some_and(|node| node.is_away);
        if let Err(error) = added
            && !is_away
        {
            self.wrong.get_or_insert_with(|| format!("{id}: {error:#}"));
        }
    }

    /// Compares the responses of the node `id` with those of the other nodes.
    fn add(
        &mut self,
        id: &str,
        key: &str,
        found: &KeyDocument,
        page: &EventsDocument,
    ) -> anyhow::Result<()> {
        let node = self.nodes.get_mut(id).context("the node is not known")?;
        ensure!(found.primary.is_some(), "`{key}` has no primary");
        let partition = &found.partition.id;
        let first = self.partitions.entry(key.to_owned());
        let first = first.or_insert_with(|| partition.clone());
        ensure!(
            first == partition,
            "`{key}` is in {partition}, but another response named {first}"
        );
        node.lookups += 1;
        for event in &page.events {
            let next = node.events + 1;
            ensure!(
                usize::try_from(event.seq.0)? == next,
                "event {} follows, expected {next}",
                event.seq
            );
            let this = (event.index, event.epoch);
            match self.events.get(node.events) {
                None => self.events.push(this),
                Some(other) => ensure!(
                    *other == this,
                    "event {next} has (log index, epoch) {this:?}, on another node {other:?}"
                ),
            }
            node.events = next;
        }
        Ok(())
    }
}

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}
