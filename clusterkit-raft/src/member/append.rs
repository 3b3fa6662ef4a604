//! The follower's side of AppendEntries: the checks and the heartbeat fast path around openraft.
//!
//! `rpc/network.rs` is the leader's side.

use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::transport::PeerError;
use clusterkit_core::id::RaftId;
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;

use crate::member::shared::Local;
use crate::messages::AppendResponse;
use crate::types::TypeConfig;

/// The heartbeat interval divided by this number is how long a heartbeat waits for openraft before
/// it takes the fast path.
const WAIT_DIVISOR: u32 = 10;

impl Local {
    /// Passes `request` to Raft.
    ///
    /// openraft responds only when all earlier entries are durable. With a slow disk, no heartbeat
    /// would be acknowledged in time, and all leases would expire during each commit. A heartbeat
    /// is therefore acknowledged without waiting for openraft if everything that the
    /// acknowledgement confirms is already durable, unless the disk is stalled.
    pub(crate) async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResponse, PeerError> {
        let vote = request.vote;
        let prev = request.prev_log_id;
        let last = request.last_log_id();
        let entries = request.entries.iter().map(RaftEntry::log_id);
        self.check_leader(vote, prev.into_iter().chain(entries))?;
        let silence = if self.has_heard() {
            clock::now() - self.last_heard()
        } else {
            Duration::MAX
        };
        self.begin_audit(vote, silence).await?;
        let fsyncs = self.log.fsyncs();
        if vote.committed && fsyncs.is_writing() {
            let leader = RaftId(vote.leader_id.voted_for);
            self.view.publish_early(leader, vote.leader_id.term);
        }
        let is_heartbeat = request.entries.is_empty();
        let waited = async {
            // Start the timer only while a write is in progress. Without a write, openraft responds
            // at once, and such a short timer would wake the runtime for nothing.
            fsyncs.writing().await;
            tokio::time::sleep(self.options.heartbeat / WAIT_DIVISOR).await;
        };
        let is_settled = is_heartbeat && !fsyncs.is_stalled() && self.log.is_durable(vote, prev);
        let response = tokio::select! {
            biased;
            result = self.raft.append_entries(request) => {
                let result =
                    result.map_err(|error| PeerError::Unavailable { detail: error.to_string() })?;
                AppendResponse::new(&result, last)
            }
            () = waited, if is_settled => AppendResponse::Success,
        };
        if !matches!(response, AppendResponse::HigherVote(_)) {
            self.hear();
        }
        Ok(response)
    }
}
