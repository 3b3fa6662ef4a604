//! The methods of [`Options`] that only the other crates of ClusterKit call.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::tasks::Execution;
use clusterkit_core::id::{Epoch, PartitionId};

use super::Options;
use crate::config::handlers::MemberStream;
use crate::config::memory::MemoryBudget;

#[doc(hidden)]
impl Options {
    /// The memory of a store on disk, in bytes, if no option sets it.
    pub const DEFAULT_STORE_MEMORY: usize = 64 << 20;

    /// Returns the memory that the process may use: the option, or else the limit of its cgroup.
    #[must_use]
    pub fn memory_budget(&self) -> MemoryBudget {
        // A simulation must not depend on its machine.
        if self.memory.is_some() || self.environment.execution == Execution::Inline {
            return MemoryBudget(self.memory);
        }
        MemoryBudget::of_cgroup()
    }

    /// Names a file in the data directory that, if it exists, must stay while the node runs.
    pub fn lasting_file(mut self, name: String) -> Self {
        self.lasting_files.push(name);
        self
    }

    /// Gives backups access to the replicated partitions. `clusterkit-replica` calls it.
    pub fn snapshots(mut self, snapshots: impl crate::config::snapshots::Snapshots) -> Self {
        self.answerers.snapshots = Some(Arc::new(snapshots));
        self
    }

    /// Serves the typed calls of the application.
    pub fn call_service(mut self, calls: impl clusterkit_http::calls::CallService) -> Self {
        self.answerers.calls = Some(Arc::new(calls));
        self
    }

    /// Passes the streams that other members open to `accept`.
    pub fn streams(mut self, accept: impl Fn(MemberStream) + Send + Sync + 'static) -> Self {
        self.answerers.streams = Some(Arc::new(accept));
        self
    }

    /// Sets how long request ids are remembered.
    pub const fn request_id_window(mut self, window: Duration) -> Self {
        self.request_id_window = window;
        self
    }

    /// Replaces the lease duration of the profile. With a lease that is longer than the test, a
    /// test can show that a failover did not wait for the lease to expire.
    #[cfg(feature = "testing")]
    pub fn lease_for_tests(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Sets [`Self::stop_limit`], unless the user has already set it.
    pub fn default_stop_limit(mut self, limit: Duration) -> Self {
        self.stop_limit.get_or_insert(limit);
        self
    }

    /// Sets the version of the state `name`.
    pub fn state_version(mut self, name: &str, version: u32) -> Self {
        self.application.versions.insert(name.to_owned(), version);
        self.application.versions.retain(|_, version| *version > 0);
        self
    }

    /// Returns the entries that [`Self::skip_entry`] has named.
    #[must_use]
    pub fn skipped_entries(&self) -> &[(PartitionId, Epoch, u64)] {
        &self.skipped_entries
    }

    /// Returns the fields that [`Self::removed_field`] has named.
    #[must_use]
    pub fn removed_fields(&self) -> &[String] {
        &self.removed_fields
    }

    /// Returns what [`Self::check_every_write`] has set.
    #[must_use]
    pub const fn checks_every_write(&self) -> bool {
        self.checks_every_write
    }
}
