//! Compares copies from the disk with those of the other members, before this node becomes their primary.
//!
//! The disk may have been replaced by an old copy of itself. If all nodes were stopped, the cluster cannot tell, and lets
//! this node be primary. Rule 7 of `copy` says when a comparison is due.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clusterkit::{Epoch, PartitionId, RaftId, View};
use futures_util::future::join_all;

use crate::engine::Engine;
use crate::message::{Request, Response};
use crate::position::Position;
use crate::store::{Store, StoreError};

/// How long the partitions of this node wait, after its start, for members that do not answer yet.
const MEMBERS_LIMIT: Duration = Duration::from_secs(3);

/// How long one member may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// The pause before members are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A partition whose primary this node is to be.
struct Comparison {
    partition: PartitionId,
    epoch: Epoch,
    /// The other members that may answer.
    live: BTreeSet<RaftId>,
    /// Whether another member is down, and expected back.
    is_awaited: bool,
}

impl Comparison {
    fn of(partition: PartitionId, view: &View, me: Option<RaftId>) -> Option<Self> {
        let record = view.state.partition(partition)?;
        let others = record.members().filter(|node| Some(*node) != me);
        let others = others.filter_map(|node| view.state.node(node));
        let (live, down): (Vec<_>, Vec<_>) = others.partition(|node| node.status.is_live());
        Some(Self {
            partition,
            epoch: record.epoch,
            live: live.iter().map(|node| node.raft_id).collect(),
            is_awaited: down.iter().any(|node| !node.evicted),
        })
    }
}

impl<S: Store> Engine<S> {
    /// Compares copies whenever this is due.
    pub(crate) async fn compare_copies(self: Arc<Self>) {
        let mut until = None;
        loop {
            self.unproven.filled().await;
            let due = self.unproven.take(usize::MAX);
            let until = *until.get_or_insert_with(|| self.now() + MEMBERS_LIMIT);
            let view = self.running().log_view();
            let me = view.state.node_by_id(self.running().node_id().as_str());
            let me = me.map(|me| me.raft_id);
            let due = due.into_iter().filter(|partition| {
                let is_due = self.peek(*partition, |held| held.copy.must_compare());
                is_due == Some(true)
            });
            let due: Vec<Comparison> = due
                .filter_map(|partition| Comparison::of(partition, &view, me))
                .collect();
            let answers = self.ask_members(&due).await;
            let mut left = Vec::new();
            for comparison in due {
                let partition = comparison.partition;
                let answer = |node: &RaftId| answers.get(&(partition, *node));
                let found: Vec<(Position, RaftId)> = comparison
                    .live
                    .iter()
                    .filter_map(|node| answer(node).map(|last| (*last, *node)))
                    .collect();
                // One other member is enough to compare with.
                let is_alone = comparison.live.is_empty() && comparison.is_awaited;
                if (found.len() < comparison.live.len() || is_alone) && self.now() < until {
                    left.push(partition);
                } else if let Err(error) = self.end_comparison(partition, found).await {
                    tracing::debug!(%partition, %error, "could not take over the newest copy yet");
                    left.push(partition);
                }
            }
            if !left.is_empty() {
                self.unproven.add(left);
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Asks each member once for the ends of its logs.
    async fn ask_members(&self, due: &[Comparison]) -> BTreeMap<(PartitionId, RaftId), Position> {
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
            let answers = asked.into_iter().zip(answers);
            let answers =
                answers.filter_map(|((partition, _), last)| Some(((partition, node), last?)));
            answers.collect::<Vec<_>>()
        });
        join_all(asking).await.into_iter().flatten().collect()
    }

    /// Lets this node be the primary of `partition`, after it has taken over the newest log of the `others`.
    async fn end_comparison(
        self: &Arc<Self>,
        partition: PartitionId,
        others: Vec<(Position, RaftId)>,
    ) -> Result<(), StoreError> {
        let newest = others.into_iter().max();
        let mine = self.peek(partition, |held| held.copy.ends().1);
        if let Some((last, node)) = newest
            && Some(last) > mine
        {
            // Often only operations that were never acknowledged.
            tracing::debug!(%partition, %node, "taking over operations that this disk does not have");
            self.take_newer(partition, node).await?;
        }
        let wall = self.running().wall();
        let is_partial = self.with(partition, |held| {
            if held.copy.must_compare() && !held.is_partial {
                held.copy.prove(wall);
            }
            held.is_partial
        });
        match is_partial {
            // An earlier attempt has replaced a part of the data. The member that has all of it must return.
            Some(true) => Err("the copy is not complete".into()),
            _ => Ok(()),
        }
    }

    /// Takes over what `node` has in `partition` and this copy does not.
    async fn take_newer(
        self: &Arc<Self>,
        partition: PartitionId,
        node: RaftId,
    ) -> Result<(), StoreError> {
        loop {
            let ends = self.peek(partition, |held| {
                let ends = (!held.is_partial).then(|| held.copy.ends());
                (held.copy.must_compare(), ends)
            });
            let Some((true, ends)) = ends else {
                return Err("this node is not the primary any more".into());
            };
            let mut is_known = false;
            for position in ends.into_iter().flat_map(|(applied, last)| [last, applied]) {
                let request = Request::After(partition, position);
                match self.ask(node, &request, ANSWER_LIMIT).await? {
                    Response::Entries(Some(entries)) if entries.is_empty() => return Ok(()),
                    Response::Entries(Some(entries)) => {
                        self.with(partition, |held| {
                            if held.copy.must_compare() {
                                held.copy.take_over(position, entries);
                            }
                        });
                        is_known = true;
                        break;
                    }
                    _ => {}
                }
            }
            if !is_known {
                self.take_all(node, partition, None).await?;
            }
        }
    }
}
