//! Detects that the leader's log is not a continuation of what this member has committed.
//!
//! Raft rules that out only while disks keep what they have acknowledged. If a quorum is restored from backups, it
//! elects a leader and reuses log indexes, often terms too. A member that was not restored would mix both histories.
//! It stops instead: see `reversion.rs`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_core::state::ClusterState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftEntry;

use crate::frames;
use crate::log::state_machine;
use crate::member::shared::Local;
use crate::options::REQUEST_TIMEOUT;
use crate::rpc::messages::{FollowAnswer, FollowRequest, News};
use crate::rt::clock;
use crate::storage::{Storage, StorageError};
use crate::transport::{PeerError, RpcKind};
use crate::types::{Entry, LogId, Vote};

/// How many entries an audit compares. Most commands contain a timestamp, so a few tell two histories apart.
const AUDITED: u64 = 4;

/// The pause between two attempts of an audit.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The storage key whose value is not empty once the log has diverged.
pub(crate) const DIVERGED_KEY: &str = "diverged";

/// Returns the state in `storage`, if it has committed entries that the cluster has lost.
///
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
pub fn diverged_state(storage: &dyn Storage) -> Result<Option<ClusterState>, StorageError> {
    let mark = storage.meta(DIVERGED_KEY)?.filter(|mark| !mark.is_empty());
    mark.map(|_| Ok(state_machine::replay(storage)?.0))
        .transpose()
}

impl Local {
    /// Checks the vote of a leader, and `ids` from its log, against the vote and the committed entries of this member.
    pub(crate) fn check_leader(
        &self,
        theirs: Vote,
        mut ids: impl Iterator<Item = LogId>,
    ) -> Result<(), PeerError> {
        let (Some(ours), Some(committed)) = self.log.vote_and_committed() else {
            return Ok(());
        };
        let term = theirs.leader_id.term;
        // The log of a deposed leader may differ.
        if !theirs.committed || term < ours.leader_id.term {
            return Ok(());
        }
        // Within one log, ids and indexes have the same order.
        let contradicts = |id: &LogId| id.cmp(&committed) != id.index().cmp(&committed.index());
        let detail = if ours.committed && term == ours.leader_id.term && theirs != ours {
            format!("term {term} has two leaders")
        } else if let Some(id) = ids.find(contradicts) {
            format!("its entry {id} contradicts the committed entry {committed}")
        } else {
            return Ok(());
        };
        self.diverged(&detail);
        Err(PeerError::Unavailable { detail })
    }

    /// Schedules an audit of the entries that are committed now, if the leader with `vote` is new or was unreachable.
    /// Call it before the entries of that leader are appended.
    pub(crate) fn schedule_audit(&self, vote: Vote) {
        let (ours, committed) = self.log.vote_and_committed();
        let was_silent = self.last_heard() + self.options.election_min < clock::now();
        if (ours != Some(vote) || was_silent) && self.unaudited.borrow().is_none() {
            self.unaudited.send_replace(committed.map(|id| id.index()));
        }
    }

    fn diverged(&self, detail: &str) {
        self.has_diverged.store(true, Ordering::Relaxed);
        self.report_reversion(format!(
            "the Raft log of this node has diverged from the leader's, probably because most nodes were restored from \
             backups: {detail}"
        ));
    }

    /// Compares the last entries up to `end` with the leader's. Returns the last index that the leader has applied,
    /// `None` if no leader has responded.
    async fn compare(&self, end: u64) -> Option<u64> {
        let leader = self.leader()?;
        if leader == self.options.raft_id {
            return Some(end);
        }
        let vote = self.raft.metrics().borrow_watched().vote;
        let after = end.saturating_sub(AUDITED);
        let request = FollowRequest {
            // Only the index selects the entries.
            after: Some(LogId::new_term_index(0, after)),
            vote: Some(vote).filter(|vote| vote.committed)?,
            wait_millis: 0,
        };
        let called = self
            .peers
            .call(leader, None, RpcKind::Follow, &request, REQUEST_TIMEOUT);
        let response: FollowAnswer = called.await.ok()?;
        let applied = response.vote.and(response.committed)?.index();
        let News::Entries(theirs) = response.news else {
            return Some(applied);
        };
        let encoded = |entry: &Entry| frames::encode("log record", entry).ok();
        for entry in theirs.iter().take_while(|it| it.log_id().index() <= end) {
            let index = entry.log_id().index();
            let ours = self.log.read_run(index, index, 0).ok()?.unwrap_or_default();
            if ours.first().is_some_and(|it| encoded(it) != encoded(entry)) {
                self.diverged(&format!("the committed entry {index} differs"));
            }
        }
        Some(applied)
    }
}

/// Carries out the audits, which find entries that have the same id and another content. Never returns.
pub(crate) async fn audit(local: Arc<Local>) {
    let mut scheduled = local.unaudited.subscribe();
    loop {
        let found = scheduled.wait_for(Option::is_some).await.map(|end| *end);
        let Ok(Some(end)) = found else { return };
        let mut upto = end;
        loop {
            match local.compare(upto).await {
                Some(applied) if upto == end && applied >= end => break,
                // The leader's log may be shorter, and stay so.
                Some(applied) => upto = applied.min(end),
                None => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        local.unaudited.send_replace(None);
    }
}
