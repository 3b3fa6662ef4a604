//! The methods of [`ClusterKit`] with which the other crates of ClusterKit follow the Raft log and
//! reach peers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::control::View;
use clusterkit_core::id::RaftId;

use crate::node::ClusterKit;
use crate::peers::messenger::RpcError;

#[doc(hidden)]
impl ClusterKit {
    /// Returns the applied Raft state of this node. For the simulator's checkers; applications use
    /// [`topology`](Self::topology).
    #[must_use]
    pub fn log_view(&self) -> Arc<View> {
        self.view()
    }

    /// Returns why this node has data that its build cannot read. It is not ready then.
    #[must_use]
    pub fn unreadable_reason(&self) -> Option<String> {
        self.inner.alarms.unreadable.borrow().clone()
    }

    /// Waits for a view after the one with the version `after`: see [`Self::log_view`].
    pub async fn log_changed(&self, after: u64) -> Arc<View> {
        self.inner.raft.control().changed(after).await
    }

    /// Like [`Self::log_changed`], but may not wake up for changes of custom data, unless they
    /// change `key`.
    pub async fn log_changed_for(&self, after: u64, key: Option<&str>) -> Arc<View> {
        self.inner.raft.control().changed_for(after, key).await
    }

    /// Returns the time that this node adds to its timeouts for peers, to make up for its own
    /// scheduling delays.
    #[must_use]
    pub fn grace(&self) -> Duration {
        self.inner.member.local_health().grace(self.now())
    }

    /// Like [`Self::ask`], but relays the message through another member while the direct link is
    /// broken.
    ///
    /// # Errors
    /// [`RpcError`], which says whether the message may have been delivered.
    pub async fn ask_or_relay(
        &self,
        to: RaftId,
        protocol: &str,
        message: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        self.inner.relays.ask(to, protocol, message, timeout).await
    }
}
