//! [`Feed`]: one subscription, which fetches changes in rounds and decodes them. `sources` runs a
//! round.

use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::PartitionId;
use clusterkit_base::codec::{CodecError, value};
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::time::Instant;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use super::cursor::Base;
use super::sources::{Round, Seen};
use super::{Cursor, Feeds};
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::machine::history::Record;
use crate::position::Position;

/// The time between two rounds of a subscriber that keeps up. Under load, it thus gets changes in
/// batches.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// The approximate number of rounds that all subscribers of a node together run in one interval.
/// With more subscribers, each one gets fewer rounds.
const ROUNDS_MAX: usize = 4;
const INTERVALS_MAX: u32 = 10;

/// A committed operation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ChangeEvent<Op, Answer> {
    /// Its partition.
    pub partition: PartitionId,
    /// Its position in the log of that partition.
    pub position: Position,
    /// See [`Write::time`](crate::Write::time).
    pub time: UnixMillis,
    /// The operation.
    pub op: Op,
    /// The value that `apply` returned, or `None` if `apply` panicked.
    pub answer: Option<Answer>,
}

/// A subscription to the change feed of one state: see [`Replica::feed`](crate::Replica::feed).
#[doc(alias("watch", "CDC"))]
pub struct Feed<Op, Answer> {
    subscriber: Subscriber,
    types: PhantomData<fn() -> (Op, Answer)>,
}

impl<Op, Answer> fmt::Debug for Feed<Op, Answer> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").finish_non_exhaustive()
    }
}

impl<Op, Answer> Feed<Op, Answer>
where
    Op: DeserializeOwned + Send + Sync + 'static,
    Answer: DeserializeOwned + Send + Sync + 'static,
{
    /// Restricts the feed to the changes for which `keeps` is true, in addition to any earlier
    /// filters. That is faster than skipping the other changes after [`Self::next`].
    #[must_use]
    pub fn filter(
        mut self,
        keeps: impl Fn(&ChangeEvent<Op, Answer>) -> bool + Send + Sync + 'static,
    ) -> Self {
        let earlier = self.subscriber.keeps;
        let keeps = move |partition, record: &Record| {
            earlier
                .as_ref()
                .is_none_or(|filter| filter(partition, record))
                && match record
                    .decoded
                    .get()
                    .and_then(|decoded| decoded.downcast_ref())
                {
                    Some(change) => keeps(change),
                    // A change that cannot be decoded is kept, so that `next` reports the error.
                    None => decode(partition, record).map_or(true, |change| keeps(&change)),
                }
        };
        self.subscriber
            .ready
            .retain(|entry| keeps(entry.0, &entry.1));
        self.subscriber.keeps = Some(Box::new(keeps));
        self
    }

    /// Waits for the next change. Returns `None` once this node has stopped. A partition that
    /// cannot be reached is waited for, while the others continue.
    ///
    /// # Errors
    /// [`Error::CursorExpired`] when the subscriber has fallen behind the history, or the cluster
    /// was restored. [`Error::Store`] when this build cannot decode the change. The feed does not
    /// advance past either error.
    ///
    /// # Cancel safety
    /// Dropping the future loses no change.
    pub async fn next(&mut self) -> Result<Option<Arc<ChangeEvent<Op, Answer>>>, Error> {
        let subscriber = &mut self.subscriber;
        loop {
            if let Some((partition, record)) = subscriber.ready.front() {
                let change =
                    decode(*partition, record).map_err(|error| Error::Store(error.into()))?;
                subscriber.cursor.set(*partition, record.at);
                subscriber.ready.pop_front();
                return Ok(Some(change));
            }
            if !Box::pin(subscriber.refill()).await? {
                return Ok(None);
            }
        }
    }

    /// Returns the cursor after the last change that [`Self::next`] has returned.
    #[must_use]
    pub const fn cursor(&self) -> &Cursor {
        &self.subscriber.cursor
    }

    /// Returns a text for [`Self::cursor`] that fits into a header or a URL, however many
    /// partitions there are. [`Replica::resolve_bookmark`](crate::Replica::resolve_bookmark) reads
    /// it on any node.
    ///
    /// The text has at most `max_len` characters; a `max_len` below 64 counts as 64. It is the
    /// cursor's own text if that fits. Otherwise it refers to a cursor that the cluster keeps in
    /// bounded memory.
    ///
    /// # Errors
    /// [`Error::TooOld`] when the cursor that the text refers to could not be replicated within 5
    /// s, or before this node stopped.
    ///
    /// # Cancel safety
    /// Dropping the future does not move the cursor.
    pub async fn bookmark(&mut self, max_len: usize) -> Result<String, Error> {
        let Subscriber {
            feeds,
            cursor,
            base,
            ..
        } = &mut self.subscriber;
        feeds.bookmark(cursor, base, max_len).await
    }
}

fn decode<Op, Answer>(
    partition: PartitionId,
    record: &Record,
) -> Result<Arc<ChangeEvent<Op, Answer>>, CodecError>
where
    Op: DeserializeOwned + Send + Sync + 'static,
    Answer: DeserializeOwned + Send + Sync + 'static,
{
    if let Some(Ok(change)) = record
        .decoded
        .get()
        .map(|decoded| Arc::clone(decoded).downcast())
    {
        return Ok(change);
    }
    let answer = if !record.answer.is_empty() {
        Some(value::decode("answer", &record.answer))
    } else {
        None
    };
    let change = Arc::new(ChangeEvent {
        partition,
        position: record.at,
        time: record.time,
        op: value::decode("operation", &record.op)?,
        answer: answer.transpose()?,
    });
    drop(record.decoded.set(Arc::clone(&change) as _));
    Ok(change)
}

type Filter = Box<dyn Fn(PartitionId, &Record) -> bool + Send + Sync>;

/// The part of a feed that does not know the application's types.
struct Subscriber {
    feeds: Arc<Feeds>,
    /// Counts the subscribers of this node.
    all: Arc<()>,
    state: usize,
    cursor: Cursor,
    /// The base that the last bookmark refers to.
    base: Option<Arc<Base>>,
    keeps: Option<Filter>,
    /// The changes that the last round has found. `reached` has the positions after all of them.
    ready: VecDeque<(PartitionId, Arc<Record>)>,
    reached: Vec<(PartitionId, Position)>,
    expired: Option<PartitionId>,
    /// The earliest time of the next round, and the change counters of which one must advance
    /// before it.
    next_round: (Instant, Option<Seen>),
    /// The index of the partition with which the next round begins, so that no partition starves
    /// behind a busy one.
    turn: usize,
}

impl Subscriber {
    /// Runs the next round, once it is due. Returns false if the node has stopped.
    async fn refill(&mut self) -> Result<bool, Error> {
        for (partition, position) in self.reached.drain(..) {
            self.cursor.set(partition, position);
        }
        if let Some(partition) = self.expired {
            return Err(Error::CursorExpired { partition });
        }
        let feeds = &self.feeds;
        let (not_before, seen) = &self.next_round;
        let due = async {
            match not_before.saturating_since(feeds.host.now()) {
                Duration::ZERO => tokio::task::yield_now().await,
                pause => tokio::time::sleep(pause).await,
            }
            if let Some(seen) = seen {
                feeds.await_news(self.state, seen).await;
            }
        };
        tokio::select! {
            biased;
            () = feeds.host.node().left() => return Ok(false),
            () = due => {}
        }
        self.run_round().await;
        Ok(true)
    }

    async fn run_round(&mut self) {
        let positions = self.cursor.positions.iter();
        let mut wanted: Vec<_> = positions.map(|entry| (entry.0, Some(entry.1))).collect();
        wanted.rotate_left(self.turn);
        let round = self.feeds.fetch_round(self.state, wanted).await;
        let Round {
            changes,
            expired,
            unserved,
            has_more,
            seen,
        } = round;
        self.turn = (self.turn + changes.len()) % self.cursor.positions.len();
        // Iterate by reference: dropping each record immediately would be a memory barrier, so the
        // cache misses of the filter would not overlap.
        for &(partition, position, ref records) in &changes {
            self.reached.push((partition, position));
            let keeps = self.keeps.as_deref();
            let kept = records
                .iter()
                .filter(|record| keeps.is_none_or(|keeps| keeps(partition, record)));
            self.ready
                .extend(kept.map(|record| (partition, Arc::clone(record))));
        }
        // The order within each partition is kept: the sort is stable, and the time of a partition
        // never decreases.
        self.ready
            .make_contiguous()
            .sort_by_cached_key(|entry| entry.1.time);
        self.expired = expired;
        let intervals = (Arc::strong_count(&self.all) - 1).div_ceil(ROUNDS_MAX);
        let intervals =
            u32::try_from(intervals).map_or(INTERVALS_MAX, |count| count.min(INTERVALS_MAX));
        self.next_round = if has_more {
            (self.feeds.host.now(), None)
        } else {
            (
                next_tick(self.feeds.host.now(), ROUND_INTERVAL * intervals),
                unserved.is_none().then_some(seen),
            )
        };
    }
}

/// Returns the next multiple of `interval`. Subscribers that read together find the same records in
/// the CPU's cache.
fn next_tick(now: Instant, interval: Duration) -> Instant {
    let interval = u64::try_from(interval.as_nanos())
        .unwrap_or(u64::MAX)
        .max(1);
    Instant::from_nanos((now.as_nanos() + 1).next_multiple_of(interval))
}

impl Feeds {
    /// Checks that `state` has a feed. Returns what identifies this cluster in a cursor.
    async fn open_feed(&self, state: usize) -> Result<u64, Error> {
        let state = &self.machine.states[state];
        if state.history.is_none() {
            let name = &state.name;
            let needs =
                format!("the state `{name}` has no change feed: see `ReplicaBuilder::feed`");
            return Err(Error::NotConfigured { needs });
        }
        self.host.pass_fence().await?;
        Ok(xxh3_64(self.host.node().cluster().id.as_bytes()).max(1))
    }

    pub(crate) async fn current_cursor(&self, state: usize) -> Result<Cursor, Error> {
        let mut cursor = Cursor {
            cluster: self.open_feed(state).await?,
            positions: Vec::new(),
        };
        let deadline = self.host.now() + WAIT_TIMEOUT;
        loop {
            let missing = self
                .partitions
                .ids()
                .filter(|partition| cursor.get(*partition).is_none());
            let wanted = missing.map(|partition| (partition, None)).collect();
            let round = self.fetch_round(state, wanted).await;
            let found = round.changes.into_iter().map(|change| (change.0, change.1));
            cursor.positions.extend(found);
            cursor.positions.order();
            match round.unserved {
                None => return Ok(cursor),
                Some(partition) if self.host.now() >= deadline => {
                    return Err(Error::TooOld { partition });
                }
                Some(_) => tokio::time::sleep(ROUND_INTERVAL).await,
            }
        }
    }

    /// Refuses a position from an epoch that the cluster has not reached. Otherwise every replica
    /// would consider itself to be behind that position.
    async fn check_epochs(&self, cursor: &Cursor) -> Result<(), Error> {
        let node = self.host.node();
        let ahead = || {
            let epoch = node.topology().epoch();
            let mut positions = cursor.positions.iter();
            positions.find_map(|(partition, at)| (at.epoch > epoch).then_some(*partition))
        };
        if let Some(partition) = ahead() {
            let caught_up = Box::pin(node.read_barrier()).await;
            caught_up.map_err(|_| Error::TooOld { partition })?;
        }
        ahead().map_or(Ok(()), |partition| Err(Error::CursorExpired { partition }))
    }

    pub(crate) async fn subscribe<Op, Answer>(
        self: &Arc<Self>,
        state: usize,
        mut cursor: Cursor,
    ) -> Result<Feed<Op, Answer>, Error> {
        let cluster = self.open_feed(state).await?;
        let count = self.partitions.count();
        let last = cursor.positions.last().map(|entry| entry.0);
        let is_foreign = ![0, cluster].contains(&cursor.cluster);
        match last {
            Some(partition) if is_foreign => return Err(Error::CursorExpired { partition }),
            Some(partition) if partition.index() < count => cursor.cluster = cluster,
            _ => {
                let limit = format_args!("one with positions in the partitions 0 to {}", count - 1);
                return Err(Error::invalid("cursor", &cursor, limit));
            }
        }
        self.check_epochs(&cursor).await?;
        let mut subscriber = Subscriber {
            feeds: Arc::clone(self),
            all: Arc::clone(&self.subscribers),
            state,
            cursor,
            base: None,
            keeps: None,
            ready: VecDeque::new(),
            reached: Vec::new(),
            expired: None,
            next_round: (self.host.now(), None),
            turn: 0,
        };
        subscriber.run_round().await;
        match subscriber.expired {
            Some(partition) => Err(Error::CursorExpired { partition }),
            None => Ok(Feed {
                subscriber,
                types: PhantomData,
            }),
        }
    }
}
