//! Replaces the data of a partition on its whole ISR by an uploaded snapshot. `protocol::replace`
//! has the rules.
//!
//! The followers fetch the snapshot from the primary's store, as they do for catch-up, but stay in
//! the ISR.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::error::describe;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit_http::api::{Problem, ProblemCode};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::transfers::Receiving;
use super::{Backups, Request, Response, try_again};
use crate::host::view::PartitionView;
use crate::partitions::fetched::FetchedSnapshot;
use crate::partitions::local::LocalPartition;
use crate::position::Position;
use crate::protocol::ReplicaState;
use crate::replication::discard::{Discarded, Reason};
use crate::store::StoreError;

/// How long an installation waits for another replica: to catch up, or to have a slot for a
/// transfer.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(30);

const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// After this many failed requests, the primary leaves a follower to `monitor::repair` and
/// catch-up.
const FAILURES_MAX: u32 = 3;

/// What the primary tells its followers about its snapshot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Replacement {
    position: Position,
    bytes: u64,
}

pub(super) fn no_space(partition: PartitionId) -> Problem {
    try_again(partition, "the disk of its primary has no space for it")
}

impl Backups {
    /// Returns the error for a partition that cannot install a snapshot now, including the causes
    /// that its members report.
    pub(super) fn not_ready(&self, partition: PartitionId) -> Problem {
        let view = self.host.view();
        let record = view.partition(partition).into_iter();
        let mut causes = record
            .flat_map(|record| record.members().map(move |node| (record, node)))
            .filter_map(|(record, node)| {
                let name = view.name_of(node);
                match view.unhealthy_reason(node) {
                    _ if !view.is_live(node) => Some(format!("{name} is down")),
                    Some(reason) => Some(format!("{name} reports: {reason}")),
                    None => {
                        if record.is_behind(node) {
                            Some(format!("{name} is catching up"))
                        } else {
                            None
                        }
                    }
                }
            })
            .peekable();
        match causes.peek() {
            Some(_) => try_again(partition, Vec::from_iter(causes).join("; ")),
            None => try_again(partition, "it is moving, or changing its primary"),
        }
    }

    /// Returns whether every live member of `partition` is in sync, and these are enough for a
    /// write.
    pub(super) fn is_whole(&self, partition: PartitionId, local: &LocalPartition) -> bool {
        let view = self.host.view();
        let record = view.partition(partition);
        local.has_min_in_sync() && !record.is_some_and(PartitionView::has_live_member_behind)
    }

    /// Replaces `partition` by the complete `upload`, as its primary.
    pub(super) async fn replace_on_isr(
        &self,
        partition: PartitionId,
        run: u64,
        upload: Receiving,
    ) -> Result<(), Problem> {
        let partitions = &self.partitions;
        let data = partitions.finish_pages(upload.data).await;
        let data = data.map_err(|error| try_again(partition, describe(&*error)))?;
        let position = data.position;
        let bytes = upload.offset;
        // The followers still have the old log, whose positions this primary must not use again.
        let fallback = Position {
            seq: position.seq + 1,
            ..position
        };
        let mut previous = FetchedSnapshot::empty_at(fallback, data.time);
        let mut copied_at = None;
        let may_revert = !upload.is_checked && !self.machine.is_damaged(partition);
        let reason = if may_revert {
            Reason::UncheckedRestore
        } else {
            Reason::Restore
        };
        let discarded = self.replication.discard(partition, reason).await;
        let discarded = discarded.map_err(|error| self.store_problem(partition, &error))?;
        if may_revert {
            let copied = partitions.copy_replica(partition, fallback).await;
            let (copy, at) = copied.map_err(|error| self.store_problem(partition, &error))?;
            previous = copy;
            copied_at = Some(at);
        }
        // The restore may have been abandoned, or taken over by another run, during the upload. A
        // move may also have begun.
        partitions.update(partition, |_| ());
        let suspended = partitions.wait_for(partition, REPLICA_TIMEOUT, |local| {
            let has_changed = copied_at
                .is_some_and(|copied: Position| local.replica.has_operation_after(copied.seq));
            if has_changed
                || !self.is_current_run(run)
                || !local.replica.accepts_replacement(position)
            {
                return Some(false);
            }
            local.replica.replacement_position(0)?;
            local.replica.suspend();
            Some(true)
        });
        if suspended.await != Some(true) {
            discarded.remove_safety_copy().await;
            return Err(self.not_ready(partition));
        }
        let installed = self
            .install_replacement(partition, &discarded, data, previous)
            .await;
        discarded.remove_safety_copy().await;
        let found = partitions.peek(partition, |local| {
            (local.replica.last(), local.replica.promotable().to_vec())
        });
        if let Some((last, followers)) =
            found.filter(|found| found.0 == position || found.0 == fallback)
        {
            let replacement = Replacement {
                position: last,
                bytes,
            };
            let offer = |follower| self.offer_replacement(follower, partition, replacement);
            join_all(followers.into_iter().map(offer)).await;
        }
        self.resume(partition);
        installed?;
        let committed = partitions.wait_for(partition, REPLICA_TIMEOUT, |local| {
            if !local.replica.is_primary_in(position.epoch) {
                return Some(false);
            }
            if local.replica.is_established() && self.is_whole(partition, local) {
                Some(true)
            } else {
                None
            }
        });
        match committed.await {
            Some(true) => Ok(()),
            _ => Err(self.not_ready(partition)),
        }
    }

    /// Waits until `follower` has installed the snapshot, has failed to, or is no longer needed.
    async fn offer_replacement(
        &self,
        follower: RaftId,
        partition: PartitionId,
        replacement: Replacement,
    ) {
        let is_needed = |local: &mut LocalPartition| {
            local.replica.epoch() == replacement.position.epoch
                && local.replica.promotable().contains(&follower)
        };
        let mut failures = 0;
        while failures < FAILURES_MAX && self.partitions.peek(partition, is_needed) == Some(true) {
            let request = Request::Replace(replacement);
            match self.send_backup_request(follower, partition, request).await {
                Ok(Response::Done(false)) => {}
                Ok(_) => return,
                Err(problem) => {
                    tracing::debug!(%partition, %follower, %problem, "replica has not installed \
                        a restored snapshot");
                    failures += 1;
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
            }
        }
    }

    /// Fetches and installs the snapshot of `primary`, as a follower. Returns whether that is done.
    pub(super) async fn follow_replacement(
        self: &Arc<Self>,
        primary: RaftId,
        partition: PartitionId,
        replacement: Replacement,
    ) -> Result<bool, Problem> {
        let backups = Arc::clone(self);
        let position = replacement.position;
        let installing = async move {
            let data = backups
                .fetch_replacement(primary, partition, replacement)
                .await;
            let data = data.map_err(|error| try_again(partition, describe(&*error)))?;
            let discarded = backups
                .replication
                .discard(partition, Reason::Restore)
                .await;
            let discarded = discarded.map_err(|error| backups.store_problem(partition, &error))?;
            let suspended = backups.partitions.update(partition, |local| {
                let replica = &mut local.replica;
                if replica.accepts_replacement(position) {
                    replica.suspend();
                    Some(())
                } else {
                    None
                }
            });
            suspended
                .flatten()
                .ok_or_else(|| backups.not_ready(partition))?;
            let installed = backups.install_replacement(
                partition,
                &discarded,
                data,
                FetchedSnapshot::default(),
            );
            let installed = installed.await;
            backups.resume(partition);
            installed
        };
        let polling = self.poll_job(&self.installations, partition, position, installing);
        Ok(polling.await?.is_some())
    }

    async fn fetch_replacement(
        &self,
        primary: RaftId,
        partition: PartitionId,
        Replacement { position, bytes }: Replacement,
    ) -> Result<FetchedSnapshot, StoreError> {
        if !self
            .partitions
            .has_space_for_snapshot(partition, usize::try_from(bytes)?)
        {
            return Err("the disk has no space for the snapshot".into());
        }
        let _slot = self.replication.fetch_slot().await?;
        let deadline = self.host.now() + REPLICA_TIMEOUT;
        while self.partitions.update(partition, |local| {
            local.replica.accepts_replacement(position)
        }) == Some(true)
        {
            match self
                .replication
                .fetch_snapshot(primary, partition, None)
                .await
            {
                Ok(data) if data.position == position => return Ok(data),
                Ok(_) => break,
                Err(error) if self.host.now() >= deadline => return Err(error),
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        Err("the snapshot is no longer needed".into())
    }

    /// Installs `data` on this suspended replica. If the store rejects it, installs `previous`. If
    /// the epoch has changed, the replica is left empty instead.
    async fn install_replacement(
        &self,
        partition: PartitionId,
        discarded: &Discarded<'_>,
        data: FetchedSnapshot,
        previous: FetchedSnapshot,
    ) -> Result<(), Problem> {
        let partitions = &self.partitions;
        let position = data.position;
        let time = data.time;
        let fallback = previous.position;
        let is_due = |replica: &ReplicaState| replica.accepts_replacement(position);
        let Err(error) = discarded.replace(data, is_due).await else {
            return Ok(());
        };
        let is_reset = |replica: &ReplicaState| replica.last() == Position::START;
        let next_attempt = |local: &mut LocalPartition| {
            let accepts = local.replica.accepts_replacement(fallback);
            let position = if accepts { fallback } else { Position::START };
            if !local.condition().is_complete() && is_reset(&local.replica) {
                Some(position)
            } else {
                None
            }
        };
        if partitions.peek(partition, next_attempt).flatten().is_none() {
            return Err(self.not_ready(partition));
        }
        let mut previous = Some(previous);
        while let Some(position) = partitions.peek(partition, next_attempt).flatten() {
            let next = previous
                .take()
                .filter(|snapshot| snapshot.position == position);
            let next = next.unwrap_or_else(|| FetchedSnapshot::empty_at(position, time));
            if discarded.replace(next, is_reset).await.is_ok() {
                break;
            }
        }
        let error = describe(&*error);
        let message = format!("the application's store rejects partition {partition}: {error}");
        Err(Problem::new(ProblemCode::Rejected, message))
    }

    fn resume(&self, partition: PartitionId) {
        self.partitions
            .update(partition, |local| local.replica.resume());
    }
}
