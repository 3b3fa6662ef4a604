//! [`LocalState`]: the state machine of a node whose log is kept by an external engine.
//!
//! The state machine of `clusterkit-raft` is its counterpart. Both publish through `views.rs`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::explain::PlanHistory;
use clusterkit_core::hash::CustomHash;
use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::state::ClusterState;

use super::EngineError;
use crate::clock::Clock;
use crate::command;
use crate::views::{Role, ViewCell};

/// The replicated state of one node, and the views of it.
///
/// An engine calls [`apply`](Self::apply) for each committed entry in order, and then
/// [`publish`](Self::publish).
#[derive(Debug)]
pub struct LocalState {
    views: ViewCell,
    applied: Mutex<(Arc<ClusterState>, PlanHistory)>,
}

impl LocalState {
    /// Returns the state of an empty log.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            views: ViewCell::new(RaftId(0), Arc::default(), clock),
            applied: Mutex::default(),
        }
    }

    /// Returns the log entry for `command`.
    ///
    /// # Errors
    /// [`ProposeError`] if a member does not know the command, or if it is too large, alone or with
    /// the custom data in the current view.
    pub fn encode(&self, command: &Command) -> Result<Bytes, ProposeError> {
        let state = &self.view().state;
        if let Command::SetData { key, value, .. } = command {
            command::check_quota(state, key, value.len()).map_err(ProposeError::Rejected)?;
        }
        command::encode(command, state)
    }

    /// Applies the committed `entry` at `index`, and returns the result for its proposer. No view
    /// shows it before [`publish`](Self::publish).
    ///
    /// # Errors
    /// [`EngineError::Fatal`] if this build cannot apply the entry. The engine must then stop.
    pub fn apply(
        &self,
        index: LogIndex,
        entry: &[u8],
    ) -> Result<Result<Applied, Rejected>, EngineError> {
        let (state, plans) = &mut *self.lock();
        let wake = || self.views.wake_all_next();
        command::apply(state, plans, index, entry, true, &wake)
            .map_err(|error| EngineError::Fatal(Box::new(error)))
    }

    /// Returns the state after the last applied entry, published or not. A snapshot is its encoding
    /// by [`crate::codec`].
    pub fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.lock().0)
    }

    /// Replaces the state by that of a snapshot. No view shows it before
    /// [`publish`](Self::publish).
    pub fn restore(&self, state: ClusterState) {
        let plans = PlanHistory::starting_after(state.applied());
        let mut applied = self.lock();
        *applied = (Arc::new(state), plans);
        self.views.wake_all_next();
    }

    /// Publishes the applied state and the leader of `term` in one view, unless neither has
    /// changed. `is_leader` is whether this process is that leader.
    pub fn publish(&self, leader: Option<RaftId>, term: u64, is_leader: bool) {
        let (state, plans) = &*self.lock();
        let role = Role {
            leader,
            term,
            ready_at: is_leader.then_some(0),
        };
        self.views.publish_both(state, plans, role);
    }

    /// Sets the member `me` from whose point of view the topology is built. The node calls this
    /// before `ExternalLog::belongs`.
    pub fn set_member(&self, me: RaftId) {
        self.views.set_member(me);
    }

    /// Sets the custom hash function that the topologies use for keys. Only the first call has an
    /// effect.
    pub fn set_key_hasher(&self, own: CustomHash) {
        self.views.set_key_hasher(own);
    }

    /// Returns the last published view.
    pub fn view(&self) -> Arc<View> {
        self.views.current()
    }

    /// Returns the cell in which the views are published.
    #[doc(hidden)] // for the node's lookups
    #[inline]
    pub const fn views(&self) -> &ViewCell {
        &self.views
    }

    /// Waits for a view with a version above `after`.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn changed(&self, after: u64) -> Arc<View> {
        self.views.changed(after).await
    }

    /// See `ControlPlane::changed_for`.
    pub async fn changed_for(&self, after: u64, key: Option<&str>) -> Arc<View> {
        self.views.changed_for(after, key).await
    }

    fn lock(&self) -> MutexGuard<'_, (Arc<ClusterState>, PlanHistory)> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use clusterkit_core::command::Expected;
    use clusterkit_core::id::{ClusterId, DiskId, NodeId};
    use clusterkit_core::node::NodeSpec;
    use clusterkit_core::time::UnixMillis;
    use futures_util::FutureExt;

    use super::*;
    use crate::clock::SystemClock;

    #[test]
    fn custom_data_wakes_only_those_who_watch_its_key() {
        let local = LocalState::new(Arc::new(SystemClock::new()));
        let wakes = |index, command: Command| {
            let mut waits =
                [None, Some("a")].map(|key| Box::pin(local.changed_for(local.view().version, key)));
            assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
            let entry = local.encode(&command).unwrap();
            local.apply(LogIndex(index), &entry).unwrap().unwrap();
            local.publish(None, 0, false);
            waits.map(|wait| wait.now_or_never().is_some())
        };
        let set = |key: &str, bytes| Command::SetData {
            key: key.into(),
            value: vec![0; bytes].into(),
            expected: Expected::Any,
            by: None,
        };
        let bootstrap = Command::Bootstrap {
            cluster: ClusterId::from_bytes([1; 16]),
            config: Default::default(),
            node: NodeSpec::new(
                NodeId::new("n").unwrap(),
                DiskId::from_bytes([2; 16]),
                "n:1",
            ),
            at: UnixMillis(0),
        };
        assert_eq!(wakes(1, bootstrap), [true, true]);
        assert_eq!(wakes(2, set("a", 1)), [false, true]);
        assert_eq!(wakes(3, set("b", 5_000)), [false, false]);
        assert_eq!(
            wakes(4, set("b", 1)),
            [true, true],
            "they hold a large value"
        );
        assert_eq!(wakes(256, set("b", 1)), [true, true]);
    }
}
