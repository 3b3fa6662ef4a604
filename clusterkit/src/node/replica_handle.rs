//! [`ReplicaHandle`]: the unstable interface between a node and `clusterkit-replica`, whose `host` is the other side.
//! `member/alarms.rs` commits what it reports.

use std::collections::BTreeSet;
use std::time::Duration;

use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_core::id::PartitionId;
use clusterkit_core::level::ALARMS;
use clusterkit_core::time::UnixMillis;

use crate::node::ClusterKit;

/// What `clusterkit-replica` needs from its node beyond the released methods.
///
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
#[derive(Debug)]
pub struct ReplicaHandle(ClusterKit);

impl ReplicaHandle {
    /// This file in the data directory says that the store is from a history which the cluster has lost.
    pub const DIVERGED_FILE: &str = "clusterkit.diverged";

    /// Wraps a running node.
    #[must_use]
    pub const fn new(node: ClusterKit) -> Self {
        Self(node)
    }

    /// Returns the node.
    #[must_use]
    pub const fn node(&self) -> &ClusterKit {
        &self.0
    }

    /// Raises an alarm about so many `partitions`, in place of an earlier one of its kind.
    pub fn raise_alarm(&self, kind: AlarmKind, text: &str, partitions: usize) {
        let alarm = Alarm::new(kind, text, partitions, self.0.wall());
        self.0.inner.alarms.raise(alarm);
    }

    /// Ends the alarm of `kind`.
    pub fn clear_alarm(&self, kind: AlarmKind) {
        self.0.inner.alarms.clear(kind);
    }

    /// Waits until the last alarm of `kind`, which needs an acknowledgement, would survive a crash. Returns at once if
    /// the feature level has no alarms.
    pub async fn alarm_committed(&self, kind: AlarmKind) {
        if self.0.log_view().state.feature_level() >= ALARMS {
            self.0.inner.alarms.committed(kind).await;
        }
    }

    /// Shows `text` in the status of this node until the process ends.
    pub fn warn_in_status(&self, text: &'static str) {
        self.0.inner.alarms.warn(text);
    }

    /// Shows `lines` in the status of this node, in place of those of the last call.
    pub fn show_conditions(&self, lines: Vec<String>) {
        self.0.inner.alarms.conditions.send_replace(lines);
    }

    /// Tells the cluster which replicas on this node must not be primaries.
    pub fn report_halted(&self, partitions: BTreeSet<PartitionId>) {
        self.0.inner.alarms.halted.send_replace(partitions);
    }

    /// Returns the time of the cluster, once this node has compared its clock.
    #[must_use]
    pub fn checked_wall(&self) -> Option<UnixMillis> {
        let is_checked = self.0.inner.cluster_clock.is_checked();
        is_checked.then(|| self.0.wall())
    }

    /// Returns `Options::scrub_interval` of this node.
    #[must_use]
    pub fn scrub_interval(&self) -> Duration {
        self.0.inner.settings.scrub_interval
    }

    /// Returns the longest `Options::lock_grace` among the nodes.
    #[must_use]
    pub fn lock_grace(&self) -> Duration {
        self.0.inner.periods.longest(|periods| periods.lock_grace)
    }

    /// Returns the longest window of request ids among the nodes.
    #[must_use]
    pub fn request_id_window(&self) -> Duration {
        self.0.inner.periods.longest(|periods| periods.request_ids)
    }
}
