//! Catch-up, on the side of a replica outside the ISR: it follows the primary until it is admitted,
//! and then tells the control plane. `handlers` has the primary's side.
//!
//! The replica continues after its own log if the primary still has the next entries. Otherwise, or
//! if its store on disk is empty, it installs a snapshot first.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use clusterkit::hooks::Copying;
use clusterkit::id::{Epoch, PartitionId, RaftId, StageId};
use clusterkit::internal::LocalFinding;
use clusterkit_core::notice::Notice;

use crate::host::view::PartitionView;
use crate::machine::pages::is_unlogged;
use crate::net::envelope::{Request, Response};
use crate::partitions::fetched::FetchedSnapshot;
use crate::partitions::install::NOT_NEEDED;
use crate::position::Position;
use crate::protocol::condition::Flaw;
use crate::protocol::{NotFollowed, ReplicaState};
use crate::replication::discard::Reason;
use crate::replication::{FETCHES_MAX, FETCHES_PER_SOURCE, Replication};
use crate::store::StoreError;

/// The timeout of one request to the primary.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The backoff before another attempt.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// The backoff after the disk had no space for a snapshot.
const NO_SPACE_BACKOFF: Duration = Duration::from_secs(10);

/// How often a replica that waits for its admission checks whether the primary has changed.
const EPOCH_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a replica waits for entries or its admission before it starts over. The primary may
/// have dropped it.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long failed attempts count as ordinary and are not reported: for this long, a transfer may
/// just be waiting for its turn at the primary.
const ORDINARY_RETRIES: Duration = Duration::from_secs(4);

/// How long a replica waits for a verdict, and how long it waits for its halt to be reported. The
/// halt may end meanwhile.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a node with many transfers reports the completed ones. It must be less than a second.
const BATCH_PERIOD: Duration = Duration::from_millis(200);

const REPLACED: &str = "another node has become the primary";

#[derive(Debug, thiserror::Error)]
#[error("the disk has no space for a snapshot of this partition")]
struct NoSpace;

/// The transfer of a snapshot for a catch-up.
#[derive(Clone, Copy)]
pub(crate) struct Transfer {
    stage: StageId,
    /// Whether `throttle` applies.
    is_paced: bool,
}

impl Replication {
    /// Catches up under the stage of `copying`, until the replica is admitted or no longer needed.
    pub(crate) async fn catch_up(self: Arc<Self>, copying: Copying) {
        let partition = copying.partition();
        let stage = copying.stage();
        let mut begun = self.host.now();
        let epoch = loop {
            // A request to a paused primary would only end with its timeout.
            let primary = self.host.primary(partition);
            let source_down = self
                .host
                .wait_until(|view| primary.is_some_and(|primary| !view.is_live(primary)));
            let reason: StoreError = tokio::select! {
                biased;
                () = copying.ended() => return,
                () = source_down => REPLACED.into(),
                never = self.report_throttling(&copying) => never,
                followed = self.follow(partition, stage) => match followed {
                    Ok(Some(epoch)) => break epoch,
                    Ok(None) => {
                        begun = self.host.now();
                        continue;
                    }
                    Err(reason) => reason,
                }
            };
            tracing::debug!(%partition, %stage, %reason, "replica has not caught up yet");
            let lacks_space = reason.is::<NoSpace>();
            let backoff = if lacks_space {
                NO_SPACE_BACKOFF
            } else {
                RETRY_BACKOFF
            };
            if lacks_space || self.host.now() >= begun + ORDINARY_RETRIES {
                let notice = Notice::new(
                    "copy",
                    format!("the copy of partition {partition} keeps failing"),
                )
                .with_error(&reason)
                .with_next("it is retried until it succeeds");
                let failure = LocalFinding::FailedAttempt { notice, backoff };
                self.host.handle().report("copies", [failure]);
            }
            tokio::time::sleep(backoff).await;
        };
        // Wait for a pending verdict first. Once in the ISR, the replica may be made the primary at
        // once, and a primary cannot get a verdict.
        let decided = self
            .partitions
            .wait_for(partition, REPORT_TIMEOUT, |local| {
                (!local.condition().has(Flaw::Suspect)).then_some(())
            });
        decided.await;
        self.await_halt_reported(partition).await;
        self.await_batch(partition).await;
        if let Err(error) = copying.admitted(epoch).await {
            tracing::debug!(%partition, %error, "admission to the ISR was not recorded");
        }
    }

    /// While transfers wait for slots, waits for the next multiple of [`BATCH_PERIOD`], unless the
    /// replica is a repair. The moves then share their commits in the control plane, which take
    /// more CPU than a small partition does.
    async fn await_batch(&self, partition: PartitionId) {
        if self.fetch_slots.available_permits() <= FETCHES_MAX - FETCHES_PER_SOURCE
            && self
                .host
                .view()
                .partition(partition)
                .is_some_and(PartitionView::is_fully_replicated)
        {
            let passed = self.host.now().as_nanos() % u64::from(BATCH_PERIOD.subsec_nanos());
            tokio::time::sleep(BATCH_PERIOD.saturating_sub(Duration::from_nanos(passed))).await;
        }
    }

    /// On an ephemeral node, waits until the cluster knows whether the replica has halted at the
    /// data that it has just copied. Otherwise the node could pass its readiness probe in between,
    /// and the platform would then delete another node, which can read the data.
    async fn await_halt_reported(&self, partition: PartitionId) {
        let view = self.host.view();
        let Some(me) = view.me().filter(|me| view.is_ephemeral(*me)) else {
            return;
        };
        let copied = self
            .partitions
            .peek(partition, |local| local.replica.last());
        let applying = self
            .partitions
            .wait_for(partition, PROGRESS_TIMEOUT, |local| {
                (!local.can_apply() || Some(local.replica.applied()) >= copied).then_some(())
            });
        applying.await;
        let reported = self.host.wait_until(|view| {
            self.machine.halts.lasting(partition).is_none()
                || view
                    .partition(partition)
                    .is_none_or(|record| record.is_halted(me))
        });
        let _ = tokio::time::timeout(REPORT_TIMEOUT, reported).await;
    }

    /// Follows the current primary until it has admitted this replica. Returns the primary's epoch,
    /// or `None` if the replica has been bypassed, and must ask again.
    async fn follow(
        &self,
        partition: PartitionId,
        stage: StageId,
    ) -> Result<Option<Epoch>, StoreError> {
        let partitions = &self.partitions;
        let primary = self
            .host
            .primary(partition)
            .ok_or("the partition has no primary")?;
        self.salvage_tail(partition).await?;
        // Without space for the next entries, only a smaller snapshot can help.
        let next_bytes = partitions.peek(partition, |local| local.refused_bytes);
        let has_space = partitions.has_space_for_entries(partition, next_bytes.unwrap_or(0).max(1));
        let positions = partitions.update(partition, |local| {
            if has_space && !local.condition().needs_snapshot() {
                Some(local.replica.applied_and_last())
            } else {
                None
            }
        });
        // Only the first transfer is paced: if the primary's log has outrun one snapshot, it would
        // outrun the next snapshot at the same pace.
        let mut is_first = true;
        let mut transfer = || {
            let is_paced = std::mem::take(&mut is_first);
            self.transfer_snapshot(primary, partition, Transfer { stage, is_paced })
        };
        let mut positions = match positions.flatten() {
            Some(positions) => positions,
            None => transfer().await?,
        };
        let epoch = loop {
            // Flush first, because the primary counts the log in a follow request as durable.
            partitions.flushed().await?;
            let follow = (partition, stage, positions);
            let response = self.peers.request_follow(primary, follow, REQUEST_TIMEOUT);
            match response.await? {
                Response::Following(epoch) => break epoch,
                Response::NotFollowed(NotFollowed::NeedsData) => {
                    positions = transfer().await?;
                }
                Response::NotFollowed(reason) => return Err(reason.into()),
                other => return Err(format!("unexpected response: {other:?}").into()),
            }
        };
        let mut advanced_at = self.host.now();
        while self.host.now().saturating_since(advanced_at) < PROGRESS_TIMEOUT {
            if self.is_bypassed(partition)
                && !self.rest_while_bypassed(partition, stage, epoch).await
            {
                return Ok(None);
            }
            let admitted = partitions.wait_for(partition, EPOCH_CHECK_INTERVAL, |local| {
                local.replica.is_admitted(stage, epoch).then_some(())
            });
            if admitted.await.is_some() {
                return Ok(Some(epoch));
            }
            if partitions.peek(partition, |local| local.condition().counts_as_synced())
                == Some(false)
            {
                return Err("the replica is unfit for the ISR".into());
            }
            let current = partitions.update(partition, |local| {
                if local.replica.epoch() == epoch {
                    Some(local.replica.applied_and_last())
                } else {
                    None
                }
            });
            let current = current.flatten().ok_or(REPLACED)?;
            if current != positions {
                positions = current;
                advanced_at = self.host.now();
            }
        }
        Err("the primary has not admitted the replica".into())
    }

    fn is_bypassed(&self, partition: PartitionId) -> bool {
        let view = self.host.view();
        view.partition(partition)
            .and_then(PartitionView::bypassed)
            .is_some_and(|node| view.me() == Some(node))
    }

    /// Waits while the primary of `epoch` feeds this bypassed replica. Returns true if the replica
    /// has become admitted or unfit, and false if the primary has changed or may have dropped it.
    async fn rest_while_bypassed(
        &self,
        partition: PartitionId,
        stage: StageId,
        epoch: Epoch,
    ) -> bool {
        let last = || {
            self.partitions
                .peek(partition, |local| local.replica.last())
        };
        loop {
            let before = last();
            let ended = self
                .partitions
                .wait_for(partition, PROGRESS_TIMEOUT, |local| {
                    // The primary may have admitted this replica before it knew of the bypass.
                    let is_admitted = local.replica.is_admitted(stage, epoch);
                    let rests = local.replica.epoch() <= epoch
                        && local.condition().counts_as_synced()
                        && self.is_bypassed(partition);
                    if is_admitted || !rests {
                        Some(is_admitted || !local.condition().counts_as_synced())
                    } else {
                        None
                    }
                });
            match ended.await {
                None if last() != before => {}
                ended => return ended == Some(true),
            }
        }
    }

    /// Fetches a snapshot of `partition` from its primary and installs it, once a transfer slot is
    /// free. Keeps the old data until the snapshot has arrived. Returns the applied and the last
    /// position afterwards.
    async fn transfer_snapshot(
        &self,
        primary: RaftId,
        partition: PartitionId,
        transfer: Transfer,
    ) -> Result<(Position, Position), StoreError> {
        let partitions = &self.partitions;
        let discarded = self.discard(partition, Reason::CatchUp).await?;
        let _share = self.source_slot(primary).await?;
        let _slot = self.fetch_slot().await?;
        if self.host.primary(partition) != Some(primary) {
            return Err(REPLACED.into());
        }
        let mut data = self
            .fetch_snapshot(primary, partition, Some(transfer))
            .await?;
        // A primary that cannot commit may have acknowledged more than it has applied. So also
        // fetch the log up to this replica's last position, in order to keep such entries that the
        // replica already has.
        let last = partitions.peek(partition, |local| local.replica.last());
        let last = last.ok_or(NOT_NEEDED)?;
        let entries = self.fetch_log(partition, data.position, last, primary);
        data.entries = entries.await?.unwrap_or_default();
        let is_due = |replica: &ReplicaState| replica.is_assigned() && replica.last() == last;
        discarded.replace(data, is_due).await?;
        let positions = partitions.peek(partition, |local| local.replica.applied_and_last());
        Ok(positions.ok_or(NOT_NEEDED)?)
    }

    /// Fetches a snapshot of `partition` from the member `from`: with a `transfer` for catch-up,
    /// without for reconciliation.
    pub(crate) async fn fetch_snapshot(
        &self,
        from: RaftId,
        partition: PartitionId,
        transfer: Option<Transfer>,
    ) -> Result<FetchedSnapshot, StoreError> {
        self.fetch_pages(from, partition, transfer, false).await
    }

    /// As [`Self::fetch_snapshot`]. With `is_for_comparison`, the snapshot has only the in-memory
    /// states, with their digests.
    pub(crate) async fn fetch_pages(
        &self,
        from: RaftId,
        partition: PartitionId,
        transfer: Option<Transfer>,
        is_for_comparison: bool,
    ) -> Result<FetchedSnapshot, StoreError> {
        let mut page = BytesMut::new();
        let mut data = FetchedSnapshot::default();
        let stage = transfer.map(|transfer| transfer.stage);
        let mut size = 0;
        for part in 0.. {
            let request = Request::Copy {
                partition,
                stage,
                part,
                is_for_comparison,
            };
            let requested_at = self.host.now();
            match self.peers.request(from, &request, REQUEST_TIMEOUT).await? {
                Response::Part {
                    position,
                    time,
                    bytes,
                    ends_page,
                    is_last,
                } => {
                    if part == 0 {
                        data.position = position;
                        data.time = time;
                    } else if position != data.position {
                        return Err("the chunk belongs to another snapshot".into());
                    }
                    page.extend_from_slice(&bytes);
                    size += if is_unlogged(&page) { 0 } else { bytes.len() };
                    // Reconciliation is exempt: the partition is unavailable without this snapshot.
                    if stage.is_some() && !self.partitions.claim_space(partition, &mut data, size) {
                        return Err(NoSpace.into());
                    }
                    if transfer.is_some_and(|transfer| transfer.is_paced) {
                        self.throttle(partition, bytes.len() as u64, requested_at)
                            .await;
                    }
                    if ends_page {
                        let page = std::mem::take(&mut page).freeze();
                        self.partitions.add_page(partition, &mut data, page).await?;
                    }
                    if is_last {
                        return self.partitions.finish_pages(data).await;
                    }
                }
                Response::NotFollowed(reason) => return Err(reason.into()),
                other => return Err(format!("unexpected response: {other:?}").into()),
            }
        }
        Err("the snapshot has too many chunks".into())
    }
}
