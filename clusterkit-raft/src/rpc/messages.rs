//! The messages between members that the Raft library does not define. `frames` encodes them.

use clusterkit_core::command::{Applied, Rejected};

use crate::types::{Entry, LogId, Snapshot, Vote};

/// A snapshot that a leader sends, with its vote.
pub(crate) struct SnapshotMessage {
    pub(crate) vote: Vote,
    pub(crate) snapshot: Snapshot,
}

/// The answer of a member to a forwarded command.
#[derive(Debug)]
pub(crate) enum ProposeAnswer {
    /// The state machine has applied or rejected the command.
    Done(Result<Applied, Rejected>),
    /// The command was not accepted, because the member is not the leader.
    NotLeader,
    /// The command may be in the log, but its outcome is not known.
    Unknown(String),
}

/// The answer of a member to a read barrier.
#[derive(Debug)]
pub(crate) enum ReadAnswer {
    /// A current read must have applied the log up to this index.
    Index(u64),
    /// The member is not the leader, or cannot confirm that it is.
    NotLeader(String),
}

/// A request for the committed entries that a node lacks.
#[derive(Debug)]
pub(crate) struct FollowRequest {
    /// The last entry that the asking node knows to be committed.
    pub(crate) after: Option<LogId>,
    /// The vote of the asking node. A leader with a later vote is news.
    pub(crate) vote: Vote,
    /// How long the answer may wait for news.
    pub(crate) wait_millis: u64,
}

/// The answer to a [`FollowRequest`]. It contains no news if there was none in time.
#[derive(Debug)]
pub(crate) struct FollowAnswer {
    /// The vote of the leader that the answering node follows. Without a leader, the answer has no entries.
    pub(crate) vote: Option<Vote>,
    /// The last entry that the answering node has applied.
    pub(crate) committed: Option<LogId>,
    pub(crate) news: News,
}

#[derive(Debug)]
pub(crate) enum News {
    /// The committed entries after [`FollowRequest::after`]; may be empty.
    Entries(Vec<Entry>),
    /// The log does not contain the next entry. The asking node needs a snapshot.
    Purged,
}
