//! An early election, after a hint that the leader is dead.
//!
//! Voters reject candidates while the leader's lease lasts, and normally wait for a random timeout
//! after that. A hint skips only that timeout, and begins with a pre-vote, so it cannot depose a
//! leader that still reaches a quorum. The voters campaign in the order of their ids, one heartbeat
//! interval apart, so that they do not split the vote.

use clusterkit_base::clock;
use clusterkit_core::id::RaftId;
use openraft::async_runtime::watch::WatchReceiver;

use crate::member::shared::Local;

/// The first voter waits for an extra margin, which is the heartbeat interval divided by this
/// number, because the other voters may have heard from the leader later.
const MARGIN_PART: u32 = 5;

impl Local {
    /// Campaigns once `leader` has been silent for its lease. Returns within the election timeout.
    pub(crate) async fn campaign_early(&self, leader: RaftId) {
        if self.leader() == Some(leader) {
            self.grace.forget_contact();
        }
        let Some(rank) = self.rank_without(leader) else {
            return;
        };
        let options = &self.options;
        let (lease, _) = options.election_timeouts();
        let delay = lease + options.heartbeat / MARGIN_PART + options.heartbeat * rank;
        let ends_at = clock::now() + options.election_min;
        loop {
            let heard = self.last_heard();
            let now = clock::now();
            let is_usual_due = heard + options.election_min <= now;
            if is_usual_due || heard + delay >= ends_at || self.leader() != Some(leader) {
                return;
            }
            if heard + delay <= now {
                // An error means that Raft has stopped.
                let _ = self.raft.trigger().elect(true).await;
                return;
            }
            tokio::time::sleep_until(heard + delay).await;
        }
    }

    /// Returns the position of this member among the voters other than `leader`, `None` if it is
    /// not one of them.
    fn rank_without(&self, leader: RaftId) -> Option<u32> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().voter_ids();
        let mut others = voters.filter(|id| *id != leader.0);
        let rank = others.position(|id| id == self.options.raft_id.0)?;
        u32::try_from(rank).ok()
    }
}
