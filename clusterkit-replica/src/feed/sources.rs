//! Where a subscriber gets the changes of each partition: from the replica on this node, and
//! otherwise from the primary. If the history of that source starts too late, the other in-sync
//! replicas are asked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit::id::{PartitionId, RaftId};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::Feeds;
use crate::host::view::ClusterView;
use crate::machine::history::{Found, History, Record, Wanted};
use crate::net::queries::{Query, QueryReply};
use crate::position::Position;

pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node waits for a change before it responds that there is none.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of asking for every partition once.
#[derive(Default)]
pub(super) struct Round {
    /// For each partition that has advanced: the position that it has reached, and the operations
    /// up to that position.
    pub(super) changes: Vec<(PartitionId, Position, Vec<Arc<Record>>)>,
    pub(super) expired: Option<PartitionId>,
    /// A partition that no replica could serve now.
    pub(super) unserved: Option<PartitionId>,
    pub(super) has_more: bool,
    pub(super) seen: Seen,
}

/// The change counters of the cluster view, the local history and the remote histories, as they
/// were before a round.
#[derive(Default)]
pub(super) struct Seen {
    view: u64,
    local: u64,
    remote: BTreeMap<RaftId, u64>,
}

/// Returns the nodes that may serve `partition`, the best one first.
fn sources(
    view: &ClusterView<'_>,
    me: Option<RaftId>,
    wanted: Wanted,
) -> impl Iterator<Item = RaftId> {
    let record = view.partition(wanted.0).into_iter();
    record.flat_map(move |record| {
        let is_enough = wanted.1.is_some();
        let me = me.filter(|me| is_enough && record.is_applied_on(*me));
        let primary = record.primary().filter(|primary| Some(*primary) != me);
        let others = record.in_sync().filter(move |node| {
            is_enough && ![me, primary].contains(&Some(*node)) && view.is_live(*node)
        });
        me.into_iter().chain(primary).chain(others)
    })
}

impl Feeds {
    fn own_history(&self, state: usize) -> &History {
        let history = self.machine.states[state].history.as_ref();
        history.expect("invariant: a feed is opened only for a state with a history")
    }

    /// Requests the changes of each partition from one replica after another, until a replica
    /// serves them or all replicas have been asked.
    pub(super) async fn fetch_round(&self, state: usize, wanted: Vec<Wanted>) -> Round {
        let view = self.host.view();
        let me = view.me();
        let mut round = Round::default();
        round.seen.view = view.version();
        round.seen.local = self.own_history(state).version();
        // The partitions that are left, each with the number of replicas that have evicted its
        // position.
        let mut left: Vec<(Wanted, usize)> =
            wanted.into_iter().map(|request| (request, 0)).collect();
        for rank in 0.. {
            let mut by_node: BTreeMap<RaftId, Vec<_>> = BTreeMap::new();
            for (wanted, evicted) in left.drain(..) {
                match sources(&view, me, wanted).nth(rank) {
                    Some(node) => by_node.entry(node).or_default().push((wanted, evicted)),
                    None if rank > 0 && evicted == rank => round.expired = Some(wanted.0),
                    None => round.unserved = Some(wanted.0),
                }
            }
            if by_node.is_empty() {
                break;
            }
            for &node in by_node.keys().filter(|node| Some(**node) != me) {
                let changes = self.watch(node, state).changes.load(Ordering::Acquire);
                round.seen.remote.entry(node).or_insert(changes);
            }
            let fetches = by_node.iter().map(|(node, asked)| {
                let wanted = asked.iter().map(|request| request.0).collect();
                self.fetch(
                    Some(*node).filter(|target| Some(*target) != me),
                    state,
                    wanted,
                )
            });
            let responses = join_all(fetches).await;
            for (asked, response) in by_node.into_values().zip(responses) {
                let Some((mut found, has_more)) = response else {
                    left.extend(asked);
                    continue;
                };
                round.has_more |= has_more;
                for (wanted, evicted) in asked {
                    match found.remove(&wanted.0) {
                        Some(Found::Changes(until, records)) => {
                            round.changes.push((wanted.0, until, records));
                        }
                        Some(Found::Behind) => left.push((wanted, evicted)),
                        Some(Found::Evicted) => left.push((wanted, evicted + 1)),
                        Some(Found::Foreign) => round.expired = Some(wanted.0),
                        None => {}
                    }
                }
            }
        }
        round
    }

    /// Fetches the `wanted` changes from `node`, or from this node if `node` is `None`.
    async fn fetch(
        &self,
        node: Option<RaftId>,
        state: usize,
        wanted: Vec<Wanted>,
    ) -> Option<(BTreeMap<PartitionId, Found>, bool)> {
        let Some(node) = node else {
            return Some(self.find_changes(self.own_history(state), &wanted));
        };
        let query = Query::Changes(self.machine.states[state].name.clone(), wanted);
        let _slot = self.fetches.acquire().await;
        match self.peers.query(node, &query, FETCH_TIMEOUT).await? {
            QueryReply::Changes(found, has_more) => Some((found, has_more)),
            _ => None,
        }
    }

    /// Returns what this node has of the `wanted` changes, and whether there may be more.
    pub(crate) fn find_changes(
        &self,
        history: &History,
        wanted: &[Wanted],
    ) -> (BTreeMap<PartitionId, Found>, bool) {
        let (mut found, has_more) = history.read(
            wanted
                .iter()
                .filter_map(|request| Some((request.0, request.1?))),
        );
        // Below `min_in_sync`, no-op entries are committed on a single disk. The loss of that disk
        // must not invalidate a cursor.
        let is_replicated = |partition| {
            let mut is_replicated = false;
            self.partitions.try_peek(partition, |local| {
                is_replicated = !local.replica.is_below_minimum()
            });
            is_replicated
        };
        found.retain(|partition, found| {
            let Found::Changes(until, records) = found else {
                return true;
            };
            let last = records.last().map(|record| record.at);
            last == Some(*until)
                || is_replicated(*partition)
                || last.map(|position| *until = position).is_some()
        });
        for &(partition, after) in wanted {
            if after.is_some() && !matches!(found.get(&partition), Some(Found::Behind)) {
                continue;
            }
            // Only the owner knows where the log ends.
            let mut ends = None;
            self.partitions.try_peek(partition, |local| {
                ends = local.read_index().map(|_| {
                    if local.replica.is_below_minimum() {
                        (history.last_operation(partition), local.replica.last())
                    } else {
                        local.replica.applied_and_last()
                    }
                });
            });
            let ends = ends.filter(|_| self.host.node().ownership(partition).is_ok());
            // An owner keeps its token until it learns of its successor, whose log may already have
            // the position.
            let is_known = |after: Position| after.epoch <= self.host.node().topology().epoch();
            let verdict = match (after, ends) {
                (None, Some((applied, _))) => Found::Changes(applied, Vec::new()),
                (Some(after), Some((_, last))) if after > last && is_known(after) => Found::Foreign,
                _ => Found::Behind,
            };
            found.insert(partition, verdict);
        }
        (found, has_more)
    }

    /// Waits, with a timeout, until the version of `history` differs from `seen`. Returns the
    /// current version.
    pub(crate) async fn await_change(history: &History, seen: u64) -> u64 {
        let _ = tokio::time::timeout(WATCH_TIMEOUT, history.changed(seen)).await;
        history.version()
    }

    /// Waits until a new round may find more than the round that recorded `seen`.
    pub(super) async fn await_news(&self, state: usize, seen: &Seen) {
        let remote = seen.remote.iter().map(async |(node, changes)| {
            let watch = self.watch(*node, state);
            let mut version = watch.version.lock().await;
            while watch.changes.load(Ordering::Acquire) == *changes {
                let query = Query::Version(self.machine.states[state].name.clone(), *version);
                match self
                    .peers
                    .query(*node, &query, WATCH_TIMEOUT + FETCH_TIMEOUT)
                    .await
                {
                    Some(QueryReply::Version(current)) if current == *version => continue,
                    Some(QueryReply::Version(current)) => *version = current,
                    _ => {}
                }
                watch.changes.fetch_add(1, Ordering::Release);
            }
        });
        let mut remote: FuturesUnordered<_> = remote.collect();
        tokio::select! {
            biased;
            () = self.own_history(state).changed(seen.local) => {}
            _ = self.host.view_after(seen.view) => {}
            Some(()) = remote.next() => {}
        }
    }
}
