//! Bookmarks: texts of bounded length that stand for a cursor, for headers and URLs.
//!
//! A cursor with thousands of independent positions cannot be compressed to such a length. So the
//! cluster keeps a recent cursor, the *base*, and the bookmark contains the key of the base and the
//! positions that differ from it. When those positions no longer fit, the cursor becomes the next
//! base. The subscribers of a node read at the same ticks, so they mostly share their bases.
//!
//! Each base is kept by the replicas of one partition, which is called its *home*. A base is not in
//! any log, so that reading a feed writes no data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::cluster::{Node, Topology};
use clusterkit::id::{PartitionId, RaftId};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cursor::{Base, Bookmark};
use super::sources::FETCH_TIMEOUT;
use super::{Cursor, Feeds, RETRY_BACKOFF};
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::machine::bases::{BaseKey, CHAIN_MAX, Segment};
use crate::net::queries::{Query, QueryReply};
use crate::store::PAGE_BYTES;

/// The lower bound of a bookmark's length limit. It has room for a key and a few positions.
const LENGTH_MIN: usize = 64;

/// A lower bound: each position takes more than this many characters in a bookmark.
const POSITION_MIN_CHARS: usize = 2;

/// How many decoded bases a node offers to its subscribers.
const RECENT_MAX: usize = 8;

/// A chain that is older than this gets no further base, because a chain is evicted as a whole.
const CHAIN_AGE_MAX_MS: u64 = 60_000;

/// How long a slow disk may delay a bookmark.
const FILE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the live nodes that keep the bases of `home`.
fn holders(topology: &Topology, home: PartitionId) -> impl Iterator<Item = &Node> {
    let exists = home.value() < topology.partition_count();
    exists
        .then(|| topology.write_set(home))
        .into_iter()
        .flatten()
}

impl Feeds {
    /// Returns a bookmark of `cursor`. `base` is the base of the subscriber's previous bookmark.
    pub(super) async fn bookmark(
        &self,
        cursor: &Cursor,
        base: &mut Option<Arc<Base>>,
        max_len: usize,
    ) -> Result<String, Error> {
        if base.is_none() {
            let text = cursor.to_string();
            if text.len() <= max_len {
                return Ok(text);
            }
        }
        // Every event repeats the positions that differ from the base, so they get only a part of
        // the allowed length.
        let max_len = LENGTH_MIN.max(max_len / 4);
        let relative_to = |base: &Base| {
            let changed = cursor.changed_since(&base.cursor, max_len / POSITION_MIN_CHARS)?;
            let text = Bookmark {
                base: Some(base.key),
                changed,
            }
            .to_string();
            if text.len() <= max_len && self.machine.bases.chain(base.key).is_some() {
                Some(text)
            } else {
                None
            }
        };
        if let Some(text) = base.as_deref().and_then(relative_to) {
            return Ok(text);
        }
        let mut partition = base.as_ref().map_or(PartitionId(0), |base| base.key.home);
        let rebasing = async {
            // Held during the replication, so that other subscribers wait for this base and create
            // none of their own.
            let mut recent = self.recent_bases.lock().await;
            loop {
                for shared in recent.iter() {
                    if let Some(text) = relative_to(shared) {
                        *base = Some(Arc::clone(shared));
                        return text;
                    }
                }
                let mut segment = self.next_segment(cursor, recent.front().map(Arc::as_ref));
                partition = segment.key.home;
                while !self.replicate_base(&segment).await {
                    sleep(RETRY_BACKOFF).await;
                    // The holders may have evicted the chain.
                    if segment.parent.is_some() {
                        segment = self.next_segment(cursor, None);
                    }
                }
                let key = segment.key;
                let cursor = cursor.clone();
                recent.truncate(RECENT_MAX - 1);
                recent.push_front(Arc::new(Base { key, cursor }));
            }
        };
        let text = tokio::select! {
            biased;
            text = timeout(WAIT_TIMEOUT, Box::pin(rebasing)) => text.ok(),
            () = self.host.node().left() => None,
        };
        text.ok_or(Error::TooOld { partition })
    }

    /// Returns the segment that stores `cursor`. It extends the chain of `last` while that chain is
    /// short and young, and otherwise begins a new chain.
    fn next_segment(&self, cursor: &Cursor, last: Option<&Base>) -> Arc<Segment> {
        let bases = &self.machine.bases;
        let node = self.host.node();
        let topology = node.topology();
        // Each node prefers a partition of its own, which spreads the bases over the cluster.
        let rank = |home: &PartitionId| {
            let count = holders(&topology, *home).count();
            (
                count.min(topology.replication_factor() as usize),
                topology.is_primary(*home),
            )
        };
        let child = last.and_then(|last| {
            let chain = bases.chain(last.key)?;
            let bytes: usize = chain.iter().map(|segment| segment.text.len()).sum();
            let is_short = chain.len() < CHAIN_MAX && bytes < 3 * chain[0].text.len();
            let changed = cursor.changed_since(&last.cursor, cursor.positions.len() / 2)?;
            let is_young = node.wall().value().saturating_sub(last.key.stamp) < CHAIN_AGE_MAX_MS;
            if is_short && is_young {
                Some((last.key, changed))
            } else {
                None
            }
        });
        let (mut key, parent, text) = if let Some((parent, changed)) = child {
            (parent, Some(parent), changed.to_string())
        } else {
            let key = BaseKey {
                stamp: bases.next_stamp(node.wall().value()),
                home: topology
                    .partitions()
                    .max_by_key(rank)
                    .unwrap_or(PartitionId(0)),
                hash: 0,
            };
            (key, None, cursor.to_string())
        };
        key.hash = xxh3_64_with_seed(text.as_bytes(), key.hash);
        Arc::new(Segment { key, parent, text })
    }

    /// Sends `segment` to its holders. Returns whether another node now has the segment's chain, or
    /// the copy on this node is enough.
    async fn replicate_base(&self, segment: &Arc<Segment>) -> bool {
        let topology = self.host.node().topology();
        let home = segment.key.home;
        let send = async |node| {
            if self.send_bases(node, vec![Arc::clone(segment)]).await? {
                return Some(true);
            }
            self.send_bases(node, self.machine.bases.chain(segment.key)?)
                .await
        };
        let sending = join_all(self.other_holders(home).into_iter().map(send));
        // `keep_bases` is polled first, because `send` needs the segment in memory.
        let (_, kept) = tokio::join!(biased; self.keep_bases(vec![Arc::clone(segment)]), sending);
        // Below `min_in_sync`, an eligible replica may take over without ever hearing from this
        // node.
        let may_be_alone = self
            .host
            .view()
            .partition(home)
            .is_some_and(|record| !record.is_below_min_in_sync());
        kept.contains(&Some(true)) || (kept.is_empty() && topology.is_primary(home) && may_be_alone)
    }

    fn other_holders(&self, home: PartitionId) -> Vec<RaftId> {
        let me = self.host.node().node_id();
        let topology = self.host.node().topology();
        let others = holders(&topology, home).filter(|node| node.id != *me);
        others.map(|node| node.raft_id).collect()
    }

    /// Returns the result of [`Self::keep_bases`] on `node`, if it has responded.
    async fn send_bases(&self, node: RaftId, segments: Vec<Arc<Segment>>) -> Option<bool> {
        let query = Query::KeepBases(segments);
        // A dead node must not delay the other holders: this node may be about to leave.
        let reply = tokio::select! {
            biased;
            reply = self.peers.query(node, &query, FETCH_TIMEOUT) => reply?,
            () = self.host.wait_until(|view| !view.is_live(node)) => return None,
        };
        Some(matches!(reply, QueryReply::Kept(true)))
    }

    /// Stores `segments`. Returns whether this node has the whole chain of the last segment.
    pub(crate) async fn keep_bases(&self, mut segments: Vec<Arc<Segment>>) -> bool {
        let last = segments.last().map(|segment| segment.key);
        segments.retain(|segment| self.machine.bases.insert(segment));
        if let Some(disk) = self.disk.clone().filter(|_| !segments.is_empty()) {
            let machine = Arc::clone(&self.machine);
            let saving = async {
                let mut tail = Arc::clone(&self.bases_file).lock_owned().await;
                let save = move || match disk.save_bases(&machine.bases, &segments, tail.take()) {
                    Ok(end) => *tail = end,
                    Err(error) => tracing::warn!(%error, "could not write the file of bookmarks"),
                };
                self.host.execution.run(save).await
            };
            let _ = timeout(FILE_TIMEOUT, saving).await;
        }
        last.is_some_and(|key| self.machine.bases.chain(key).is_some())
    }

    /// Returns the cursor that the bookmark `text` stands for.
    pub(crate) async fn resolve_bookmark(&self, text: &str) -> Result<Cursor, Error> {
        let Bookmark { base, changed } = text.parse()?;
        let Some(key) = base else {
            return Ok(changed);
        };
        let mut cursor = Cursor::default();
        for segment in self.find_chain(key).await? {
            let part: Cursor = segment.text.parse()?;
            if segment.parent.is_none() {
                cursor = part;
            } else {
                cursor.update(&part);
            }
        }
        cursor.update(&changed);
        Ok(cursor)
    }

    async fn find_chain(&self, key: BaseKey) -> Result<Vec<Arc<Segment>>, Error> {
        if let Some(chain) = self.machine.bases.chain(key) {
            return Ok(chain);
        }
        let node = self.host.node();
        let partition = key.home;
        let exists = partition.value() < node.topology().partition_count();
        let mut is_gone = node.is_ready() && (!exists || node.primary(partition).is_some());
        let _slot = self.fetches.acquire().await;
        for holder in self.other_holders(partition) {
            match self
                .peers
                .query(holder, &Query::Base(key), FETCH_TIMEOUT)
                .await
            {
                Some(QueryReply::Base(chain)) => return Ok(chain),
                reply => is_gone &= reply.is_some(),
            }
        }
        Err(if is_gone {
            Error::CursorExpired { partition }
        } else {
            Error::TooOld { partition }
        })
    }

    /// Sends the bases on this node to each holder that is new, has restarted or was down.
    pub(crate) async fn hand_over_bases(self: Arc<Self>) {
        let node = self.host.node();
        let mut supplied = BTreeSet::new();
        loop {
            let topology = node.topology();
            let mut all = BTreeSet::new();
            for home in self.machine.bases.homes() {
                let others = holders(&topology, home).filter(|other| other.id != *node.node_id());
                all.extend(others.map(|other| (home, other.raft_id, other.incarnation)));
            }
            supplied.retain(|holder| all.contains(holder));
            for holder @ (home, to, _) in &all - &supplied {
                if self.send_home(to, home).await.is_some() {
                    supplied.insert(holder);
                }
            }
            let changed = node.changed(topology.epoch());
            if supplied == all {
                changed.await;
            } else {
                // Retry soon: once a holder that was starting is in sync, this node may be stopped
                // at once.
                let _ = timeout(RETRY_BACKOFF, changed).await;
            }
        }
    }

    /// Sends all bases of `home` to `node`, in pages. Returns `None` if it has not responded.
    async fn send_home(&self, node: RaftId, home: PartitionId) -> Option<()> {
        let mut left = self.machine.bases.segments();
        left.retain(|segment| segment.key.home == home);
        while !left.is_empty() {
            let mut page = Vec::new();
            let mut bytes = 0;
            while bytes < PAGE_BYTES
                && let Some(segment) = left.pop()
            {
                bytes += segment.size();
                page.push(segment);
            }
            self.send_bases(node, page).await?;
        }
        Some(())
    }
}
