//! Reconciliation: before this node acts as primary, it adopts the newest log among the members of
//! the partition.
//!
//! The node's disk may have been restored from a backup. If all nodes were stopped, the cluster
//! cannot tell, and may name this node primary. Rule 7 of `protocol` says when reconciliation is
//! due. It is also due after a primary that acknowledged quorum writes (see `protocol::quorum`),
//! and after a crash (see `protocol::unclean`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::cluster::Instant;
use clusterkit::id::{Epoch, PartitionId, RaftId};
use clusterkit::internal::LocalFinding;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::text::counted;
use futures_util::future::join_all;

use crate::host::view::{ClusterView, PartitionView};
use crate::net::envelope::{Request, Response};
use crate::partitions::local::LocalPartition;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::protocol::log::Entry;
use crate::replication::Replication;
use crate::replication::discard::Reason;
use crate::store::StoreError;

/// How long after startup the partitions of this node wait for members that do not respond yet.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

/// The timeout of one request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long partitions wait for a member before that is an alarm.
const ALARM_DELAY: Duration = Duration::from_millis(500);

/// The backoff before members are asked again.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

const CHANGED: &str = "a replica or the primary has changed meanwhile";

/// The reconciliation of a partition for which this node has been named primary.
struct Reconciliation {
    partition: PartitionId,
    epoch: Epoch,
    /// The other members that are live.
    live: BTreeSet<RaftId>,
    /// Whether another member is down, and expected back.
    is_awaited: bool,
    /// Whether members may lack acknowledged operations although they are in sync.
    needs_read_quorum: bool,
}

/// The state of another member's log.
#[derive(Clone, Copy)]
struct LogStatus {
    last: Position,
    is_intact: bool,
}

/// What keeps a reconciliation from ending.
enum Obstacle {
    /// One of these members must respond. With `are_down`, the wait ends only when one of them
    /// returns, or when it times out.
    Awaits {
        members: Vec<RaftId>,
        are_down: bool,
    },
    /// The cluster must first record that quorum writes may be lost.
    Loss,
}

impl Reconciliation {
    /// Returns what `local` still needs, after the responses `found`.
    fn obstacle(
        &self,
        local: &LocalPartition,
        view: &ClusterView<'_>,
        found: &[(LogStatus, RaftId)],
    ) -> Option<Obstacle> {
        let replica = &local.replica;
        let record = view.partition(self.partition)?;
        let awaits = |members, are_down| Some(Obstacle::Awaits { members, are_down });
        if !self.is_due(replica) {
            return awaits(Vec::new(), false);
        }
        let responders = || found.iter().map(|(_, node)| *node);
        let intact = found.iter().filter(|(log, _)| log.is_intact).count();
        let can_continue = !local.condition().needs_snapshot();
        if !replica.has_read_quorum(found.len() + record.given_up(), intact) {
            return awaits(
                record.members().collect(),
                can_continue && found.len() == self.live.len(),
            );
        }
        let peers = record.complete_peers(replica);
        if !peers.is_empty() && !responders().any(|node| peers.contains(&node)) {
            let are_down = !peers.iter().any(|node| view.is_live(*node));
            return awaits(peers, can_continue && are_down);
        }
        let keepers = 1 + responders()
            .filter(|node| !record.has_lost_data(*node))
            .count();
        let known_loss = view.last_loss(self.partition).map(|loss| loss.epoch);
        if replica.has_unrecorded_loss(keepers, known_loss) {
            Some(Obstacle::Loss)
        } else {
            None
        }
    }

    /// Returns whether `replica` still waits for this reconciliation.
    fn is_due(&self, replica: &ReplicaState) -> bool {
        replica.needs_reconciliation() && replica.epoch() == self.epoch
    }

    fn of(
        partition: PartitionId,
        view: &ClusterView<'_>,
        me: Option<RaftId>,
        needs_read_quorum: bool,
    ) -> Option<Self> {
        let record = view.partition(partition)?;
        let others = record.members().filter(|node| Some(*node) != me);
        let others = others.filter_map(|node| view.node(node));
        let (live, down): (Vec<_>, Vec<_>) = others.partition(|node| node.status.is_live());
        Some(Self {
            partition,
            epoch: record.epoch(),
            live: live.iter().map(|node| node.raft_id).collect_tree(),
            is_awaited: down.iter().any(|node| record.counts_on(node.raft_id)),
            needs_read_quorum,
        })
    }
}

impl Replication {
    /// Reconciles partitions whenever that is due.
    pub(crate) async fn reconcile_logs(self: Arc<Self>) {
        let mut deadline = None;
        let mut alarm_at = None;
        // The partitions whose awaited peers are all down, and may be given up. Each has the time
        // at which its wait began, and the timeout of that wait.
        let mut limited: BTreeMap<(PartitionId, Epoch), (Instant, Duration)> = BTreeMap::new();
        loop {
            self.partitions.unreconciled().filled().await;
            let due = self.partitions.unreconciled().take(usize::MAX);
            let deadline = *deadline.get_or_insert_with(|| self.host.now() + STARTUP_GRACE);
            let view = self.host.view();
            let me = view.own_record().map(|me| me.raft_id);
            let due = due.into_iter().filter_map(|partition| {
                let may_lack = self.partitions.peek(partition, |local| {
                    if local.replica.needs_reconciliation() {
                        Some(local.replica.may_lack())
                    } else {
                        None
                    }
                });
                Reconciliation::of(partition, &view, me, may_lack?? > 0)
            });
            let due: Vec<Reconciliation> = due.collect();
            let responses = self.query_members(&due).await;
            let mut pending = Vec::new();
            let mut without_quorum = Vec::new();
            let mut lost = Vec::new();
            let mut awaited = BTreeSet::new();
            let mut still_limited = BTreeMap::new();
            for reconciliation in due {
                let partition = reconciliation.partition;
                let response = |node: &RaftId| Some((*responses.get(&(partition, *node))?, *node));
                let found: Vec<(LogStatus, RaftId)> =
                    reconciliation.live.iter().filter_map(response).collect();
                let has_responded = |node: &RaftId| responses.contains_key(&(partition, *node));
                let obstacle = self
                    .partitions
                    .peek(partition, |local| {
                        reconciliation.obstacle(local, &view, &found)
                    })
                    .flatten();
                let key = (partition, reconciliation.epoch);
                let newest = found.iter().map(|(log, node)| (log.last, *node)).max();
                // Wait for a member that is down only if no other member is live.
                let is_alone = reconciliation.live.is_empty() && reconciliation.is_awaited;
                if let Some(Obstacle::Awaits { members, are_down }) = obstacle {
                    let is_missing = |node: &RaftId| Some(*node) != me && !has_responded(node);
                    let missing = Vec::from_iter(members.into_iter().filter(is_missing));
                    // The timeout runs only from the moment at which it applies, because a member
                    // that restarts needs a moment to report its setting again.
                    if are_down && let Some(limit) = self.wait_limit(partition, &missing, &found) {
                        let since = limited.get(&key).map(|(since, _)| *since);
                        still_limited
                            .insert(key, (since.unwrap_or_else(|| self.host.now()), limit));
                    }
                    awaited.extend(missing);
                    without_quorum.push(partition);
                } else if matches!(obstacle, Some(Obstacle::Loss)) {
                    lost.push(key);
                    pending.push(partition);
                } else if (found.len() < reconciliation.live.len() || is_alone)
                    && self.host.now() < deadline
                {
                    pending.push(partition);
                } else if let Err(error) = self.reconcile(&reconciliation, newest).await {
                    tracing::debug!(%partition, %error, "could not adopt the newest log yet");
                    pending.push(partition);
                }
            }
            let node = self.host.node();
            let now = self.host.now();
            limited = still_limited;
            if awaited.is_empty() {
                alarm_at = None;
                self.host.handle().report("reconciliation", []);
            } else if now >= *alarm_at.get_or_insert(now + ALARM_DELAY) {
                let names = Vec::from_iter(awaited.iter().map(|node| view.name_of(*node)));
                let end = limited.values().map(|(_, limit)| *limit).max();
                let end = end.filter(|_| limited.len() == without_quorum.len());
                let end = end.map_or_else(
                    || String::from("without a limit"),
                    |limit| format!("for at most {} s", limit.as_secs()),
                );
                let text = format!(
                    "{} may lack the last writes of {}, and waits for {}, {end}",
                    node.node_id(),
                    counted(without_quorum.len(), "partition"),
                    names.join(" or ")
                );
                let alarm =
                    LocalFinding::alarm(AlarmKind::AwaitsReplica, text, without_quorum.len());
                self.host.handle().report("reconciliation", [alarm]);
            }
            let overdue = limited
                .iter()
                .filter(|(_, (since, limit))| now >= *since + *limit);
            let overdue = Vec::from_iter(overdue.map(|(partition, _)| *partition));
            if !overdue.is_empty() {
                tracing::warn!(
                    partitions = overdue.len(),
                    "continuing without the replicas that are down"
                );
                self.host.handle().give_up_replicas(overdue).await;
            }
            if !lost.is_empty() {
                self.host.handle().lose_quorum_writes(lost).await;
            }
            pending.extend(without_quorum);
            if !pending.is_empty() {
                self.partitions.unreconciled().add(pending);
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// Returns how long `partition` waits for the `missing` members, after the responses `found`.
    fn wait_limit(
        &self,
        partition: PartitionId,
        missing: &[RaftId],
        found: &[(LogStatus, RaftId)],
    ) -> Option<Duration> {
        let limit = self.host.handle().replica_wait_limit(missing)?;
        let view = self.host.view();
        let slow = view
            .partition(partition)
            .and_then(PartitionView::slow_follower);
        // If the slow node had not been bypassed, its response would have ended the wait, unless
        // the wait is for the members that hold quorum writes.
        let was_bypassed = found.iter().any(|(_, node)| Some(*node) == slow)
            && self
                .partitions
                .peek(partition, |local| local.replica.may_lack())
                == Some(0);
        if was_bypassed && self.host.handle().prefers_availability() {
            return Some(STARTUP_GRACE);
        }
        // Nodes that start together need a moment, whatever the repair delay is.
        Some(limit.max(STARTUP_GRACE))
    }

    /// Asks each member once for the last positions of its logs.
    async fn query_members(
        &self,
        due: &[Reconciliation],
    ) -> BTreeMap<(PartitionId, RaftId), LogStatus> {
        let mut by_node: BTreeMap<RaftId, Vec<(PartitionId, Epoch)>> = BTreeMap::new();
        for reconciliation in due {
            for &node in &reconciliation.live {
                let partitions = by_node.entry(node).or_default();
                partitions.push((reconciliation.partition, reconciliation.epoch));
            }
        }
        let requests = by_node.into_iter().map(async |(node, partitions)| {
            let request = Request::Compare(partitions.clone());
            let responses = match self.peers.request(node, &request, REQUEST_TIMEOUT).await {
                Ok(Response::Compared(responses)) => responses,
                other => {
                    tracing::debug!(%node, ?other, "could not compare logs yet");
                    Vec::new()
                }
            };
            let to_check = due.iter().filter(|reconciliation| {
                reconciliation.needs_read_quorum && reconciliation.live.contains(&node)
            });
            let to_check: Vec<PartitionId> = to_check
                .map(|reconciliation| reconciliation.partition)
                .collect();
            let mut intact = BTreeSet::new();
            if !to_check.is_empty()
                && !responses.is_empty()
                && let Ok(Response::Intact(found)) = self
                    .peers
                    .request(node, &Request::Intact(to_check), REQUEST_TIMEOUT)
                    .await
            {
                intact.extend(found);
            }
            let responses = partitions.into_iter().zip(responses);
            let responses = responses.filter_map(|((partition, _), last)| {
                let last = last?;
                let is_intact = intact.contains(&partition);
                Some(((partition, node), LogStatus { last, is_intact }))
            });
            responses.collect::<Vec<_>>()
        });
        join_all(requests)
            .await
            .into_iter()
            .flatten()
            .collect_tree()
    }

    /// Adopts the `newest` log of the other members, and then lets this node act as primary.
    async fn reconcile(
        &self,
        reconciliation: &Reconciliation,
        newest: Option<(Position, RaftId)>,
    ) -> Result<(), StoreError> {
        let partition = reconciliation.partition;
        let has_all = |local: &LocalPartition| {
            local.condition().is_complete()
                && newest.is_none_or(|(last, _)| last <= local.replica.last())
        };
        if let Some((last, node)) = newest
            && self.partitions.peek(partition, |local| has_all(local)) == Some(false)
        {
            // The missing entries are often only operations that were never acknowledged.
            tracing::debug!(%partition, %node, "fetching entries that this replica lacks");
            self.adopt_log(reconciliation, last, node).await?;
        }
        let finished = self.partitions.update(partition, |local| {
            if reconciliation.is_due(&local.replica) && has_all(local) {
                local.replica.finish_reconciliation();
                Some(())
            } else {
                None
            }
        });
        Ok(finished.flatten().ok_or(CHANGED)?)
    }

    /// Adopts the log of `node`, which ends at `last`.
    async fn adopt_log(
        &self,
        reconciliation: &Reconciliation,
        last: Position,
        node: RaftId,
    ) -> Result<(), StoreError> {
        let partition = reconciliation.partition;
        let positions = self.partitions.peek(partition, |local| {
            if local.condition().is_complete() {
                Some(local.replica.applied_and_last())
            } else {
                None
            }
        });
        // The positions that both logs may have, the best one first.
        let shared = positions.flatten().map(|(applied, last)| [last, applied]);
        for after in shared.into_iter().flatten() {
            if let Some(entries) = self.fetch_log(partition, after, last, node).await? {
                let merged = self.partitions.update(partition, |local| {
                    let is_due = reconciliation.is_due(&local.replica);
                    is_due.then(|| local.replica.merge_entries(after, entries))?
                });
                return Ok(merged.flatten().map(drop).ok_or(CHANGED)?);
            }
        }
        // The local replica stays as it is until everything has arrived: `node` may fail, or delete
        // its own replica.
        let mut data = self.fetch_snapshot(node, partition, None).await?;
        let entries = self.fetch_log(partition, data.position, last, node);
        data.entries = entries.await?.ok_or(CHANGED)?;
        let discarded = self.discard(partition, Reason::Reconciliation).await?;
        discarded
            .replace(data, |replica| reconciliation.is_due(replica))
            .await
    }

    /// Returns the entries of `node` from `after` up to at least `last`, or `None` if its log does
    /// not have them.
    pub(super) async fn fetch_log(
        &self,
        partition: PartitionId,
        mut after: Position,
        last: Position,
        node: RaftId,
    ) -> Result<Option<Vec<Entry>>, StoreError> {
        let mut all = Vec::new();
        while after < last {
            let request = Request::After(partition, after);
            let Response::Entries(Some(entries)) =
                self.peers.request(node, &request, REQUEST_TIMEOUT).await?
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
