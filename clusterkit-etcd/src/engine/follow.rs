//! [`Follower`]: applies the log to the local state, and notices when etcd has lost entries or is a
//! copy.
//!
//! The same code handles the start, a broken watch and a compaction: it reads the current keys, and
//! then watches from that revision. So etcd's history is never needed. Watches can lose events or
//! stay silent, so the follower checks its count of entries against the version of `head`, and also
//! polls.

use std::sync::Arc;

use clusterkit_base::codec;
use clusterkit_base::engine::EngineError;
use clusterkit_core::id::LogIndex;
use clusterkit_core::text::describe;
use tokio::time::{sleep, timeout};

use super::blob::{self, ReadError};
use super::known::{Divergence, Replica};
use super::layout::{self, Blob, FORMAT, LastEntry, Position, Root, Snapshot, Stored, holds};
use super::recovery;
use super::shared::{Outcome, Shared};
use crate::client::messages::{
    Compare, CompareResult, EtcdId, KeyValue, RangeRequest, RequestOp, ResponseHeader, Target,
    TxnRequest, WatchCreateRequest,
};
use crate::client::{ErrorKind, Watch};

/// The maximum number of entries in one read.
const PAGE_ENTRIES: i64 = 1_024;

/// The interval between periodic polls, in heartbeats.
const POLL_HEARTBEATS: u32 = 10;

/// Once in this many polls, the follower checks whether etcd is full.
const SPACE_POLLS: u32 = 10;

/// The only writer of the local state.
pub(super) struct Follower {
    shared: Arc<Shared>,
    log: Replica,
    /// The revision of etcd at the last read.
    revision: i64,
    /// Whether the last read found a log without the key that records the id of its etcd cluster.
    is_unrecorded: bool,
    /// The outcomes of this process's entries that are not published yet.
    outcomes: Vec<(String, Outcome)>,
}

impl Follower {
    /// Reads the log after `position`, which is that of the local state, and publishes the first
    /// view.
    pub(super) async fn open(shared: Arc<Shared>, position: Position) -> Result<Self, EngineError> {
        let mut follower = Self {
            shared,
            log: Replica {
                position,
                ..Replica::default()
            },
            revision: 0,
            is_unrecorded: false,
            outcomes: Vec::new(),
        };
        let mut may_wait = true;
        loop {
            match follower
                .read()
                .await
                .and_then(|()| follower.check_cluster())
            {
                Ok(()) => break,
                Err(ReadError::Outdated) => {}
                Err(ReadError::Fatal(reason)) => return Err(EngineError::Fatal(reason.into())),
                Err(ReadError::Etcd(error)) => {
                    // Wait for a slow set-up here, because the next call of `open` would start the
                    // connection and the login from the beginning.
                    let is_slow =
                        matches!(error.kind, ErrorKind::Unreachable | ErrorKind::LoggingIn);
                    if is_slow
                        && std::mem::take(&mut may_wait)
                        && follower.shared.link.set_up().await
                    {
                        continue;
                    }
                    return Err(match error.kind {
                        ErrorKind::Authentication | ErrorKind::Permission => {
                            EngineError::Fatal(error.into())
                        }
                        _ => EngineError::Unavailable(error.into()),
                    });
                }
            }
        }
        follower.publish();
        Ok(follower)
    }

    /// Checks that the data directory can be used with this log.
    fn check_cluster(&self) -> Result<(), ReadError> {
        let context = &self.shared.context;
        let prefix = &self.shared.keys.prefix;
        let Some(own) = context.cluster else {
            return Ok(());
        };
        let found = self.log.root.as_ref().map(|root| root.value.cluster);
        if let Some(found) = found.filter(|found| *found != own) {
            return Err(ReadError::Fatal(format!(
                "the data directory belongs to cluster {own}, but the prefix {prefix:?} in etcd \
                 holds cluster {found}: check the endpoints, the prefix and the name of the \
                 cluster. If that cluster was formed by mistake, stop its nodes, delete the \
                 prefix, start the nodes of this one, and run `clusterkit recover`"
            )));
        }
        match context.state.state().cluster() {
            Some(_) => Ok(()),
            None => Err(ReadError::Fatal(format!(
                "the data directory belongs to cluster {own}, but the prefix {prefix:?} in etcd \
                 has no log: check the endpoints and the prefix. If etcd has lost its data, run \
                 `clusterkit recover` on another node of the cluster, then start this one"
            ))),
        }
    }

    /// Follows the log until that is impossible, and reports the failure.
    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut result = self.follow().await;
        loop {
            match result {
                Ok(()) | Err(ReadError::Outdated) => {}
                Err(ReadError::Etcd(error)) => {
                    tracing::debug!(%error, "reading the log in etcd again");
                    sleep(shared.context.heartbeat).await;
                }
                Err(ReadError::Fatal(reason)) => return shared.fail(reason),
            }
            result = self.read().await;
            if result.is_ok() {
                self.publish();
                result = self.follow().await;
            }
        }
    }

    /// Follows the log with a watch after a read, until another read is needed.
    async fn follow(&mut self) -> Result<(), ReadError> {
        let shared = Arc::clone(&self.shared);
        if self.log.divergence.is_some() {
            if !recovery::halt(&shared).await? {
                let _ = timeout(shared.link.timeout, shared.hurry.notified()).await;
            }
            return Ok(());
        }
        if self.is_unrecorded {
            record_home(&shared).await;
        }
        let request = WatchCreateRequest::puts(&shared.keys.log, self.revision + 1);
        let mut watch = shared.link.watch(&request).await?;
        // etcd may have been restored between the read and the watch.
        poll(&shared).await?;
        let Err(error) = tokio::select! {
            ended = self.apply_events(&mut watch) => ended,
            ended = monitor(&shared) => ended,
        };
        Err(error)
    }

    /// Brings the local state up to the head of the log, or finds that it has diverged.
    async fn read(&mut self) -> Result<(), ReadError> {
        let shared = Arc::clone(&self.shared);
        let keys = &shared.keys;
        let last = self.log.position.last.as_ref();
        let last = last.map_or_else(|| keys.barrier.clone(), |entry| keys.entry(&entry.name));
        let gets = [&keys.root, &keys.head, &keys.leader, &last, &keys.home];
        let gets = gets.map(|key| RequestOp::get(key));
        // The delete sends this transaction through etcd's log, so that the read cannot be stale. A
        // stale read would look like a restore.
        let txn = TxnRequest {
            success: [&gets[..], &[RequestOp::delete(&keys.barrier)]].concat(),
            ..TxnRequest::default()
        };
        let mut result = shared.link.send(&txn).await.result;
        if let Err(ErrorKind::OtherCluster(other)) = result.as_ref().map_err(|error| error.kind) {
            result = shared.link.send_to(Some(other), &txn).await.result;
        }
        let response = result?;
        let [root, head, leader, last, recorded] =
            [0, 1, 2, 3, 4].map(|at| response.kvs(at).first());
        let root = root.map(parse_root).transpose()?;
        let recorded = recorded
            .filter(|_| root.is_some())
            .map(parse_home)
            .transpose()?;
        let found = response.header.and_then(ResponseHeader::etcd);
        let home = self.home(root.as_ref().map(|root| &root.value), recorded, found);
        shared.link.set_home(home);
        let divergence = self.divergence(root.as_ref().map(|root| &root.value), head, last);
        // `recover` must not lose entries that exist only in a copy of the log, so those entries
        // are applied too.
        self.log.etcd = found;
        if divergence.is_none() {
            match (&root, head) {
                (Some(root), _) => self.read_entries(root, head).await?,
                (None, None) => {}
                (None, Some(_)) => {
                    return Err(format!("the key {:?} is missing from etcd", keys.root).into());
                }
            }
            self.log.leader = leader.map(Stored::parse).transpose()?;
        }
        // A node whose home is this etcd cluster may also find a log that was copied over its own
        // log.
        let original = [home, recorded]
            .into_iter()
            .flatten()
            .find(|candidate| found.is_some_and(|found| found != *candidate));
        self.log.divergence = match divergence {
            Some(Divergence::Foreign(_)) => divergence,
            _ => original.map(Divergence::Copied).or(divergence),
        };
        self.is_unrecorded = root.is_some() && recorded.is_none();
        self.log.root = root;
        self.revision = response.revision();
        Ok(())
    }

    /// Returns the home etcd cluster of this process, after it has read `root` and the id
    /// `recorded` from the etcd cluster `found`.
    fn home(
        &self,
        root: Option<&Root>,
        recorded: Option<EtcdId>,
        found: Option<EtcdId>,
    ) -> Option<EtcdId> {
        let state = self.shared.context.state.state();
        let is_recovered = root.is_some_and(|root| {
            state.cluster() == Some(root.cluster) && root.generation > state.generation()
        });
        let known = self.shared.link.home();
        let known = known.filter(|_| state.cluster().is_some() && !is_recovered);
        // An empty prefix, or a prefix with another cluster's log, says nothing about where this
        // node's log is.
        let is_own = state.cluster().is_none() || state.cluster() == root.map(|root| root.cluster);
        known.or_else(|| recorded.or(found).filter(|_| is_own))
    }

    /// Compares the log in etcd with the log that this process has applied. `last` is the key of
    /// the last applied entry.
    fn divergence(
        &self,
        root: Option<&Root>,
        head: Option<&KeyValue>,
        last: Option<&KeyValue>,
    ) -> Option<Divergence> {
        let state = self.shared.context.state.state();
        let position = &self.log.position;
        let cluster = state.cluster()?;
        let Some(root) = root else {
            return Some(Divergence::Reverted);
        };
        if root.cluster != cluster {
            return Some(Divergence::Foreign(root.cluster));
        }
        let is_continued = match self.needed_snapshot(root) {
            Some(snapshot) => snapshot.position.index >= position.index,
            None => {
                root.generation == state.generation()
                    && root.index(head) >= position.index
                    && last.map_or(0, |entry| entry.mod_revision) == position.revision()
            }
        };
        if !is_continued {
            Some(Divergence::Reverted)
        } else {
            None
        }
    }

    /// Returns the snapshot, if the retained entries do not continue the local state.
    fn needed_snapshot<'a>(&self, root: &'a Root) -> Option<&'a Snapshot> {
        let generation = self.shared.context.state.state().generation();
        let position = &self.log.position;
        let is_trimmed = root.generation == generation && root.segment > position.segment + 1;
        let is_needed = position.index == 0 || root.generation > generation || is_trimmed;
        root.snapshot.as_ref().filter(|_| is_needed)
    }

    /// Applies everything up to `head`.
    async fn read_entries(
        &mut self,
        root: &Stored<Root>,
        head: Option<&KeyValue>,
    ) -> Result<(), ReadError> {
        let shared = Arc::clone(&self.shared);
        let keys = &shared.keys;
        let index = root.value.index(head);
        if let Some(snapshot) = self.needed_snapshot(&root.value) {
            let current = [holds(&keys.root, Some(root))];
            let bytes = blob::read(&shared, self.log.etcd, &snapshot.blob, &current).await?;
            let decode = move || codec::decode_state("the snapshot in etcd", &bytes);
            let state = shared.context.execution.run(decode).await?;
            let state = state.map_err(|error| describe(&error))?;
            shared.begin_applying();
            shared.context.state.restore(state);
            self.log.position = snapshot.position.clone();
        }
        let Some(head) = head else { return Ok(()) };
        while self.log.position.revision() < head.mod_revision {
            let position = &self.log.position;
            let current = self.includes(Some(root), head);
            let range = RangeRequest {
                key: keys.entry(&layout::name(position.segment, "")).into(),
                ..RangeRequest::prefix(&keys.entries)
            };
            let page = range.since(position.revision() + 1, PAGE_ENTRIES);
            let txn = TxnRequest {
                compare: current.clone(),
                success: vec![RequestOp::range(page)],
                failure: Vec::new(),
            };
            let response = shared.link.send_large(self.log.etcd, &txn).await?;
            if !response.succeeded {
                return Err(ReadError::Outdated);
            }
            let page = response.kvs(0);
            let wanted = page.partition_point(|entry| entry.mod_revision <= head.mod_revision);
            if wanted == 0 {
                break;
            }
            for entry in &page[..wanted] {
                self.apply(entry, &current).await?;
            }
        }
        match self.log.position.index {
            applied if applied == index => Ok(()),
            applied => Err(ReadError::Fatal(format!(
                "the log below {:?} in etcd is damaged: it should end at index {index}, but its \
                 entries end at {applied}",
                keys.prefix
            ))),
        }
    }

    /// Returns the comparisons that ensure that a read sees the applied log, and all entries up to
    /// `head`.
    fn includes(&self, root: Option<&Stored<Root>>, head: &KeyValue) -> Vec<Compare> {
        let keys = &self.shared.keys;
        let mut compare = keys.guard(root, &self.log.position);
        let before = Target::ModRevision(head.mod_revision - 1);
        compare.push(Compare::new(&keys.head, CompareResult::Greater, before));
        compare
    }

    async fn apply_events(&mut self, watch: &mut Watch) -> Result<!, ReadError> {
        let shared = Arc::clone(&self.shared);
        let keys = &shared.keys;
        loop {
            let events = watch.next().await?;
            for revision in events.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                let find = |key: &str| revision.iter().find(|event| event.key == key.as_bytes());
                let is_entry = |event: &&KeyValue| event.key.starts_with(keys.entries.as_bytes());
                let root = self
                    .log
                    .root
                    .as_ref()
                    .filter(|_| find(&keys.root).is_none());
                let root = root.ok_or(ReadError::Outdated)?;
                let next = self.log.position.index + 1;
                match (revision.iter().find(is_entry), find(&keys.head)) {
                    (None, None) => {}
                    (Some(entry), Some(head)) if root.value.index(Some(head)) == next => {
                        let current = self.includes(Some(root), head);
                        self.apply(entry, &current).await?;
                    }
                    _ => return Err(ReadError::Outdated),
                }
                if let Some(leader) = find(&keys.leader) {
                    self.log.leader = Some(Stored::parse(leader)?);
                }
            }
            self.publish();
        }
    }

    /// Applies the next entry. Dropping the future changes nothing.
    async fn apply(&mut self, entry: &KeyValue, current: &[Compare]) -> Result<(), ReadError> {
        let shared = &self.shared;
        let (segment, id) = shared.keys.parse_entry(&entry.key).ok_or_else(|| {
            let key = String::from_utf8_lossy(&entry.key);
            format!("the key {key:?} in etcd is not an entry of the log")
        })?;
        // A command begins with the version byte of its encoding.
        let command = match entry.value.first() {
            Some(b'{') => {
                let blob = Stored::<Blob>::parse(entry)?.value;
                blob::read(shared, self.log.etcd, &blob, current)
                    .await?
                    .into()
            }
            _ => entry.value.clone(),
        };
        let index = self.log.position.index + 1;
        shared.begin_applying();
        let outcome = shared.context.state.apply(LogIndex(index), &command);
        let outcome = outcome.map_err(|error| error.to_string())?;
        if id.starts_with(&shared.process) {
            self.outcomes.push((id.to_owned(), outcome));
        }
        self.log.position = Position {
            index,
            bytes: self.log.position.bytes + command.len() as u64,
            segment,
            last: Some(LastEntry {
                name: layout::name(segment, id),
                revision: entry.mod_revision,
            }),
        };
        Ok(())
    }

    fn publish(&mut self) {
        let shared = &self.shared;
        let was_halted = shared.known().is_halted();
        shared.publish(self.log.clone());
        for (id, outcome) in self.outcomes.drain(..) {
            shared.resolve(&id, outcome);
        }
        match (was_halted, shared.known().halt(&shared.keys.prefix)) {
            (false, Some(reason)) => tracing::error!(reason, "the control plane has halted"),
            (true, None) => tracing::info!("the control plane has recovered"),
            _ => {}
        }
    }
}

/// Polls until the watch has missed something.
async fn monitor(shared: &Shared) -> Result<!, ReadError> {
    let interval = shared.context.heartbeat * POLL_HEARTBEATS;
    let mut polls = 0;
    loop {
        let _ = timeout(interval, shared.hurry.notified()).await;
        let index = poll(shared).await?;
        let applied = shared.until(|known| known.log.position.index >= index);
        let limit = shared.link.extended(shared.link.timeout / 2);
        if timeout(limit, applied).await.is_err() {
            return Err(ReadError::Outdated);
        }
        polls = (polls + 1) % SPACE_POLLS;
        if polls == 0 || shared.link.is_full() {
            check_space(shared).await;
        }
    }
}

/// Returns the index of the head, if nothing but entries has changed.
async fn poll(shared: &Shared) -> Result<u64, ReadError> {
    let keys = &shared.keys;
    let known = shared.known();
    let leader = holds(&keys.leader, known.log.leader.as_ref());
    let txn = TxnRequest {
        compare: [shared.guard(&known), vec![leader]].concat(),
        success: vec![RequestOp::get(&keys.head)],
        failure: Vec::new(),
    };
    let response = shared.link.send(&txn).await.result?;
    let root = known.log.root.as_ref();
    let head = response.kvs(0).first();
    if response.succeeded {
        Ok(root.map_or(0, |root| root.value.index(head)))
    } else {
        Err(ReadError::Outdated)
    }
}

/// Finds out whether etcd is full, without writing: a full etcd rejects every transaction that
/// contains a put, even if the put would not run.
async fn check_space(shared: &Shared) {
    let barrier = &shared.keys.barrier;
    let txn = TxnRequest {
        compare: vec![layout::written_at(barrier, -1)],
        success: vec![RequestOp::put(barrier, "")],
        failure: Vec::new(),
    };
    if shared.link.send(&txn).await.result.is_ok() {
        shared.link.has_space();
    }
}

/// Records in etcd the id of the etcd cluster that has the log, unless another node has done so.
/// After a failure, this is retried after the next read.
async fn record_home(shared: &Shared) {
    let key = &shared.keys.home;
    let known = shared.known();
    if let Some(home) = shared.link.home().filter(|_| !known.is_halted()) {
        let txn = TxnRequest {
            compare: [shared.guard(&known), vec![layout::written_at(key, 0)]].concat(),
            success: vec![RequestOp::put(key, home.to_string())],
            failure: Vec::new(),
        };
        let _ = shared.link.attempt(&txn, shared.link.timeout).await;
    }
}

fn parse_home(kv: &KeyValue) -> Result<EtcdId, String> {
    EtcdId::parse(&kv.value).ok_or_else(|| {
        let key = String::from_utf8_lossy(&kv.key);
        format!("the key {key:?} in etcd is not a hexadecimal cluster id")
    })
}

fn parse_root(kv: &KeyValue) -> Result<Stored<Root>, String> {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Versioned {
        format: u32,
    }
    match Stored::<Versioned>::parse(kv)?.value.format {
        FORMAT => Stored::parse(kv),
        found => Err(format!(
            "the log in etcd has format {found}, this build reads format {FORMAT}"
        )),
    }
}
