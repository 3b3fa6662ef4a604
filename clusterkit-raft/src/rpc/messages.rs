//! The RPC messages that openraft does not define. `frames` encodes them.

use clusterkit_core::command::{Applied, Rejected};

use crate::types::{Entry, LogId, Snapshot, Vote};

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
    /// The vote of the leader that the responder follows. Without a leader, the response has no entries.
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
