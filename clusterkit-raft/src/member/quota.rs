//! The limit on the total size of custom data, which bounds the snapshot.
//!
//! The leader checks the limit before it appends a write, so that `apply` behaves the same in all
//! releases. `member/propose.rs` calls the check.

use clusterkit_base::codec;
use clusterkit_base::command::check_quota;
use clusterkit_core::command::Command;
use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::MutexGuard;

use crate::member::shared::{Headroom, Local};
use crate::messages::ProposeAnswer;
use crate::types::CommandBytes;

impl Local {
    /// Charges `command` to the quota if it writes custom data. The caller must hold the guard
    /// until it has submitted the command to Raft, so that the next exact count includes it.
    pub(crate) async fn charge(
        &self,
        command: &CommandBytes,
        term: u64,
    ) -> Result<Option<MutexGuard<'_, Headroom>>, ProposeAnswer> {
        let Ok(Command::SetData { key, value, .. }) = codec::decode_own("command", &command.0)
        else {
            return Ok(None);
        };
        let size = key.len() + value.len();
        let mut headroom = self.headroom.lock().await;
        if headroom.term != term || headroom.bytes < size {
            self.apply_submitted(term).await?;
            let room = check_quota(&self.view.current().state, &key, value.len());
            let bytes = room.map_err(|rejected| ProposeAnswer::Done(Err(rejected)))?;
            *headroom = Headroom { term, bytes };
        }
        headroom.bytes = headroom.bytes.saturating_sub(size);
        Ok(Some(headroom))
    }

    /// Waits until everything that was submitted to Raft is applied. Fails if the leadership of
    /// `term` ends first.
    async fn apply_submitted(&self, term: u64) -> Result<(), ProposeAnswer> {
        let accepted = self.raft.with_raft_state(|state| {
            let last = state.log_ids.last();
            last.copied().next_index()
        });
        let end = accepted.await.map_err(|_| ProposeAnswer::NotLeader)?;
        let mut metrics = self.raft.metrics();
        loop {
            {
                let now = metrics.borrow_watched();
                if now.current_term != term || !now.state.is_leader() {
                    return Err(ProposeAnswer::NotLeader);
                }
                if now.last_applied.next_index() >= end {
                    return Ok(());
                }
            }
            let changed = metrics.changed().await;
            changed.map_err(|_| ProposeAnswer::NotLeader)?;
        }
    }
}
