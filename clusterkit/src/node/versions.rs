//! The version of the application in the cluster. `member/alarms.rs` commits what this node
//! reports.

use crate::node::ClusterKit;

impl ClusterKit {
    /// Returns the highest [version](crate::Options::application_version) of the application that
    /// all members have had, including the members that are down. It never decreases, and nodes
    /// learn of an increase at slightly different times.
    #[must_use]
    pub fn application_version(&self) -> u32 {
        self.log_view()
            .state
            .application_versions()
            .get("default")
            .copied()
            .unwrap_or(0)
    }
}
