//! How `clusterkit-replica` raises alarms. `member/alarms.rs` commits them.

use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_core::level::ALARMS;

use crate::node::ClusterKit;

impl ClusterKit {
    /// This file in the data directory says that the store is from a history which the cluster has lost.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub const DIVERGED_FILE: &str = "clusterkit.diverged";

    /// Shows `text` in the status of this node until the process ends.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub fn warn_in_status(&self, text: &'static str) {
        self.inner.alarms.warn(text);
    }

    /// Shows `text` in the status of this node, or removes it. Returns whether that changes the status.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub fn set_warning(&self, text: &'static str, is_shown: bool) -> bool {
        self.inner.alarms.set_warning(text, is_shown)
    }

    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub fn raise_alarm(&self, kind: AlarmKind, text: &str, partitions: usize) {
        self.inner
            .alarms
            .raise(Alarm::new(kind, text, partitions, self.wall()));
    }

    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub fn clear_alarm(&self, kind: AlarmKind) {
        self.inner.alarms.clear(kind);
    }

    /// Waits until the last alarm of `kind`, which needs an acknowledgement, would survive a crash. Returns at once if
    /// the feature level has no alarms.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub async fn alarm_committed(&self, kind: AlarmKind) {
        if self.log_view().state.feature_level() >= ALARMS {
            self.inner.alarms.committed(kind).await;
        }
    }
}
