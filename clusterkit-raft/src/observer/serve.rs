//! Serves the long polls of observers: responds with committed entries and the current leader.
//!
//! A response contains only entries that this node has applied, and the vote of an elected leader.
//! So it is correct no matter which node sends it and how late it arrives, even if the sender or
//! the receiver has a stale Raft membership. `follow.rs` sends the requests.

use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::transport::PeerError;
use clusterkit_core::id::RaftId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftEntry;

use crate::member::shared::Local;
use crate::messages::{FollowAnswer, FollowRequest, News, SnapshotMessage};
use crate::types::{Entry, LogId, Vote};

/// The maximum number of bytes of entries in one response, unless a single entry is larger.
const RESPONSE_MAX_BYTES: usize = 1 << 20;

/// Longest time that a long poll is held, even if the request allows more.
const WAIT_MAX: Duration = Duration::from_secs(10);

impl Local {
    /// Responds to `request` of the node `from` as soon as there are new entries or a newer leader.
    pub(crate) async fn relay(
        &self,
        from: RaftId,
        request: FollowRequest,
    ) -> Result<FollowAnswer, PeerError> {
        let unavailable = |detail: &str| PeerError::Unavailable {
            detail: detail.to_owned(),
        };
        let Ok(_turn) = self.relay.followers.try_acquire() else {
            return Err(unavailable("too many nodes follow this one"));
        };
        if self.lacks_admission_of(from, request.after) {
            return Err(unavailable("this log has not admitted the node"));
        }
        // Record the node's term, because the node would neither follow a leader of a lower term
        // nor audit its log against that leader. Its term can be higher because it voted in a
        // failed election, or followed a leader that the voters have forgotten in a restore.
        if self.view.current().state.node(from).is_some() {
            let term = request.vote.leader_id.term;
            self.relay.higher_term.fetch_max(term, Ordering::Relaxed);
        }
        let wait = Duration::from_millis(request.wait_millis).min(WAIT_MAX);
        let deadline = clock::now() + wait;
        let mut closing = self.relay.closing.subscribe();
        let mut metrics = self.raft.metrics();
        loop {
            let (vote, committed) = {
                let now = metrics.borrow_watched();
                (now.vote, now.last_applied)
            };
            let vote = Some(vote).filter(|vote| vote.committed);
            let news = self.news(&request, vote, committed)?;
            if let Some(news) = news {
                return Ok(FollowAnswer {
                    vote,
                    committed,
                    news,
                });
            }
            tokio::select! {
                biased;
                changed = metrics.changed() => {
                    if changed.is_err() {
                        return Err(unavailable("Raft has stopped"));
                    }
                }
                _ = closing.wait_for(|closing| *closing) => return Err(unavailable("stopping")),
                () = tokio::time::sleep_until(deadline) => {
                    return Ok(FollowAnswer {
                        vote,
                        committed,
                        news: News::Entries(Vec::new()),
                    });
                }
            }
        }
    }

    /// Returns whether `node`, whose log ends at `after`, still waits for the entry that admitted
    /// it to the cluster, while this member's log has a different entry at that index. The id of a
    /// node is the index of its admission entry. This member then has a history that a restore has
    /// abandoned, and `node` would conclude from that history that it was removed.
    fn lacks_admission_of(&self, node: RaftId, after: Option<LogId>) -> bool {
        let state = &self.view.current().state;
        after.is_none_or(|id| id.index() < node.0)
            && state.applied().0 >= node.0
            && state.node_record(node).is_none()
    }

    /// Returns the update for the sender of `request`, `None` if there is none yet.
    fn news(
        &self,
        request: &FollowRequest,
        vote: Option<Vote>,
        committed: Option<LogId>,
    ) -> Result<Option<News>, PeerError> {
        let Some(vote) = vote else {
            return Ok(None);
        };
        let next = request.after.as_ref().map_or(0, |id| id.index() + 1);
        // Raft publishes a vote only once it is durable. Entries of that leader may be committed
        // earlier, and they are not sent until the vote is published.
        let ahead = committed
            .filter(|id| id.index() >= next)
            .filter(|id| id.committed_leader_id().term <= vote.leader_id.term);
        let Some(last) = ahead else {
            return Ok((vote > request.vote).then(|| News::Entries(Vec::new())));
        };
        let read = self.log.read_run(next, last.index(), RESPONSE_MAX_BYTES);
        let entries = read.map_err(|error| PeerError::Unavailable {
            detail: error.to_string(),
        })?;
        Ok(Some(entries.map_or(News::Purged, News::Entries)))
    }

    /// Returns the last snapshot, with the vote of the leader that this node follows.
    pub(crate) async fn relay_snapshot(&self) -> Result<SnapshotMessage, PeerError> {
        let unavailable = |detail: String| PeerError::Unavailable { detail };
        let stored = self.raft.get_snapshot().await;
        let stored = stored.map_err(|error| unavailable(error.to_string()))?;
        let stored = stored.ok_or_else(|| unavailable(String::from("no snapshot exists yet")))?;
        let vote = {
            let metrics = self.raft.metrics();
            metrics.borrow_watched().vote
        };
        let covers = stored.meta.last_log_id;
        let term = covers.map_or(0, |id| id.committed_leader_id().term);
        if !vote.committed || vote.leader_id.term < term {
            return Err(unavailable(String::from("no leader is known")));
        }
        Ok(SnapshotMessage {
            vote,
            snapshot: stored,
        })
    }
}

/// Returns whether `entries` directly follow `after`, and no entry has a higher term than `vote`.
pub(crate) fn fits(after: Option<LogId>, entries: &[Entry], vote: Vote) -> bool {
    let first = after.as_ref().map_or(0, |id| id.index() + 1);
    (first..).zip(entries).all(|(index, entry)| {
        let id = entry.log_id();
        id.index() == index && id.committed_leader_id().term <= vote.leader_id.term
    })
}
