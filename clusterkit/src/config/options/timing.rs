//! Leases, timeouts and the shutdown.

use std::time::Duration;

use super::Options;
use crate::config::profile::Profile;

/// # Leases and shutdown
impl Options {
    /// Sets how fast the cluster detects failures. Default [`Profile::Lan`].
    pub fn profile(mut self, profile: Profile) -> Self {
        self.profile = profile;
        self
    }

    /// Sets whether [`ClusterKit::is_primary`](crate::ClusterKit::is_primary) returns false once
    /// the lease of this node has expired. Default true: a node that cannot reach a leader stops
    /// acting as primary within one lease.
    ///
    /// With false, primaries *keep serving* by the last topology that they know, even when the
    /// cluster has lost its quorum. A primary that is cut off then serves at the same time as its
    /// successor, so use false only for data that tolerates two writers. Ownership tokens expire
    /// with the lease in both cases. Applies when the cluster is formed.
    pub fn strict_lease(mut self, strict: bool) -> Self {
        self.config.strict_lease = strict;
        self.requested.strict_lease = Some(strict);
        self
    }

    /// Sets how long the application's async runtime may be blocked before this node reports itself
    /// as unhealthy, so that its primaries move to other nodes. Default 10 s; 1 s to 1 hour. The
    /// node itself runs on threads of its own and stays a member. A short timeout moves primaries
    /// because of one long computation; a long one leaves them on a node whose application is
    /// unresponsive.
    pub fn blocked_limit(mut self, limit: Duration) -> Self {
        self.blocked_limit = limit;
        self
    }

    /// Sets how long [`ClusterKit::leave`](crate::ClusterKit::leave) may take to move the data of
    /// this node to other nodes. Default 30 s. If it is set, it also limits the shutdown of an
    /// [ephemeral](Self::ephemeral) node.
    pub fn leave_timeout(mut self, limit: Duration) -> Self {
        self.leave_timeout = Some(limit);
        self
    }

    /// Sets how long [`ClusterKit::shutdown`](crate::ClusterKit::shutdown) may take, including
    /// hooks and requests in progress. Default [`STOP_LIMIT`](crate::options::STOP_LIMIT), 2 s; 100
    /// ms to 10 minutes. Choose less than the time after which a supervisor kills the process. A
    /// short timeout interrupts copies and requests that would have finished; with a long one, a
    /// hook that hangs delays a restart.
    pub fn stop_limit(mut self, limit: Duration) -> Self {
        self.stop_limit = Some(limit);
        self
    }

    /// Catches SIGTERM and Ctrl-C before the start returns, and keeps them for
    /// [`run_until_signal`](crate::ClusterKit::run_until_signal), which the application must then
    /// call.
    ///
    /// Without it, a signal ends the process until that call, and `GET /ready` waits for the call
    /// for up to 1 s after the start. Use it if the application takes longer, or reports its
    /// readiness in another way.
    pub fn catch_signals(mut self) -> Self {
        self.catch_signals = true;
        self
    }
}
