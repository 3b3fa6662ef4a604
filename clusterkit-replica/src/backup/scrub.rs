//! The background scrub: reads all data of this node slowly, so that damage is found while other
//! replicas are intact.
//!
//! A primary compares the replicas of its partitions, which makes each store verify its checksums;
//! `monitor::repair` replaces a damaged replica. Replicas that differ raise an alarm. Followers
//! then take the primary's state, unless a majority differs from the primary. A damaged WAL is
//! rewritten from the stores.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::cluster::Instant;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::internal::LocalFinding;
use clusterkit_http::api::{Problem, ProblemCode};
use tokio::time::sleep;

use super::{Backups, Request};
use crate::host::view::ClusterView;
use crate::machine::adapter::AnyStore;
use crate::monitor::Monitor;
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::store::StoreError;

/// The scrub pauses for this multiple of the time that it has worked. Three replicas then spend 1 %
/// of their time on scrubbing.
const REST_FACTOR: u32 = 300;

/// The longest pause. Without this cap, a step that waited for a timeout, or during which the
/// machine was suspended, would cause a longer pause.
const REST_MAX: Duration = Duration::from_hours(1);

const IS_OFF: &str = "the scrub is off, so damaged or diverged replicas can go unnoticed: set \
                      CLUSTERKIT_SCRUB_INTERVAL_MS above 0";
const CANNOT_COMPARE: &str = "the scrub cannot compare replicas, so a divergence goes unnoticed: \
                              `Store::canonical_snapshot` or `State::canonical` returns `None`";

impl Backups {
    pub(crate) async fn scrub(self: Arc<Self>, monitor: Arc<Monitor>, disk: Option<Arc<Disk>>) {
        let node = self.host.node();
        let interval = self.host.handle().scrub_interval();
        let count = node.topology().partition_count();
        if interval.is_zero() {
            return self.host.warn(IS_OFF);
        }
        self.check_comparable().await;
        // Start at a random step, so that frequent restarts leave nothing out. The step after the
        // last partition is the WAL.
        let first = xxhash_rust::xxh3::xxh3_64(node.incarnation().to_string().as_bytes());
        let mut can_compare = true;
        for turn in first >> 1..u64::MAX {
            sleep(interval / (count + 1)).await;
            let step = u32::try_from(turn % u64::from(count + 1)).unwrap_or(count);
            let partition = PartitionId(step);
            let begun = self.host.now();
            let scrubbed = match &disk {
                Some(disk) if step == count => {
                    self.scrub_wal(disk).await.and(self.drop_caches(disk).await)
                }
                _ if step == count || self.host.is_elsewhere(partition) => continue,
                _ if can_compare && node.ownership(partition).is_ok() => {
                    let compared = self.scrub_replicas(partition, turn).await;
                    can_compare = !compared
                        .as_ref()
                        .is_err_and(|problem| problem.code == ProblemCode::Rejected);
                    if !can_compare {
                        self.host.warn(CANNOT_COMPARE);
                    }
                    compared.map_err(|problem| problem.message.into())
                }
                _ if !can_compare && self.machine.is_blocking() => {
                    monitor.read_all(partition).await
                }
                _ => continue,
            };
            match scrubbed {
                Ok(()) if step == count => {}
                Ok(()) => self.rest(begun).await,
                Err(error) => {
                    tracing::debug!(step, error = describe(&*error), "the scrub skips a step")
                }
            }
        }
    }

    /// Warns as soon as this node has a replica, if that replica cannot be compared. The scrub
    /// itself may take an hour to reach it.
    async fn check_comparable(&self) -> Option<()> {
        let held = |view: &ClusterView<'_>| {
            let me = view.me()?;
            Some(view.partitions().find(|record| record.is_in_sync(me))?.id())
        };
        self.host.wait_until(|view| held(view).is_some()).await;
        let partition = held(&self.host.view())?;
        let shared = self
            .partitions
            .share_data(partition, Position::START)
            .await
            .ok()?;
        let probing = self
            .partitions
            .with_data(partition, shared, move |machine, _| {
                machine.canonical_snapshot(partition).is_none()
            });
        if probing.await.ok()?? {
            self.host.warn(CANNOT_COMPARE);
            Some(())
        } else {
            None
        }
    }

    async fn scrub_replicas(&self, partition: PartitionId, transfer: u64) -> Result<(), Problem> {
        let comparison = self.compare_replicas(partition, transfer, None).await?;
        let differing = comparison
            .differing()
            .into_iter()
            .filter(|replica| replica.digest.is_some());
        let nodes = Vec::from_iter(differing.map(|replica| replica.node.as_str()));
        if !nodes.is_empty() {
            let text = format!(
                "the replicas of partition {partition} differ on {}",
                nodes.join(", ")
            );
            let alarm = LocalFinding::alarm(AlarmKind::Divergence, text, 1);
            self.host.handle().report("scrub", [alarm]);
        }
        let own = self.host.node().node_id();
        let odd = comparison.differing();
        let Some(primary) = comparison
            .replicas
            .iter()
            .find(|replica| replica.node == *own)
        else {
            return Ok(());
        };
        // Without any majority, all replicas count as differing.
        if odd.len() < comparison.replicas.len() && odd.iter().any(|replica| replica.node == *own) {
            return Ok(());
        }
        let view = self.host.view();
        for replica in odd {
            if let Some(follower) = view.node_named(replica.node.as_str())
                && replica.digest.is_some()
                && replica.digest != primary.digest
            {
                self.send_backup_request(follower, partition, Request::Suspect)
                    .await?;
            }
        }
        Ok(())
    }

    async fn scrub_wal(&self, disk: &Arc<Disk>) -> Result<(), StoreError> {
        let opened = Arc::clone(disk);
        let mut rest = Some(
            self.host
                .execution
                .run(move || opened.begin_scrub())
                .await??,
        );
        while let Some(scrub) = rest {
            let disk = Arc::clone(disk);
            let begun = self.host.now();
            rest = self
                .host
                .execution
                .run(move || disk.continue_scrub(scrub))
                .await??;
            self.rest(begun).await;
        }
        Ok(())
    }

    /// Drops the caches of the stores, so that the next pass reads their files. That needs a
    /// commit, which could fail on a full disk.
    async fn drop_caches(&self, disk: &Disk) -> Result<(), StoreError> {
        if !disk.space().is_full() {
            let begun = self.host.now();
            self.machine
                .call_store(|machine| machine.stores().try_for_each(AnyStore::drop_cache))
                .await?;
            self.rest(begun).await;
        }
        Ok(())
    }

    async fn rest(&self, begun: Instant) {
        let worked = self.host.now().saturating_since(begun);
        sleep(REST_MAX.min(worked * REST_FACTOR)).await;
    }
}
