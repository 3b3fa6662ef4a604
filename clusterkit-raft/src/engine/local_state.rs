//! [`LocalState`]: the state machine of a node whose log is outside it.
//!
//! `log/state_machine.rs` is its counterpart for Raft. Both publish through `member/view.rs`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::explain::PlanHistory;
use clusterkit_core::hash::CustomHash;
use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::state::ClusterState;

use super::EngineError;
use crate::command;
use crate::member::view::{Role, ViewCell};
use crate::options::WallClock;

/// The replicated state of one node, and the views of it.
///
/// An engine calls [`apply`](Self::apply) for each committed entry in order, and then [`publish`](Self::publish).
#[derive(Debug)]
pub struct LocalState {
    views: ViewCell,
    applied: Mutex<(Arc<ClusterState>, PlanHistory)>,
}

impl LocalState {
    /// Returns the state of an empty log.
    pub fn new(clock: Arc<dyn WallClock>) -> Self {
        Self {
            views: ViewCell::new(RaftId(0), Arc::default(), clock),
            applied: Mutex::default(),
        }
    }

    /// Returns the log entry for `command`.
    ///
    /// # Errors
    /// [`ProposeError`] if a member does not know the command, or if it is too large, alone or with the custom data in
    /// the current view.
    pub fn encode(&self, command: &Command) -> Result<Bytes, ProposeError> {
        let state = &self.view().state;
        if let Command::SetData { key, value, .. } = command {
            command::check_quota(state, key, value.len()).map_err(ProposeError::Rejected)?;
        }
        command::encode(command, state)
    }

    /// Applies the committed `entry` at `index`, and returns the result for its proposer. No view shows it before
    /// [`publish`](Self::publish).
    ///
    /// # Errors
    /// [`EngineError::Fatal`] if this build cannot apply the entry. The engine must then stop.
    pub fn apply(
        &self,
        index: LogIndex,
        entry: &[u8],
    ) -> Result<Result<Applied, Rejected>, EngineError> {
        let (state, plans) = &mut *self.lock();
        command::apply(state, plans, index, entry).map_err(|it| EngineError::Fatal(Box::new(it)))
    }

    /// Returns the state after the last applied entry, published or not. A snapshot is its encoding by [`crate::codec`].
    pub fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.lock().0)
    }

    /// Replaces the state by that of a snapshot. No view shows it before [`publish`](Self::publish).
    pub fn restore(&self, state: ClusterState) {
        let plans = PlanHistory::starting_after(state.applied());
        *self.lock() = (Arc::new(state), plans);
    }

    /// Publishes the applied state and the leader of `term` in one view, unless neither has changed. `is_leader` is
    /// whether this process is that leader.
    pub fn publish(&self, leader: Option<RaftId>, term: u64, is_leader: bool) {
        let (state, plans) = &*self.lock();
        let role = Role {
            leader,
            term,
            ready_at: is_leader.then_some(0),
        };
        self.views.publish_both(state, plans, role);
    }

    /// Makes the topology that of the member `me`. The node calls this before `ExternalLog::belongs`.
    pub fn set_member(&self, me: RaftId) {
        self.views.set_member(me);
    }

    /// Gives the topologies the function of their custom hash. Only the first call has an effect.
    pub fn set_key_hasher(&self, own: CustomHash) {
        self.views.set_key_hasher(own);
    }

    /// Returns the last published view.
    pub fn view(&self) -> Arc<View> {
        self.views.current()
    }

    /// Calls `read` with the last published view, without cloning it.
    pub fn read_view<T>(&self, read: impl FnOnce(&View) -> T) -> T {
        self.views.read(read)
    }

    /// Waits for a view with a version above `after`.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn changed(&self, after: u64) -> Arc<View> {
        self.views.changed(after).await
    }

    fn lock(&self) -> MutexGuard<'_, (Arc<ClusterState>, PlanHistory)> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
