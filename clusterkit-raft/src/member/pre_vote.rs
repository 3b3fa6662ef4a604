//! The cases in which this member refuses a pre-vote that openraft might grant. `rpc/network.rs` is
//! the candidate's side.

use clusterkit_base::transport::PeerError;

use crate::member::shared::Local;

impl Local {
    /// Fails during the election backoff (`log/election_backoff.rs`), or while this member still
    /// allows the silent leader a grace period (`rpc/grace.rs`).
    pub(crate) fn check_pre_vote(&self) -> Result<(), PeerError> {
        let detail = if !self.log.backoff().may_grant() {
            "an election is in progress"
        } else if self.grace.excuses_silence() {
            "this node is scheduled late, and still waits for the leader"
        } else {
            return Ok(());
        };
        let detail = String::from(detail);
        Err(PeerError::Unavailable { detail })
    }
}
