//! The RPC messages that openraft does not define, or defines with other fields. `frames` encodes
//! them.

use clusterkit_core::command::{Applied, Rejected};
use openraft::raft::{AppendError, AppendResult, VoteRequest};

use crate::types::{Entry, LogId, Snapshot, TypeConfig, Vote};

/// The response to AppendEntries. Unlike openraft's, it does not repeat the log ids of the request.
#[derive(Debug)]
pub(crate) enum AppendResponse {
    /// All entries are durable.
    Success,
    /// The entries up to the given log id are durable.
    PartialSuccess(Option<LogId>),
    /// The log lacks the entry that precedes the entries of the request.
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// Returns the response to a request that ends with `last`.
    pub(crate) fn new(result: &AppendResult<TypeConfig>, last: Option<LogId>) -> Self {
        match *result {
            Ok(matched) if matched == last => Self::Success,
            Ok(matched) => Self::PartialSuccess(matched),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Converts this response to the result of a request for the entries after `prev` up to `last`.
    /// Returns `None` if this is not a possible response to that request.
    pub(crate) fn result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        match self {
            Self::Success => Some(Ok(last)),
            Self::PartialSuccess(matched) => {
                if (prev..=last).contains(&matched) {
                    Some(Ok(matched))
                } else {
                    None
                }
            }
            Self::Conflict => prev.map(|log_id| Err(AppendError::Conflict { log_id, hint: None })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

/// A request for a vote or a pre-vote. Unlike openraft's, it does not name the leader that
/// transfers its leadership.
#[derive(Debug)]
pub(crate) struct VoteMessage {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    pub(crate) is_transfer: bool,
}

impl VoteMessage {
    pub(crate) const fn new(request: &VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// Returns the request for a voter whose own vote is `ours`.
    ///
    /// A successor campaigns in the term after its leader's term, and each term has only one
    /// leader. So a transfer ends only the lease of that preceding term's leader, and no other
    /// lease.
    pub(crate) fn request(&self, ours: Vote) -> VoteRequest<TypeConfig> {
        let is_next_term = self.vote.leader_id.term.checked_sub(1) == Some(ours.leader_id.term);
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && is_next_term).then_some(ours),
        }
    }
}

/// A snapshot that a leader sends, with its vote.
pub(crate) struct SnapshotMessage {
    pub(crate) vote: Vote,
    pub(crate) snapshot: Snapshot,
}

/// The response to a forwarded command.
#[derive(Debug)]
pub(crate) enum ProposeAnswer {
    /// The state machine has applied or rejected the command.
    Done(Result<Applied, Rejected>),
    /// The command was not accepted, because the member is not the leader.
    NotLeader,
    /// The command may be in the log, but its outcome is not known.
    Unknown(String),
}

/// The response to a read barrier.
#[derive(Debug)]
pub(crate) enum ReadAnswer {
    /// The read index: a linearizable read must have applied the log up to it.
    Index(u64),
    /// The member is not the leader, or cannot confirm that it is.
    NotLeader(String),
}

/// A long poll for the committed entries that a node lacks.
#[derive(Debug)]
pub(crate) struct FollowRequest {
    /// The last entry that the sender knows to be committed.
    pub(crate) after: Option<LogId>,
    /// The vote of the sender. A leader with a later vote also ends the poll.
    pub(crate) vote: Vote,
    /// How long the poll may be held.
    pub(crate) wait_millis: u64,
}

/// The response to a [`FollowRequest`]. It has no entries if the poll expired.
#[derive(Debug)]
pub(crate) struct FollowAnswer {
    /// The vote of the leader that the responder follows. Without a leader, the response has no
    /// entries.
    pub(crate) vote: Option<Vote>,
    /// The last entry that the responder has applied.
    pub(crate) committed: Option<LogId>,
    pub(crate) news: News,
}

#[derive(Debug)]
pub(crate) enum News {
    /// The committed entries after [`FollowRequest::after`]; may be empty.
    Entries(Vec<Entry>),
    /// The log does not contain the next entry. The requester needs a snapshot.
    Purged,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_ends_only_the_lease_of_the_previous_term() {
        let overrides = |is_transfer, term| {
            let ours = Vote::new_committed(term, 1);
            let message = VoteMessage {
                vote: Vote::new(5, 2),
                last_log_id: None,
                is_transfer,
            };
            message.request(ours).leadership_transfer_from == Some(ours)
        };
        assert!(overrides(true, 4));
        assert!(!overrides(false, 4) && !overrides(true, 3) && !overrides(true, 5));
    }

    #[test]
    fn a_response_acknowledges_only_entries_of_its_request() {
        let id = |index| Some(LogId::new_term_index(1, index));
        for index in 2..=6 {
            let result = AppendResponse::new(&Ok(id(index)), id(5)).result(id(3), id(5));
            assert_eq!(result, (3..=5).contains(&index).then(|| Ok(id(index))));
        }
        assert_eq!(AppendResponse::Conflict.result(None, id(5)), None);
    }
}
