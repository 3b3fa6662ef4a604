//! Makes copies: a node asks the primary for what it lacks, and tells the cluster when it follows.
//!
//! A copy that has some operations continues after them, if the log of the primary still has the next ones. Otherwise it
//! takes all data, as of one position, and continues there.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use clusterkit::{
    Answerer, ChangeStage, ClusterKit, Copying, Epoch, Event, EventsMissed, HealthChange, HookKind,
    HookResult, NodeJoined, NodeLeft, NodeRejoined, Options, PartitionChange, PartitionId,
    PartitionLost, RaftId, RebalanceCompleted, RebalanceStarted, StageId, StartError, Subscriber,
    UnixMillis,
};
use clusterkit_core::time::Instant;
use clusterkit_raft::codec;

use crate::engine::{Engine, Held, WAIT_MAX};
use crate::net::envelope::{PROTOCOL, Request, Response};
use crate::net::outgoing::Sending;
use crate::net::relay;
use crate::persist::restore::fill;
use crate::persist::space::needs_full_replicas;
use crate::persist::writer::Change;
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Append, Copy, NotFollowed, Reply};
use crate::store::{PAGE_BYTES, Store, StoreError};

/// How long the primary may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// How long a node may take to ask for the next part.
const GIVEN_UP: Duration = Duration::from_secs(30);

/// The pause before another attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The pause after the store has refused data. Each attempt writes all of it to the disk.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);

/// The backoff after the disk had no space for a snapshot.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(10);

/// How long the response is delayed when the disk has no space for entries. The primary sends them again at once.
const NO_SPACE_DELAY: Duration = Duration::from_millis(200);

/// How often a copy that waits for its admission checks whether the primary is still the same.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// How many nodes may copy from this one at the same time, for all partitions together.
const SENDINGS_MAX: usize = 32;

/// How long a copy waits for operations or its admission before it asks again. The primary may have given it up.
const ASK_AFTER: Duration = Duration::from_secs(10);

const REPLACED: &str = "another node has become the primary";
const STOPPED: &str = "the replica has stopped";
const NOT_NEEDED: &str = "the copy is not needed any more";

#[derive(Debug, thiserror::Error)]
#[error("the disk has no space for a snapshot of this partition")]
struct NoSpace;

/// The data of a partition from another node, as of `position`.
#[derive(Default)]
pub(crate) struct Fetched {
    pub(crate) position: Position,
    time: UnixMillis,
    pages: Vec<Bytes>,
    /// The log after it.
    pub(crate) entries: Vec<Entry>,
}

impl<S: Store> Engine<S> {
    /// Starts the node whose copies these are.
    pub(crate) async fn start_node(
        self: &Arc<Self>,
        options: Options,
    ) -> Result<ClusterKit, StartError> {
        // The engine owns the node. With a strong handle in the node, the store would never be dropped.
        let engine = Arc::downgrade(self);
        let options = options
            .default_min_in_sync(|copies| if copies >= 3 { 2 } else { 1 })
            .wrap_hooks(|program| Tasked { engine, program })
            .answer(PROTOCOL, Answers(Arc::downgrade(self)));
        ClusterKit::start(options).await
    }

    /// Copies `partition` under the stage of `copying`, until the cluster knows it or does not need it any more.
    async fn copy(self: Arc<Self>, copying: Copying) {
        let (partition, stage) = (copying.partition(), copying.stage());
        let mut has_warned = false;
        let epoch = loop {
            let reason = tokio::select! {
                () = copying.ended() => return,
                followed = self.follow(partition, stage) => match followed {
                    Ok(epoch) => break epoch,
                    Err(reason) => reason,
                }
            };
            tracing::debug!(%partition, %stage, %reason, "the copy is not complete yet");
            let lacks_space = reason.is::<NoSpace>();
            if lacks_space && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%partition, "{reason}; retrying every {NO_SPACE_BACKOFF:?}");
            }
            let pause = if lacks_space {
                NO_SPACE_BACKOFF
            } else {
                RETRY_PAUSE
            };
            tokio::time::sleep(pause).await;
        };
        if let Err(error) = copying.admitted(epoch).await {
            tracing::debug!(%partition, %error, "the copy does not count");
        }
    }

    /// Follows the present primary until it has admitted this copy. Returns its epoch.
    async fn follow(
        self: &Arc<Self>,
        partition: PartitionId,
        stage: StageId,
    ) -> Result<Epoch, StoreError> {
        let primary = self
            .primary(partition)
            .ok_or("the partition has no primary")?;
        // Without space for the next entries, only a smaller snapshot can help.
        let next_bytes = self.peek(partition, |held| held.refused_bytes);
        let has_space = self.has_space_for_entries(partition, next_bytes.unwrap_or(0).max(1));
        let ends = self.with(partition, |held| {
            (has_space && !held.is_partial).then(|| held.copy.ends())
        });
        let mut ends = match ends.flatten() {
            Some(ends) => ends,
            None => self.take_turn(primary, partition, stage).await?,
        };
        let epoch = loop {
            // The primary counts this log as durable.
            self.flushed().await?;
            let (applied, last) = ends;
            let request = Request::Follow {
                partition,
                stage,
                applied,
                last,
            };
            match self.ask(primary, &request, ANSWER_LIMIT).await? {
                Response::Following(epoch) => break epoch,
                Response::NotFollowed(NotFollowed::NeedsData) => {
                    ends = self.take_turn(primary, partition, stage).await?;
                }
                Response::NotFollowed(reason) => return Err(reason.into()),
                other => return Err(format!("unexpected answer: {other:?}").into()),
            }
        };
        let mut advanced_at = self.now();
        while self.now().saturating_since(advanced_at) < ASK_AFTER {
            let admitted = self.wait_for(partition, LOOK_EVERY, |held| {
                held.copy.is_admitted(stage, epoch).then_some(())
            });
            if admitted.await.is_some() {
                return Ok(epoch);
            }
            let present = self.with(partition, |held| {
                (held.copy.epoch() == epoch).then(|| held.copy.ends())
            });
            let present = present.flatten().ok_or(REPLACED)?;
            if present != ends {
                (ends, advanced_at) = (present, self.now());
            }
        }
        Err("the primary has not admitted it".into())
    }

    /// Replaces the data of `partition` by that of its primary, as soon as few other partitions are being copied. Returns the
    /// ends of the copy. Keeps the old data until the new data arrives.
    async fn take_turn(
        self: &Arc<Self>,
        primary: RaftId,
        partition: PartitionId,
        stage: StageId,
    ) -> Result<(Position, Position), StoreError> {
        let _turn = self.turns.acquire().await?;
        if self.primary(partition) != Some(primary) {
            return Err(REPLACED.into());
        }
        let mut data = self.fetch(primary, partition, Some(stage)).await?;
        // A primary that cannot commit may have acknowledged more than it has applied. This replica keeps what it has of that.
        let ends = |held: &mut Held<_>| held.copy.ends();
        let (_, last) = self.peek(partition, ends).ok_or(NOT_NEEDED)?;
        let entries = self.fetch_log(partition, data.position, (last, primary));
        data.entries = entries.await?.unwrap_or_default();
        self.replace(partition, data, Copy::takes_part).await?;
        Ok(self.peek(partition, ends).ok_or(NOT_NEEDED)?)
    }

    /// Returns the data of `partition` on the member `from`: the primary, if this node copies under `stage`.
    pub(crate) async fn fetch(
        &self,
        from: RaftId,
        partition: PartitionId,
        stage: Option<StageId>,
    ) -> Result<Fetched, StoreError> {
        let (mut page, mut pages) = (BytesMut::new(), Vec::new());
        let mut size = 0;
        for part in 0.. {
            let request = Request::Copy {
                partition,
                stage,
                part,
            };
            match self.ask(from, &request, ANSWER_LIMIT).await? {
                Response::Part {
                    position,
                    time,
                    bytes,
                    ends_page,
                    is_last,
                } => {
                    size += bytes.len();
                    // After a comparison, the partition is not served without this data.
                    if stage.is_some() && !self.has_space_for_snapshot(partition, size) {
                        return Err(NoSpace.into());
                    }
                    page.extend_from_slice(&bytes);
                    if ends_page {
                        pages.push(page.split().freeze());
                    }
                    if is_last {
                        return Ok(Fetched {
                            position,
                            time,
                            pages,
                            entries: Vec::new(),
                        });
                    }
                }
                Response::NotFollowed(reason) => return Err(reason.into()),
                other => return Err(format!("unexpected answer: {other:?}").into()),
            }
        }
        Err("the data has too many parts".into())
    }

    /// Replaces the copy of `partition` by `data`, if that is still due. The disk changes before the store: after a crash, the
    /// store gets all pages from it.
    pub(crate) async fn replace(
        self: &Arc<Self>,
        partition: PartitionId,
        data: Fetched,
        is_due: impl FnOnce(&Copy) -> bool,
    ) -> Result<(), StoreError> {
        let (position, pages) = (data.position, data.pages.clone());
        let begun = self.with(partition, |held| {
            is_due(&held.copy).then(|| self.begin_anew(partition, held, data))
        });
        begun.flatten().ok_or(NOT_NEEDED)?;
        self.flushed().await?;
        let restored = self.with(partition, |held| {
            (held.is_partial && held.copy.applied() == position).then(|| {
                let restored = fill(&self.store, partition, pages);
                match restored {
                    Ok(()) => held.is_partial = false,
                    // Pages that the program cannot read would prevent its next start.
                    Err(_) => self.begin_anew(partition, held, Fetched::default()),
                }
                restored
            })
        });
        let restored = restored.flatten().ok_or(NOT_NEEDED)?;
        if let Err(error) = &restored {
            tracing::warn!(%partition, %error, "the store did not take the data of a copy: trying again in {REFUSED_PAUSE:?}");
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
        restored
    }

    /// Lets the log and the disk begin with `data`. The store does not have it yet.
    fn begin_anew(&self, partition: PartitionId, held: &mut Held<S::Answer>, data: Fetched) {
        held.is_partial = true;
        held.copy.restart_at(data.position);
        held.copy.begins_at(data.time);
        held.copy.take_over(data.position, data.entries);
        if let Some(disk) = &self.disk {
            let change = Change::Data(partition, data.position, data.time, data.pages);
            disk.submit(partition, &mut held.copy, Some(change));
        }
    }

    fn is_needed(&self, partition: PartitionId) -> bool {
        needs_full_replicas(&self.running().log_view().state, partition)
    }

    fn has_space_for_entries(&self, partition: PartitionId, bytes: usize) -> bool {
        let is_needed = self.is_needed(partition);
        let disk = self.disk.as_ref();
        disk.is_none_or(|it| it.space().accepts_entries(bytes, is_needed))
    }

    fn has_space_for_snapshot(&self, partition: PartitionId, bytes: usize) -> bool {
        let is_needed = self.is_needed(partition);
        let disk = self.disk.as_ref();
        disk.is_none_or(|it| it.space().accepts_snapshot(partition, bytes, is_needed))
    }

    /// Returns whether another node can begin to copy from this one.
    fn has_room(&self, key: (PartitionId, RaftId), now: Instant) -> bool {
        let mut sendings = self.sendings.lock().unwrap_or_else(PoisonError::into_inner);
        // A node that does not ask any more has given up.
        sendings.retain(|_, it| now.saturating_since(it.asked_at) < GIVEN_UP);
        sendings.len() < SENDINGS_MAX || sendings.contains_key(&key)
    }

    /// Returns a part of the data of `partition` for the node `to`.
    fn part(
        self: &Arc<Self>,
        to: RaftId,
        (partition, stage, part): (PartitionId, Option<StageId>, u32),
    ) -> Response {
        let key = (partition, to);
        let now = self.now();
        if part == 0 {
            if !self.has_room(key, now) {
                return Response::Busy;
            }
            let begun = self.with(partition, |held| {
                if held.is_partial {
                    return Err(NotFollowed::NeedsData);
                }
                // No operation is applied between the two.
                let position = match stage {
                    Some(stage) => held.copy.pin(to, stage, now)?,
                    None => held.copy.applied(),
                };
                Ok((position, held.copy.time(), self.store.snapshot(partition)))
            });
            let (position, time, mut snapshot) = match begun {
                Some(Ok(begun)) => begun,
                Some(Err(reason)) => return Response::NotFollowed(reason),
                None => return Response::NotFollowed(NotFollowed::NotPrimary),
            };
            let mut parts = VecDeque::new();
            loop {
                match snapshot.next_page(PAGE_BYTES) {
                    Ok(None) => break,
                    Ok(Some(mut page)) => {
                        while page.len() > PAGE_BYTES {
                            parts.push_back((page.split_to(PAGE_BYTES), false));
                        }
                        parts.push_back((page, true));
                    }
                    Err(error) => {
                        tracing::warn!(%partition, %error, "could not read the data for a copy");
                        return Response::Busy;
                    }
                }
            }
            let sending = Sending {
                stage,
                position,
                time,
                asked_at: now,
                parts,
                next: 0,
            };
            let mut sendings = self.sendings.lock().unwrap_or_else(PoisonError::into_inner);
            sendings.insert(key, sending);
        } else if stage.is_some() {
            self.peek(partition, |held| held.copy.pin_longer(to, now));
        }
        let mut sendings = self.sendings.lock().unwrap_or_else(PoisonError::into_inner);
        let known = sendings.get_mut(&key);
        let Some(sending) = known.filter(|it| (it.stage, it.next) == (stage, part)) else {
            return Response::Busy;
        };
        sending.next += 1;
        sending.asked_at = now;
        let (position, time) = (sending.position, sending.time);
        let (bytes, ends_page) = sending.parts.pop_front().unwrap_or_default();
        let is_last = sending.parts.is_empty();
        if is_last {
            sendings.remove(&key);
        }
        Response::Part {
            position,
            time,
            bytes,
            ends_page,
            is_last,
        }
    }

    fn answer_request(self: &Arc<Self>, from: RaftId, request: Request) -> Response {
        match request {
            Request::Append(appends) => {
                let take = |append: Append| {
                    let bytes = append.size();
                    let has_space = self.has_space_for_entries(append.partition, bytes);
                    let taken = self.with(append.partition, |held| {
                        if bytes > 0 {
                            held.refused_bytes = if has_space { 0 } else { bytes };
                        }
                        // The primary goes on without a replica that has no space.
                        match has_space && !held.is_partial {
                            true => held.copy.handle_append(append),
                            false => Reply::Later,
                        }
                    });
                    taken.unwrap_or(Reply::Later)
                };
                Response::Appended(appends.into_iter().map(take).collect())
            }
            Request::Follow {
                partition,
                stage,
                applied,
                last,
            } => {
                let ends = (applied, last);
                let followed = self.with(partition, |held| held.copy.follow(from, stage, ends));
                match followed.unwrap_or(Err(NotFollowed::NotPrimary)) {
                    Ok(epoch) => Response::Following(epoch),
                    Err(reason) => Response::NotFollowed(reason),
                }
            }
            Request::Copy {
                partition,
                stage,
                part,
            } => self.part(from, (partition, stage, part)),
            Request::Compare(asked) => {
                let compare = |(partition, epoch)| {
                    let compared = self.with(partition, |held| match held.is_partial {
                        true => Some(Position::default()),
                        false => held.copy.compare(epoch),
                    });
                    compared.flatten()
                };
                Response::Compared(asked.into_iter().map(compare).collect())
            }
            Request::Intact(mut asked) => {
                asked.retain(|partition| {
                    let is_intact =
                        self.with(*partition, |held| !held.is_partial && held.copy.is_intact());
                    is_intact == Some(true)
                });
                Response::Intact(asked)
            }
            // A request is relayed only once.
            Request::Relay { .. } | Request::Relayed { .. } => Response::Busy,
            Request::After(partition, position) => {
                let entries = self.peek(partition, |held| held.copy.after(position, PAGE_BYTES));
                Response::Entries(entries.flatten())
            }
            Request::Newest(partition) => {
                let newest = self.with(partition, |held| held.newest_acknowledged());
                // Only a primary with a token knows the newest acknowledged write.
                let owns = self.running().ownership(partition).is_ok();
                match newest.flatten().filter(|_| owns) {
                    Some(position) => Response::Newest(position),
                    None => Response::NotFollowed(NotFollowed::NotPrimary),
                }
            }
        }
    }
}

/// Answers the copies on other nodes.
struct Answers<S: Store>(Weak<Engine<S>>);

#[async_trait]
impl<S: Store> Answerer for Answers<S> {
    async fn answer(&self, from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let decode = |it: &[u8]| codec::decode(PROTOCOL, it).map_err(|error| error.to_string());
        let engine = self.0.upgrade().ok_or(STOPPED)?;
        let node = engine.node().await;
        let (from, request) = match decode(&message)? {
            Request::Relay { to, request } => {
                return relay::forward(node, (from, to), request).await;
            }
            Request::Relayed { from, request } => (from, decode(&request)?),
            request => (from, request),
        };
        let lacks_space = |it: &Append| !engine.has_space_for_entries(it.partition, it.size());
        if matches!(&request, Request::Append(appends) if appends.iter().any(lacks_space)) {
            tokio::time::sleep(NO_SPACE_DELAY).await;
        }
        // This is a thread of the node. A store that hangs must not stop its heartbeats and endpoints.
        let permit = Arc::clone(&engine.handlers).acquire_owned().await;
        let (permit, handler) = (permit.map_err(|_| STOPPED)?, Arc::clone(&engine));
        let handling = engine.execution.run(move || {
            let response = handler.answer_request(from, request);
            drop((handler, permit));
            response
        });
        let mut response = handling.await?;
        if matches!(response, Response::Appended(_)) && engine.flushed().await.is_err() {
            response = Response::Busy;
        }
        let bytes = codec::encode(PROTOCOL, &response).map_err(|error| error.to_string())?;
        Ok(bytes.into())
    }
}

/// Carries out what the cluster asks this node for, and then calls the hooks of the program.
struct Tasked<S: Store> {
    engine: Weak<Engine<S>>,
    program: Arc<dyn Subscriber>,
}

impl<S: Store> Tasked<S> {
    async fn carry_out(&self, change: &PartitionChange) -> HookResult {
        let engine = &self.engine.upgrade().ok_or(STOPPED)?;
        engine.node().await;
        match change.stage {
            ChangeStage::Syncing => {
                let copying = change.later()?;
                engine.tasks.spawn(Arc::clone(engine).copy(copying));
            }
            ChangeStage::Cleanup | ChangeStage::Reverted => {
                let emptied = engine.replace(change.partition, Fetched::default(), |_| true);
                emptied.await?;
            }
            // Writes have ended before this call. The other copies may lack those for which only the primary was asked.
            ChangeStage::Releasing => {
                let even = engine.wait_for(change.partition, WAIT_MAX, |held| {
                    held.copy.is_even().then_some(())
                });
                even.await.ok_or("the other copies lack operations")?;
            }
            ChangeStage::Switched => {}
        }
        Ok(())
    }
}

#[async_trait]
impl<S: Store> Subscriber for Tasked<S> {
    fn handles(&self, hook: HookKind) -> bool {
        hook == HookKind::PartitionChange || self.program.handles(hook)
    }

    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        if change.local {
            self.carry_out(&change).await?;
        }
        match self.program.handles(HookKind::PartitionChange) {
            true => self.program.on_partition_change(change).await,
            false => Ok(()),
        }
    }

    async fn on_node_join(&self, joined: Event<NodeJoined>) -> HookResult {
        self.program.on_node_join(joined).await
    }

    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        self.program.on_node_rejoin(rejoined).await
    }

    async fn on_node_leave(&self, left: Event<NodeLeft>) -> HookResult {
        self.program.on_node_leave(left).await
    }

    async fn on_rebalance_start(&self, started: Event<RebalanceStarted>) -> HookResult {
        self.program.on_rebalance_start(started).await
    }

    async fn on_rebalance_complete(&self, completed: Event<RebalanceCompleted>) -> HookResult {
        self.program.on_rebalance_complete(completed).await
    }

    async fn on_health_change(&self, change: Event<HealthChange>) -> HookResult {
        self.program.on_health_change(change).await
    }

    async fn on_partition_lost(&self, lost: Event<PartitionLost>) -> HookResult {
        self.program.on_partition_lost(lost).await
    }

    async fn on_events_missed(&self, missed: EventsMissed) -> HookResult {
        self.program.on_events_missed(missed).await
    }
}
