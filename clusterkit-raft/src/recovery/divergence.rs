//! Detects that the leader's log is not a continuation of what this member has committed.
//!
//! Raft rules out such a divergence only while disks keep what they have acknowledged. If a quorum
//! is restored from backups, it elects a leader and reuses log indexes, often terms too. A member
//! that was not restored would mix both histories. It stops instead: see `reversion.rs`.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::transport::{PeerError, RpcKind};
use clusterkit_base::{clock, codec};
use clusterkit_core::id::RaftId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftEntry;

use crate::frames;
use crate::member::shared::{Audit, Local};
use crate::messages::{FollowAnswer, FollowRequest, News, SnapshotMessage};
use crate::options::REQUEST_TIMEOUT;
use crate::types::{Entry, LogId, Vote};

/// How many entries an audit compares. Most commands contain a timestamp, so a few tell two
/// histories apart.
const AUDITED: u64 = 4;

/// The first and the longest pause between two attempts of an audit.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(250));

impl Local {
    /// Checks a snapshot from a leader before it replaces the log.
    pub(crate) async fn check_snapshot(&self, message: &SnapshotMessage) -> Result<(), PeerError> {
        self.check_leader(message.vote, message.snapshot.meta.last_log_id.into_iter())?;
        let ours = Arc::clone(&self.view.current().state);
        let bytes = message.snapshot.snapshot.clone();
        if ours.cluster().is_none() || self.log.vote_and_committed().0 > Some(message.vote) {
            return Ok(());
        }
        let comparing = self.options.execution.run(move || {
            codec::decode_state("snapshot state", &bytes)
                .is_ok_and(|theirs| ours.has_forked_from(&theirs, ours.applied()))
        });
        if comparing.await != Ok(true) {
            return Ok(());
        }
        let detail = String::from("its snapshot has had other leaders");
        self.diverged(&detail);
        Err(PeerError::Unavailable { detail })
    }

    /// Checks the vote of a leader, and `ids` from its log, against the vote and the committed
    /// entries of this member.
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

    /// Schedules an audit of the entries that are committed now, if the leader with `vote` is new
    /// or was unreachable. Call it before the entries of that leader are appended.
    ///
    /// After a `silence` in which other nodes may have been restored, this function waits for the
    /// first comparison, because a log that has already mixed two histories could pass later
    /// comparisons. After an ordinary failover it does not wait.
    pub(crate) async fn begin_audit(&self, vote: Vote, silence: Duration) -> Result<(), PeerError> {
        let (ours, committed) = self.log.vote_and_committed();
        if ours == Some(vote) && silence <= self.options.election_min {
            return Ok(());
        }
        let hold = if silence > self.options.member_timeout {
            self.options.election_max
        } else {
            Duration::ZERO
        };
        let pending = *self.unaudited.borrow();
        let end = pending
            .map(|audit| audit.end)
            .or_else(|| committed.map(|id| id.index()));
        let new = end.map(|end| Audit {
            end,
            vote,
            holds_until: clock::now() + hold,
        });
        let audit = pending.filter(|audit| audit.vote >= vote).or(new);
        self.unaudited.send_replace(audit);
        let holds = |audit: &Audit| clock::now() < audit.holds_until;
        if let Some(audit) = audit.filter(holds) {
            let mut audits = self.unaudited.subscribe();
            let released = audits.wait_for(|audit| audit.filter(holds).is_none());
            drop(tokio::time::timeout_at(audit.holds_until, released).await);
        }
        self.reverted
            .borrow()
            .clone()
            .map_or(Ok(()), |detail| Err(PeerError::Unavailable { detail }))
    }

    fn diverged(&self, detail: &str) {
        self.report_reversion(format!(
            "the Raft log of this node has diverged from the leader's, probably because most \
             nodes were restored from backups: {detail}"
        ));
    }

    /// Compares the last entries up to `end` with the leader's. Returns the last index that the
    /// leader has applied, `None` if no leader has responded.
    async fn compare(&self, end: u64) -> Option<u64> {
        let heard = (*self.unaudited.borrow())?.vote;
        let known = self.raft.metrics().borrow_watched().vote;
        let vote = Some(if heard > known { heard } else { known }).filter(|vote| vote.committed)?;
        let leader = RaftId(vote.leader_id.voted_for);
        if leader == self.options.raft_id {
            return Some(end);
        }
        self.compare_with(leader, None, vote, end).await
    }

    /// Compares the last entries up to `end` with the entries of `node`, which follows the leader
    /// with `vote`. Returns the last index that `node` has applied.
    pub(crate) async fn compare_with(
        &self,
        node: RaftId,
        address: Option<&str>,
        vote: Vote,
        end: u64,
    ) -> Option<u64> {
        let after = end.saturating_sub(AUDITED);
        let request = FollowRequest {
            // Only the index selects the entries.
            after: Some(LogId::new_term_index(0, after)),
            vote,
            wait_millis: 0,
        };
        let called = self
            .peers
            .call(node, address, RpcKind::Follow, &request, REQUEST_TIMEOUT);
        let response: FollowAnswer = called.await.ok()?;
        let applied = response.vote.and(response.committed)?.index();
        let News::Entries(theirs) = response.news else {
            return Some(applied);
        };
        let encoded = |entry: &Entry| frames::encode("log record", entry).ok();
        for entry in theirs
            .iter()
            .take_while(|entry| entry.log_id().index() <= end)
        {
            let index = entry.log_id().index();
            let ours = self.log.read_run(index, index, 0).ok()?.unwrap_or_default();
            if ours
                .first()
                .is_some_and(|own_entry| encoded(own_entry) != encoded(entry))
            {
                self.diverged(&format!("the committed entry {index} differs"));
            }
        }
        Some(applied)
    }
}

/// Carries out the audits, which find entries that have the same id as the leader's but different
/// content. Never returns.
pub(crate) async fn audit(local: Arc<Local>) {
    let mut scheduled = local.unaudited.subscribe();
    loop {
        let found = scheduled
            .wait_for(Option::is_some)
            .await
            .map(|audit| *audit);
        let Ok(Some(Audit { end, .. })) = found else {
            return;
        };
        let mut upto = end;
        let mut backoff = BACKOFF.0;
        loop {
            match local.compare(upto).await {
                Some(applied) if upto == end && applied >= end => break,
                // The leader's log may be shorter than this member's, and may stay shorter.
                Some(applied) => {
                    if applied >= upto {
                        // Stop holding back the leader's entries, because the leader may need this
                        // member to commit the rest.
                        local.unaudited.send_modify(|audit| {
                            audit
                                .iter_mut()
                                .for_each(|audit| audit.holds_until = clock::now())
                        });
                    }
                    upto = applied.min(end);
                }
                None => {}
            }
            tokio::time::sleep(backoff).await;
            backoff = BACKOFF.1.min(backoff * 2);
        }
        local.unaudited.send_replace(None);
    }
}
