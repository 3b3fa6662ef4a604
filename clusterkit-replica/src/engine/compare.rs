//! Compares copies with those of the other members, before this node becomes their primary.
//!
//! The disk may have been replaced by an old copy of itself. If all nodes were stopped, the cluster cannot tell, and lets
//! this node be primary. Rule 7 of `copy` says when a comparison is due. It is also due after a primary that has
//! waited only for a majority: see `copy/quorum`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clusterkit::{Epoch, PartitionId, RaftId, View};
use futures_util::future::join_all;

use crate::engine::{Engine, Held};
use crate::net::envelope::{Request, Response};
use crate::position::Position;
use crate::protocol::Copy;
use crate::protocol::log::Entry;
use crate::store::{Store, StoreError};

/// How long the partitions of this node wait, after its start, for members that do not answer yet.
const MEMBERS_LIMIT: Duration = Duration::from_secs(3);

/// How long one member may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// The time between two warnings about partitions without a majority.
const WARN_PAUSE: Duration = Duration::from_secs(30);

/// The pause before members are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

const CHANGED: &str = "a copy or the primary has changed meanwhile";

/// A partition whose primary this node is to be.
struct Comparison {
    partition: PartitionId,
    epoch: Epoch,
    /// The other members that may answer.
    live: BTreeSet<RaftId>,
    /// Whether another member is down, and expected back.
    is_awaited: bool,
    /// Whether members may lack acknowledged operations although they are in sync.
    needs_majority: bool,
}

/// What another member has.
#[derive(Clone, Copy)]
struct Found {
    last: Position,
    is_intact: bool,
}

impl Comparison {
    /// Returns whether `copy` still waits for this comparison.
    fn is_due(&self, copy: &Copy) -> bool {
        copy.must_compare() && copy.epoch() == self.epoch
    }

    fn of(
        partition: PartitionId,
        view: &View,
        me: Option<RaftId>,
        needs_majority: bool,
    ) -> Option<Self> {
        let record = view.state.partition(partition)?;
        let others = record.members().filter(|node| Some(*node) != me);
        let others = others.filter_map(|node| view.state.node(node));
        let (live, down): (Vec<_>, Vec<_>) = others.partition(|node| node.status.is_live());
        Some(Self {
            partition,
            epoch: record.epoch,
            live: live.iter().map(|node| node.raft_id).collect(),
            is_awaited: down.iter().any(|node| !node.evicted),
            needs_majority,
        })
    }
}

impl<S: Store> Engine<S> {
    /// Compares copies whenever this is due.
    pub(crate) async fn compare_copies(self: Arc<Self>) {
        let (mut until, mut warn_at) = (None, None);
        loop {
            self.unproven.filled().await;
            let due = self.unproven.take(usize::MAX);
            let until = *until.get_or_insert_with(|| self.now() + MEMBERS_LIMIT);
            let view = self.running().log_view();
            let me = view.state.node_by_id(self.running().node_id().as_str());
            let me = me.map(|me| me.raft_id);
            let due = due.into_iter().filter_map(|partition| {
                let may_lack = self.peek(partition, |held| {
                    held.copy.must_compare().then(|| held.copy.may_lack())
                });
                Comparison::of(partition, &view, me, may_lack?? > 0)
            });
            let due: Vec<Comparison> = due.collect();
            let answers = self.ask_members(&due).await;
            let (mut left, mut without_majority) = (Vec::new(), Vec::new());
            for comparison in due {
                let partition = comparison.partition;
                let answer = |node: &RaftId| Some((*answers.get(&(partition, *node))?, *node));
                let found: Vec<(Found, RaftId)> =
                    comparison.live.iter().filter_map(answer).collect();
                let intact = found.iter().filter(|(it, _)| it.is_intact).count();
                let is_enough = self.peek(partition, |held| {
                    comparison.is_due(&held.copy) && held.copy.has_heard_enough(found.len(), intact)
                });
                let newest = found.iter().map(|(it, node)| (it.last, *node)).max();
                // One other member is enough to compare with.
                let is_alone = comparison.live.is_empty() && comparison.is_awaited;
                if is_enough != Some(true) {
                    without_majority.push(partition);
                } else if (found.len() < comparison.live.len() || is_alone) && self.now() < until {
                    left.push(partition);
                } else if let Err(error) = self.end_comparison(&comparison, newest).await {
                    tracing::debug!(%partition, %error, "could not take over the newest copy yet");
                    left.push(partition);
                }
            }
            if without_majority.is_empty() {
                warn_at = None;
            } else if self.now() >= *warn_at.get_or_insert_with(|| self.now() + MEMBERS_LIMIT) {
                warn_at = Some(self.now() + WARN_PAUSE);
                tracing::warn!(
                    partitions = without_majority.len(), first = %without_majority[0],
                    "some partitions are not served, because their last writes may be only on nodes that do not answer: \
                     start these nodes, or remove them to go on without those writes"
                );
            }
            left.extend(without_majority);
            if !left.is_empty() {
                self.unproven.add(left);
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Asks each member once for the ends of its logs.
    async fn ask_members(&self, due: &[Comparison]) -> BTreeMap<(PartitionId, RaftId), Found> {
        let mut asked: BTreeMap<RaftId, Vec<(PartitionId, Epoch)>> = BTreeMap::new();
        for comparison in due {
            for &node in &comparison.live {
                let asked = asked.entry(node).or_default();
                asked.push((comparison.partition, comparison.epoch));
            }
        }
        let asking = asked.into_iter().map(async |(node, asked)| {
            let request = Request::Compare(asked.clone());
            let answers = match self.ask(node, &request, ANSWER_LIMIT).await {
                Ok(Response::Compared(answers)) => answers,
                other => {
                    tracing::debug!(%node, ?other, "could not compare copies yet");
                    Vec::new()
                }
            };
            let doubted = due
                .iter()
                .filter(|it| it.needs_majority && it.live.contains(&node));
            let doubted: Vec<PartitionId> = doubted.map(|it| it.partition).collect();
            let mut intact = BTreeSet::new();
            if !doubted.is_empty()
                && !answers.is_empty()
                && let Ok(Response::Intact(found)) = self
                    .ask(node, &Request::Intact(doubted), ANSWER_LIMIT)
                    .await
            {
                intact.extend(found);
            }
            let answers = asked.into_iter().zip(answers);
            let answers = answers.filter_map(|((partition, _), last)| {
                let (last, is_intact) = (last?, intact.contains(&partition));
                Some(((partition, node), Found { last, is_intact }))
            });
            answers.collect::<Vec<_>>()
        });
        join_all(asking).await.into_iter().flatten().collect()
    }

    /// Lets this node be the primary, after it has taken over the `newest` log of the other members.
    async fn end_comparison(
        self: &Arc<Self>,
        comparison: &Comparison,
        newest: Option<(Position, RaftId)>,
    ) -> Result<(), StoreError> {
        let partition = comparison.partition;
        let has_all = |held: &Held<_>| {
            !held.is_partial && newest.is_none_or(|(last, _)| last <= held.copy.ends().1)
        };
        if let Some((last, node)) = newest
            && self.peek(partition, |held| has_all(held)) == Some(false)
        {
            // Often only operations that were never acknowledged.
            tracing::debug!(%partition, %node, "taking over operations that this copy does not have");
            self.take_newer(comparison, (last, node)).await?;
        }
        let wall = self.running().wall();
        let proven = self.with(partition, |held| {
            (comparison.is_due(&held.copy) && has_all(held)).then(|| held.copy.prove(wall))
        });
        Ok(proven.flatten().ok_or(CHANGED)?)
    }

    /// Takes over the log of `node`, which ends at `last`.
    async fn take_newer(
        self: &Arc<Self>,
        comparison: &Comparison,
        (last, node): (Position, RaftId),
    ) -> Result<(), StoreError> {
        let partition = comparison.partition;
        let ends = self.peek(partition, |held| {
            (!held.is_partial).then(|| held.copy.ends())
        });
        // The positions that both logs may have, the best one first.
        let shared = ends.flatten().map(|(applied, last)| [last, applied]);
        for after in shared.into_iter().flatten() {
            if let Some(entries) = self.fetch_log(partition, after, (last, node)).await? {
                let taken = self.with(partition, |held| {
                    let is_due = comparison.is_due(&held.copy);
                    is_due.then(|| held.copy.take_over(after, entries))?
                });
                return Ok(taken.flatten().map(drop).ok_or(CHANGED)?);
            }
        }
        // This copy stays as it is until everything has arrived: `node` may fail, or delete its own.
        let mut data = self.fetch(node, partition, None).await?;
        let entries = self.fetch_log(partition, data.position, (last, node));
        data.entries = entries.await?.ok_or(CHANGED)?;
        self.replace(partition, data, |copy| comparison.is_due(copy))
            .await
    }

    /// Returns the entries of `node` from `after` up to `last` at least, or `None` if its log does not have them.
    pub(crate) async fn fetch_log(
        &self,
        partition: PartitionId,
        mut after: Position,
        (last, node): (Position, RaftId),
    ) -> Result<Option<Vec<Entry>>, StoreError> {
        let mut all = Vec::new();
        while after < last {
            let request = Request::After(partition, after);
            let Response::Entries(Some(entries)) = self.ask(node, &request, ANSWER_LIMIT).await?
            else {
                return Ok(None);
            };
            let Some(&Entry(epoch, ..)) = entries.last() else {
                return Ok(None);
            };
            let seq = after.seq + entries.len() as u64;
            after = Position { epoch, seq };
            all.extend(entries);
        }
        Ok(Some(all))
    }
}
