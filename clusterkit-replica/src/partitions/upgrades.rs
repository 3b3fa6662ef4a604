//! Appends the entries that bring a partition to the versions of the cluster: see
//! `machine::versions`.

use std::time::Duration;

use clusterkit::id::PartitionId;

use crate::host::view::ClusterView;
use crate::machine::operation::Operation;
use crate::machine::versions::encode_upgrade;
use crate::partitions::Partitions;
use crate::partitions::local::LocalPartition;

/// How often a starting node polls whether its clock has been checked.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Partitions {
    fn dates_upgrades(&self) -> bool {
        self.machine
            .stores()
            .any(|store| store.internals().migrator().is_some())
    }

    /// Appends the upgrades that have waited for the check of this node's clock.
    pub(super) async fn upgrade_once_clock_is_checked(&self) {
        if self.dates_upgrades() {
            while self.host.handle().checked_wall().is_none() {
                tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
            }
            self.update_all();
        }
    }

    /// Appends the upgrade entries that the partition lacks. Does nothing unless `local` is a
    /// primary. Call it before each write.
    pub(super) fn append_upgrades(
        &self,
        partition: PartitionId,
        local: &mut LocalPartition,
        view: &ClusterView<'_>,
    ) {
        let versions = view.state_versions();
        if versions.is_empty() {
            return;
        }
        self.machine.observe_versions(versions);
        let states = &self.machine.states;
        let target = Some((
            local.replica.epoch(),
            states
                .iter()
                .map(|state| u64::from(state.versions.cluster()))
                .sum(),
        ));
        let takes_writes = local.replica.is_primary() && !local.awaits_restore;
        if !takes_writes || local.upgraded == target {
            return;
        }
        let time = if self.dates_upgrades() {
            // No write can overtake the upgrade meanwhile, because writes need a checked clock too.
            let Some(wall) = self.host.handle().checked_wall() else {
                return;
            };
            wall
        } else {
            local.replica.time()
        };
        local.upgraded = target;
        for state in states {
            let version = state.versions.cluster();
            if !local.condition().is_complete()
                || state.versions.before(partition, u64::MAX) < version
            {
                let entry = Operation::plain(&state.name, &encode_upgrade(version)).encode();
                local.replica.append((version > 0).then_some(entry), time);
            }
        }
    }
}
