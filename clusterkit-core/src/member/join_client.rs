//! [`JoinClient`]: the client side of a join, which retries the request until it is admitted or
//! rejected.
//!
//! It tries the known addresses in turn, and follows redirects to the leader, until it gets a final
//! response.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::message::{JoinReply, Refusal};
use crate::id::{ClusterId, RaftId};
use crate::time::Instant;

/// The timeout of one join request: admission waits for a commit.
pub const ANSWER_LIMIT: Duration = Duration::from_secs(6);

/// The initial and the maximum backoff between two rounds of requests.
pub const ROUND_PAUSE: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(500));

/// The maximum number of redirects to the leader that the node follows before it tries the next
/// address. The leader may change between two responses.
const FOLLOWED_MAX: u8 = 2;

/// The reason why a request got no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver knows both cases")]
pub enum NoReply {
    /// The request timed out, or the response could not be read.
    Silent(String),
    /// The node at the address belongs to another cluster.
    Foreign(String),
}

/// The next step of a joining node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver handles every case")]
pub enum Ask {
    /// Send the request to this address, and pass the reply to [`JoinClient::handle`].
    Send(Arc<str>),
    /// The reply to the last request has not arrived yet.
    Await,
    /// Call [`JoinClient::next`] again at this time.
    Wait(Instant),
}

/// The final response: the cluster and the node's Raft id, or the reason for the rejection.
pub type Admission = Result<(ClusterId, RaftId), (Refusal, String)>;

/// The join requests of one node.
#[derive(Clone, Debug)]
pub struct JoinClient {
    targets: Vec<Arc<str>>,
    /// The position in `targets`.
    at: usize,
    /// The address of the leader that the last response named.
    leader: Option<Arc<str>>,
    followed: u8,
    asked: Option<Arc<str>>,
    pause: Duration,
    longest: Duration,
    resumes_at: Instant,
    /// Whether a member of this cluster has responded in this round.
    heard: bool,
    /// The response from a node of another cluster in this round.
    foreign: Option<String>,
    /// The last response from each address.
    last: BTreeMap<Arc<str>, String>,
}

impl JoinClient {
    /// Returns a client that tries `targets`, with a backoff of at most `longest` between the
    /// rounds.
    #[must_use]
    pub fn new(targets: Vec<Arc<str>>, longest: Duration) -> Self {
        Self {
            targets,
            at: 0,
            leader: None,
            followed: 0,
            asked: None,
            pause: ROUND_PAUSE.0,
            longest: longest.min(ROUND_PAUSE.1),
            resumes_at: Instant::ZERO,
            heard: false,
            foreign: None,
            last: BTreeMap::new(),
        }
    }

    /// Returns whether the next request begins a new round.
    #[must_use]
    pub(crate) const fn is_between_rounds(&self) -> bool {
        self.at == 0 && self.asked.is_none() && self.leader.is_none()
    }

    /// Sets the addresses to try in the next round.
    pub fn find(&mut self, targets: Vec<Arc<str>>) {
        self.targets = targets;
    }

    /// Returns the next step.
    pub fn next(&mut self, now: Instant) -> Ask {
        if self.asked.is_some() {
            return Ask::Await;
        }
        if now < self.resumes_at {
            return Ask::Wait(self.resumes_at);
        }
        let target = self.leader.take();
        let Some(target) = target.or_else(|| self.targets.get(self.at).cloned()) else {
            return Ask::Wait(now + self.longest);
        };
        self.asked = Some(Arc::clone(&target));
        Ask::Send(target)
    }

    /// Handles the reply to the last request. Returns the outcome, if it is final.
    pub fn handle(&mut self, reply: Result<JoinReply, NoReply>, now: Instant) -> Option<Admission> {
        let asked = self.asked.take()?;
        if let Ok(JoinReply::Admitted { .. } | JoinReply::Refused { .. }) = &reply {
            self.resumes_at = now + self.longest;
        }
        let told = match reply {
            Ok(JoinReply::Admitted {
                cluster, raft_id, ..
            }) => return Some(Ok((cluster, raft_id))),
            Ok(JoinReply::Refused { refusal, reason }) => return Some(Err((refusal, reason))),
            Ok(JoinReply::NotLeader {
                leader: Some(leader),
            }) if *leader != *asked && self.followed < FOLLOWED_MAX => {
                self.followed += 1;
                self.leader = Some(Arc::from(leader));
                return None;
            }
            Ok(other) => {
                self.heard = true;
                match other {
                    JoinReply::Later { reason } => reason,
                    _ => "no leader is elected".to_string(),
                }
            }
            Err(NoReply::Silent(reason)) => reason,
            Err(NoReply::Foreign(reason)) => {
                self.foreign = Some(reason.clone());
                reason
            }
        };
        self.last.insert(asked, told);
        (self.followed, self.at) = (0, self.at + 1);
        if self.at < self.targets.len() {
            return None;
        }
        self.at = 0;
        let heard = core::mem::take(&mut self.heard);
        let foreign = self.foreign.take();
        if let Some(reason) = foreign.filter(|_| !heard) {
            return Some(Err((Refusal::Mismatch, reason)));
        }
        self.resumes_at = now + self.pause;
        self.pause = (self.pause * 2).min(self.longest);
        None
    }

    /// Returns the last response from each address that was tried, and the address that has not
    /// responded yet.
    #[must_use]
    pub fn attempts(&self) -> Vec<String> {
        let open = self
            .asked
            .iter()
            .filter(|address| !self.last.contains_key(*address));
        let open = open.map(|address| format!("{address}: no response yet"));
        let answers = self.last.iter();
        let answers = answers.map(|(address, answer)| format!("{address}: {answer}"));
        answers.chain(open).collect()
    }
}
