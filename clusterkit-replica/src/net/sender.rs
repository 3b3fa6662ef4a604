//! Sends operations to other nodes: one request at a time to each, with what all partitions have for it.
//!
//! What gathers while a request is under way goes with the next one. So batches need no timer.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use clusterkit::{PartitionId, RaftId};
use clusterkit_core::time::Instant;

use crate::engine::Engine;
use crate::net::envelope::{Request, Response};
use crate::net::outgoing::Outbox;
use crate::protocol::Reply;
use crate::store::Store;

/// The size of a request, in bytes.
const BATCH_BYTES: usize = 1 << 20;

/// The most partitions in one request. A node answers it soon, also when it becomes a copy of thousands at once.
const BATCH_PARTITIONS: usize = 256;

/// The time between two warnings about copies that do not follow.
const WARN_PAUSE: Duration = Duration::from_secs(30);

/// How long a node may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// The pause before a request that failed is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How often copies learn what is committed if there are no further operations.
const TELL_EVERY: Duration = Duration::from_millis(20);

impl<S: Store> Engine<S> {
    /// Returns the outbox for `node`, whose task runs from the first call on.
    pub(crate) fn outbox(self: &Arc<Self>, node: RaftId) -> Arc<Outbox> {
        let mut outboxes = self.outboxes.lock().unwrap_or_else(PoisonError::into_inner);
        let outbox = outboxes.entry(node).or_insert_with(|| {
            let outbox = Arc::<Outbox>::default();
            let engine = Arc::clone(self);
            self.tasks.spawn(engine.send_to(node, Arc::clone(&outbox)));
            outbox
        });
        Arc::clone(outbox)
    }

    async fn send_to(self: Arc<Self>, node: RaftId, outbox: Arc<Outbox>) {
        loop {
            outbox.filled().await;
            // Requests that have arrived already can still add their operations.
            tokio::task::yield_now().await;
            let due = outbox.take(BATCH_PARTITIONS);
            let (mut batch, mut sent, mut room) = (Vec::new(), Vec::new(), BATCH_BYTES);
            for &partition in &due {
                if room == 0 {
                    outbox.add([partition]);
                    continue;
                }
                let next = self.peek(partition, |held| {
                    held.copy.next_append(partition, node, room)
                });
                if let Some(append) = next.flatten() {
                    room = room.saturating_sub(append.size());
                    sent.push((partition, append.sent()));
                    batch.push(append);
                }
            }
            if batch.is_empty() {
                continue;
            }
            outbox.asked(self.now());
            let answer = self.ask(node, &Request::Append(batch), ANSWER_LIMIT).await;
            let replies = match answer {
                Ok(Response::Appended(replies)) if replies.len() == sent.len() => replies,
                other => {
                    tracing::debug!(%node, ?other, "could not send operations");
                    outbox.add(due);
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            outbox.answered(sent.iter().map(|(partition, _)| *partition));
            let now = self.now();
            let mut useless = Vec::new();
            let mut waits = false;
            for ((partition, sent), reply) in sent.into_iter().zip(replies) {
                waits |= matches!(reply, Reply::Later | Reply::Refused);
                let goes_on = self.with(partition, |held| {
                    let epoch = held.copy.epoch();
                    let goes_on = held.copy.handle_reply(node, sent, reply, now);
                    (!goes_on).then_some((partition, epoch, node))
                });
                useless.extend(goes_on.flatten());
            }
            for (partition, epoch, node) in &useless {
                tracing::debug!(%partition, %epoch, %node, "this copy has other operations, or too few");
            }
            self.report(useless);
            if waits {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Tells the other copies what is committed, and the cluster which copies do not follow.
    pub(crate) async fn look_after(self: Arc<Self>) {
        loop {
            self.watched.filled().await;
            tokio::time::sleep(TELL_EVERY).await;
            let now = self.now();
            let silent_since = self.silent_since();
            let mut stuck = Vec::new();
            for partition in self.watched.take(usize::MAX) {
                let found = self.peek(partition, |held| {
                    held.copy.trim(now);
                    let copies = held.copy.stuck(&silent_since, now).into_iter();
                    stuck.extend(copies.map(|(epoch, node)| (partition, epoch, node)));
                    held.is_watched = !held.copy.is_at_rest();
                    if held.is_watched {
                        self.watched.add([partition]);
                    }
                    held.copy.untold().collect::<Vec<_>>()
                });
                for node in found.into_iter().flatten() {
                    self.outbox(node).add([partition]);
                }
            }
            for (partition, epoch, node) in &stuck {
                let is_silent = silent_since.contains_key(node);
                tracing::debug!(%partition, %epoch, %node, is_silent, "this copy takes no operations");
            }
            self.report(stuck);
        }
    }

    /// Returns the nodes that do not answer, and since when.
    pub(crate) fn silent_since(&self) -> BTreeMap<RaftId, Instant> {
        let outboxes = self.outboxes.lock().unwrap_or_else(PoisonError::into_inner);
        let silent = outboxes.iter();
        silent
            .filter_map(|(node, outbox)| Some((*node, outbox.silent_since()?)))
            .collect()
    }

    /// Reports copies to the cluster that cannot follow this primary.
    fn report(self: &Arc<Self>, copies: Vec<(PartitionId, clusterkit::Epoch, RaftId)>) {
        if copies.is_empty() {
            return;
        }
        let now = self.now();
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        if warned.is_none_or(|at| now.saturating_since(at) >= WARN_PAUSE) {
            *warned = Some(now);
            tracing::warn!(
                copies = copies.len(),
                "some copies do not take operations: going on without them"
            );
        }
        drop(warned);
        let engine = Arc::clone(self);
        self.tasks.spawn(async move {
            if let Err(error) = engine.running().report_unreached(copies).await {
                tracing::debug!(%error, "could not report the copies yet");
            }
        });
    }
}
