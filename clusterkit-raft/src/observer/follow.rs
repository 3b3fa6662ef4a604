//! Pull-based replication: fetches committed entries from other nodes, and feeds them to the local
//! Raft as a leader would.
//!
//! A node outside the Raft membership is an *observer*: the leader sends it nothing and does not
//! count its vote. While a node hears from no leader, this loop long-polls another node, the
//! *source* (`serve.rs`). The responses contain only committed entries, and the vote of an elected
//! leader. To the local Raft they look like delayed messages from that leader. So applying,
//! forwarding, restarting and joining the membership work as they do for members. A member that the
//! leader cannot reach follows the Raft log in the same way.
//!
//! `sources.rs` chooses the source.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::transport::RpcKind;
use clusterkit_core::id::RaftId;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::time::Instant;

use crate::frames::Framed;
use crate::member::shared::Local;
use crate::messages::{FollowAnswer, FollowRequest, News, SnapshotMessage};
use crate::observer::serve;
use crate::observer::sources::{Candidate, Source, Sources};
use crate::options::{REQUEST_TIMEOUT, SNAPSHOT_TIMEOUT};
use crate::rpc::peers::ANY_NODE;
use crate::rpc::terms::Terms;
use crate::types::{Entry, LogId, Vote};

/// A source may hold a long poll for at most `member_timeout` divided by this.
const WAIT_DIVISOR: u32 = 6;

/// The maximum number of requests within one heartbeat interval. Each response has all new entries,
/// so more requests would only add cost.
const ROUNDS_PER_HEARTBEAT: u32 = 5;

/// Follows the log while no leader sends it. Never returns.
pub(crate) async fn follow(local: Arc<Local>) {
    let sources = Sources::new(local.options.raft_id, local.options.member_timeout);
    let follower = Follower {
        sources: Mutex::new(sources),
        appended: Mutex::new(None),
        was_silent: AtomicBool::new(true),
        local,
    };
    tokio::join!(follower.poll_source(), follower.poll_others());
}

struct Follower {
    local: Arc<Local>,
    sources: Mutex<Sources>,
    /// The last committed entry that this follower passed to Raft.
    appended: Mutex<Option<LogId>>,
    /// Whether there has been a gap in following a source since this node's last audit.
    was_silent: AtomicBool,
}

/// Why this node cannot use the response of a source.
#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error("{0}")]
    Rpc(String),
    #[error("this node has vote {ours} and cannot follow the leader with vote {theirs}")]
    LaterVote { theirs: Vote, ours: Vote },
    #[error("the response does not continue this node's Raft log")]
    LogMismatch,
    #[error("Raft has stopped")]
    Stopped,
}

impl Follower {
    /// Polls the current source in a loop. Switches to another source if it fails.
    async fn poll_source(&self) {
        let heartbeat = self.local.options.heartbeat;
        // The first request does not wait. A source whose log is shorter would otherwise hold it,
        // and so delay the audit.
        let mut wait = Duration::ZERO;
        loop {
            self.wait_for_leader_timeout().await;
            let begun = clock::now();
            let candidates = self.candidates();
            let source = lock(&self.sources).choose(&candidates, begun);
            let Some(source) = source else {
                tokio::time::sleep_until(begun + heartbeat).await;
                continue;
            };
            let next = match self.fetch(&source, wait).await {
                Ok(news) => {
                    lock(&self.sources).answered(&source, news);
                    wait = self.local.options.member_timeout / WAIT_DIVISOR;
                    heartbeat / ROUNDS_PER_HEARTBEAT
                }
                Err(error) => {
                    tracing::debug!(from = %source.id, at = %source.address, %error, "switching \
                        to another source");
                    lock(&self.sources).fail(&source, clock::now());
                    self.was_silent.store(true, Ordering::Relaxed);
                    heartbeat
                }
            };
            tokio::time::sleep_until(begun + next).await;
        }
    }

    /// Periodically cross-checks with another source, because the current one may itself be stale.
    async fn poll_others(&self) {
        loop {
            let next = clock::now() + self.local.options.member_timeout;
            tokio::time::sleep_until(next).await;
            if self.polls_at().is_none_or(|at| at > clock::now()) {
                continue;
            }
            let candidates = self.candidates();
            let source = lock(&self.sources).cross_check(&candidates);
            let Some(source) = source else {
                continue;
            };
            if let Ok(true) = self.fetch(&source, Duration::ZERO).await {
                lock(&self.sources).found_newer(clock::now());
            }
        }
    }

    /// Waits until no leader has sent anything for so long that this node must poll a source.
    async fn wait_for_leader_timeout(&self) {
        loop {
            let now = clock::now();
            match self.polls_at() {
                Some(at) if at <= now => return,
                Some(at) => tokio::time::sleep_until(at).await,
                None => tokio::time::sleep_until(now + self.local.options.member_timeout).await,
            }
            self.was_silent.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the time at which this node starts to poll sources, if no leader sends anything
    /// before. Returns `None` for the only voter, and for a node that knows that it was removed.
    fn polls_at(&self) -> Option<Instant> {
        let local = &self.local;
        let this = self.local.options.raft_id;
        let metrics = local.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        if metrics.state.is_leader() {
            // A leader without a quorum polls too: the cluster may have continued without this
            // leader's voters, and with this node as an observer.
            let acked = metrics.last_quorum_acked.as_ref();
            let heard = acked.map(|at| clock::now() - at.into_inner().elapsed());
            let heard = heard.unwrap_or_else(|| local.last_heard());
            let has_peers = membership.voter_ids().any(|id| id != this.0);
            return has_peers.then_some(heard + local.options.member_timeout);
        }
        let votes = membership.voter_ids().any(|id| id == this.0);
        let view = local.view.current();
        let removed = view.state.applied().0 >= this.0 && view.state.node(this).is_none();
        if removed && !votes {
            return None;
        }
        let delay = if membership.nodes().next().is_none() {
            // A new node: the leader may be about to add it as a learner.
            local.options.heartbeat * 2
        } else if membership.get_node(&this.0).is_none() {
            Duration::ZERO
        } else if votes && local.has_heard() {
            local.options.member_timeout
        } else {
            // This is longer than an election takes. A voter that has just started may have been
            // removed from the membership, and then no leader sends it anything.
            local.options.election_max * 2
        };
        Some(local.last_heard() + delay)
    }

    /// Returns all possible sources: the other nodes that this one knows, and the seeds.
    fn candidates(&self) -> Vec<Candidate> {
        let local = &self.local;
        let this = local.options.raft_id;
        let view = local.view.current();
        let metrics = local.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let zone = view.state.node(this).map(|node| &*node.zone);
        let leader = metrics.current_leader;
        let of_state = view.state.nodes().map(|node| Candidate {
            source: Source {
                id: node.raft_id,
                address: Arc::from(node.peer_address()),
            },
            // A member that is down, or is drained and may become an observer at any moment, is
            // tried later.
            member: node.status.is_live()
                && view.state.departure(node).may_vote()
                && membership.get_node(&node.raft_id.0).is_some(),
            leader: leader == Some(node.raft_id.0),
            same_zone: zone.is_some_and(|zone| !zone.is_empty() && *zone == *node.zone),
        });
        // Raft members that the state does not contain, for example because it is still empty.
        let of_log = membership
            .nodes()
            .filter(|(id, _)| view.state.node(RaftId(**id)).is_none())
            .map(|(id, node)| Candidate {
                source: Source {
                    id: RaftId(*id),
                    address: Arc::from(node.addr.as_str()),
                },
                member: true,
                leader: leader == Some(*id),
                same_zone: false,
            });
        let seeds = local.options.seeds.iter().map(|address| Candidate {
            source: Source {
                id: ANY_NODE,
                address: Arc::from(address.as_str()),
            },
            member: false,
            leader: false,
            same_zone: false,
        });
        let own = &local.options.address;
        of_state
            .chain(of_log)
            .chain(seeds)
            // Compares ids where they are known: a node that has moved may still be recorded with
            // the address of this one.
            .filter(|candidate| match candidate.source.id {
                ANY_NODE => *candidate.source.address != **own,
                id => id != this,
            })
            .collect()
    }

    /// Fetches from `source` the committed entries that this node lacks, and passes them to Raft.
    /// Returns whether there was anything new.
    async fn fetch(&self, source: &Source, wait: Duration) -> Result<bool, FollowError> {
        let (after, vote) = self.known();

        let request = FollowRequest {
            after,
            vote,
            wait_millis: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
        };
        let limit = wait + REQUEST_TIMEOUT;
        let answer: FollowAnswer = self.call(source, RpcKind::Follow, &request, limit).await?;
        let Some(theirs) = answer.vote else {
            return Ok(false);
        };
        let checked = self
            .local
            .check_leader(theirs, answer.committed.into_iter());
        checked.map_err(|_| FollowError::LogMismatch)?;
        if let Some(after) = after.filter(|_| theirs >= vote) {
            self.audit(source, theirs, after.index(), answer.committed)
                .await?;
        }
        match answer.news {
            News::Entries(entries) => self.append(after, entries, theirs, answer.committed).await,
            News::Purged => {
                let kind = RpcKind::FollowSnapshot;
                let snapshot: SnapshotMessage =
                    self.call(source, kind, &(), SNAPSHOT_TIMEOUT).await?;
                self.local
                    .check_snapshot(&snapshot)
                    .await
                    .map_err(|_| FollowError::LogMismatch)?;
                self.install(snapshot).await
            }
        }
    }

    /// Compares this node's log up to `end` with the log of `source`. This runs before the first
    /// entries after a silence are appended, because other nodes may have been restored meanwhile.
    /// `source` has applied the log up to `applied`.
    async fn audit(
        &self,
        source: &Source,
        vote: Vote,
        end: u64,
        applied: Option<LogId>,
    ) -> Result<(), FollowError> {
        if !self.was_silent.load(Ordering::Relaxed) {
            return Ok(());
        }
        let shared = end.min(applied.map_or(0, |id| id.index()));
        let compared = self
            .local
            .compare_with(source.id, Some(&source.address), vote, shared)
            .await;
        if compared.is_none() || self.local.reverted.borrow().is_some() {
            return Err(FollowError::LogMismatch);
        }
        self.was_silent.store(shared < end, Ordering::Relaxed);
        Ok(())
    }

    async fn call<Q: Framed + Sync, A: Framed + Terms>(
        &self,
        source: &Source,
        kind: RpcKind,
        request: &Q,
        limit: Duration,
    ) -> Result<A, FollowError> {
        let peers = &self.local.peers;
        let called = peers.call(source.id, Some(&source.address), kind, request, limit);
        let answer = called.await;
        answer.map_err(|error| FollowError::Rpc(error.to_string()))
    }

    /// Returns the last entry that this node knows to be committed, and its vote.
    fn known(&self) -> (Option<LogId>, Vote) {
        let metrics = self.local.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.local_committed.max(*lock(&self.appended));
        (committed, metrics.vote)
    }

    /// Passes the committed `entries`, which must directly follow `after`, to Raft.
    async fn append(
        &self,
        after: Option<LogId>,
        entries: Vec<Entry>,
        theirs: Vote,
        committed: Option<LogId>,
    ) -> Result<bool, FollowError> {
        let (known, ours) = self.known();
        if entries.is_empty() && theirs <= ours {
            return Ok(false);
        }
        self.check(theirs, ours)?;
        if !serve::fits(after, &entries, theirs) {
            return Err(FollowError::LogMismatch);
        }
        let last = entries.last().map_or(after, |entry| Some(entry.log_id()));
        let request = AppendEntriesRequest {
            vote: theirs,
            prev_log_id: after,
            entries,
            leader_commit: committed.max(last),
        };
        let appended = self.local.raft.append_entries(request).await;
        match appended.map_err(|_| FollowError::Stopped)? {
            Ok(matched) if matched == last => {}
            Err(AppendError::HigherVote(ours)) => {
                return Err(FollowError::LaterVote { theirs, ours });
            }
            Ok(_) | Err(AppendError::Conflict { .. }) => {
                return Err(FollowError::LogMismatch);
            }
        }
        self.note(last);
        Ok(last > known || theirs > ours)
    }

    async fn install(&self, message: SnapshotMessage) -> Result<bool, FollowError> {
        let SnapshotMessage { vote, snapshot } = message;
        let (known, ours) = self.known();
        self.check(vote, ours)?;
        let last = snapshot.meta.last_log_id;
        let term = last.map_or(0, |id| id.committed_leader_id().term);
        if last <= known {
            return Ok(false);
        }
        if term > vote.leader_id.term {
            return Err(FollowError::LogMismatch);
        }
        let installed = self.local.raft.install_full_snapshot(vote, snapshot).await;
        let ours = installed.map_err(|_| FollowError::Stopped)?.vote;
        if ours != vote {
            return Err(FollowError::LaterVote { theirs: vote, ours });
        }
        self.note(last);
        Ok(true)
    }

    /// Refuses a vote that Raft would not follow. Also refuses a vote for this node: a former
    /// leader must not become leader again only because another node still remembers its vote.
    fn check(&self, theirs: Vote, ours: Vote) -> Result<(), FollowError> {
        let own = theirs.leader_id.voted_for == self.local.options.raft_id.0;
        if theirs.committed && !own && theirs >= ours {
            Ok(())
        } else {
            Err(FollowError::LaterVote { theirs, ours })
        }
    }

    fn note(&self, last: Option<LogId>) {
        let mut appended = lock(&self.appended);
        *appended = last.max(*appended);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
