//! Makes replicas equal again after two different builds have written to them (`machine::drift`).
//!
//! A replica is *marked* if it has applied operations that another build wrote. A marked replica
//! waits until the rollout has ended, and compares itself with the others. If it differs, it
//! installs the snapshot of an unmarked replica, on which each operation was applied by the build
//! that wrote it. If all replicas are marked, the primary counts as unmarked.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::id::{PartitionId, RaftId};
use clusterkit::internal::Pool;
use clusterkit::internal::Snapshots as _;
use clusterkit_http::api::verify::Comparison;
use clusterkit_http::api::{Problem, ProblemCode};

use super::{BackupHandler, Backups, Request, Response, try_again, unexpected};
use crate::host::WAIT_TIMEOUT;
use crate::machine::adapter::AnyStore;
use crate::replication::discard::Reason;
use crate::store::StoreError;

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_millis(500);

/// After a failed attempt, the task pauses for this multiple of the attempt's duration, because the
/// attempt may have read a whole partition.
const REST_FACTOR: u32 = 2;

/// What the members of a partition have reported about their drift marks.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) marked: BTreeSet<RaftId>,
    has_other_build: bool,
}

impl Backups {
    pub(crate) async fn align_replicas(self: Arc<Self>) {
        let drift = &self.machine.drift;
        let mut changed = drift.changed.subscribe();
        while !drift.partitions().is_empty() || changed.changed().await.is_ok() {
            for partition in drift.partitions() {
                let begun = self.host.now();
                match self.align(partition).await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        tracing::debug!(%partition, %error, "cannot align a replica yet");
                        tokio::time::sleep(self.host.now().saturating_since(begun) * REST_FACTOR)
                            .await;
                    }
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Asks `nodes` and this node whether their replicas of `partition` are marked.
    pub(super) async fn survey(
        &self,
        partition: PartitionId,
        nodes: &[RaftId],
    ) -> Result<Survey, Problem> {
        let drift = &self.machine.drift;
        let view = self.host.view();
        let mut survey = Survey::default();
        if !self.machine.stores().any(AnyStore::may_keep) {
            return Ok(survey);
        }
        let me = view
            .me()
            .ok_or_else(|| try_again(partition, "this node is starting"))?;
        let mark = drift.get(partition);
        survey.marked.extend(mark.map(|_| me));
        for &node in nodes.iter().filter(|node| **node != me) {
            let request = Request::Drift {
                sample: mark.and_then(|_| drift.sample()),
            };
            match self.send_backup_request(node, partition, request).await? {
                Response::Drift {
                    is_marked,
                    writes_sample,
                } => {
                    survey.marked.extend(is_marked.then_some(node));
                    survey.has_other_build |= writes_sample;
                }
                other => return Err(unexpected(&other)),
            }
        }
        Ok(survey)
    }

    /// Tries to align this node's replica of `partition`. Returns false if the rollout has not
    /// ended.
    async fn align(self: &Arc<Self>, partition: PartitionId) -> Result<bool, StoreError> {
        let drift = &self.machine.drift;
        let view = self.host.view();
        let (Some(mark), Some(record), Some(me)) =
            (drift.get(partition), view.partition(partition), view.me())
        else {
            return Ok(true);
        };
        let members = Vec::from_iter(record.members());
        let is_ready = |node: &RaftId| view.is_live(*node) && record.is_applied_on(*node);
        if !members.contains(&me) || !members.iter().all(is_ready) {
            return Ok(true);
        }
        let Survey {
            marked,
            has_other_build,
        } = self
            .survey(partition, &members)
            .await
            .map_err(|problem| problem.message)?;
        if has_other_build {
            return Ok(false);
        }
        let source = record
            .primary()
            .into_iter()
            .chain(members)
            .find(|node| !marked.contains(node));
        // Only one replica of a partition is aligned at a time.
        let Some(source) = source.filter(|_| marked.first() == Some(&me)) else {
            if source.is_none() && record.primary() == Some(me) {
                drift.clear_until(partition, mark);
            }
            return Ok(true);
        };
        let transfer = xxhash_rust::xxh3::xxh3_64(format!("{me} {:?}", self.host.now()).as_bytes());
        let comparison = self.request_comparison(partition, transfer).await?;
        // If unmarked replicas differ too, `verify` must show all of them.
        if let Some(comparison) = comparison.filter(|comparison| comparison.differing().is_empty())
        {
            let is_compared = |node| {
                comparison
                    .replicas
                    .iter()
                    .any(|replica| view.node(node).is_some_and(|node| node.id == replica.node))
            };
            if !is_compared(source) {
                return Err("the unmarked replica was not compared".into());
            }
            if !is_compared(me) {
                // The copy needs a new transfer id. With the same id, the comparison's timeout
                // would end the hold that the copy needs.
                return self
                    .copy_from(partition, source, transfer.wrapping_add(1))
                    .await
                    .map(|()| true);
            }
        }
        drift.clear_until(partition, mark);
        Ok(true)
    }

    /// Asks the primary to compare the replicas of `partition`. Returns `None` if the application's
    /// data cannot be compared.
    async fn request_comparison(
        self: &Arc<Self>,
        partition: PartitionId,
        transfer: u64,
    ) -> Result<Option<Comparison>, StoreError> {
        let handler = BackupHandler(Arc::downgrade(self));
        loop {
            match handler.compare(partition, transfer).await {
                Ok(None) => {}
                Ok(comparison) => return Ok(comparison),
                Err(problem) if problem.code == ProblemCode::Rejected => return Ok(None),
                Err(problem) => return Err(problem.message.into()),
            }
        }
    }

    /// Replaces the data of this replica with the data of `source`. The replica stays in the ISR,
    /// but does not stay the primary.
    async fn copy_from(
        &self,
        partition: PartitionId,
        source: RaftId,
        transfer: u64,
    ) -> Result<(), StoreError> {
        let size = self.machine.partition_size(partition).await.unwrap_or(0);
        if !self
            .partitions
            .has_space_for_snapshot(partition, usize::try_from(size)?)
        {
            return Err("the disk has no space for a snapshot".into());
        }
        self.machine.drift.set_aligning(Some(partition));
        let replacing = async {
            let following = self.partitions.wait_for(partition, WAIT_TIMEOUT, |local| {
                local.hold_at(transfer, 0);
                (!local.replica.is_primary()).then_some(())
            });
            following.await.ok_or("this replica stays the primary")?;
            self.replication
                .skip_to_snapshot(partition, source, Reason::Skip)
                .await
        };
        let overflowing = async {
            while self
                .partitions
                .peek(partition, |local| local.replica.log_bytes())
                < Some(self.machine.memory.share(Pool::Retained))
            {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        let replaced = tokio::select! {
            biased;
            replaced = replacing => replaced,
            () = overflowing => Err("the log has outgrown its limit".into()),
        };
        self.move_hold(partition, transfer, None);
        self.machine.drift.set_aligning(None);
        replaced?.ok_or("this build cannot read the snapshot")?;
        tracing::warn!(%partition, "replaced a replica that differed after it had applied the \
            operations of another build");
        Ok(())
    }
}
