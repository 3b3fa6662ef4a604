//! Version 1 of the frames. Do not change these types: a new format needs a new module `v2`, and
//! this version must remain readable.
//!
//! bincode writes the fields in this order and without their names, so even their order must not
//! change. The names are independent of openraft.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clusterkit_core::id::RaftId;
use serde::{Deserialize, Serialize};

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdV1 {
    /// The term of the leader that wrote it.
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// The vote of a member. Messages from a leader contain the vote that elected it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteV1 {
    pub(crate) term: u64,
    /// The candidate, or the leader.
    pub(crate) node: u64,
    /// Whether a quorum has elected `node`.
    pub(crate) elected: bool,
}

/// The Raft membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipV1 {
    /// The voters: one set, or two during joint consensus.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// Every member and its address, `host:port`.
    pub(crate) nodes: BTreeMap<u64, String>,
}

/// An entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryV1 {
    pub(crate) id: LogIdV1,
    pub(crate) payload: PayloadV1,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PayloadV1 {
    /// No content: the first entry of each new leader.
    Blank,
    /// A `Command`, encoded as a record.
    Command(Bytes),
    Membership(MembershipV1),
}

/// The part of the log that a snapshot replaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHeadV1 {
    /// The last entry that the snapshot includes.
    pub(crate) last: Option<LogIdV1>,
    /// The entry that set `membership`.
    pub(crate) membership_at: Option<LogIdV1>,
    pub(crate) membership: MembershipV1,
}

/// A stored snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotV1 {
    pub(crate) head: SnapshotHeadV1,
    /// The `ClusterState`, encoded as a record.
    pub(crate) state: Bytes,
}

/// A request between members, with its sender and its receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EnvelopeV1<T> {
    pub(crate) cluster: [u8; 16],
    pub(crate) from: RaftId,
    pub(crate) from_disk: [u8; 16],
    pub(crate) to: RaftId,
    /// `None` if the sender has not applied the join of the receiver yet.
    pub(crate) to_disk: Option<[u8; 16]>,
    pub(crate) body: T,
}

/// `append`: the leader sends entries or a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendV1 {
    pub(crate) vote: VoteV1,
    /// The entry before the first of `entries`.
    pub(crate) previous: Option<LogIdV1>,
    pub(crate) entries: Vec<EntryV1>,
    pub(crate) committed: Option<LogIdV1>,
}

/// The response to `append`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendAnswerV1 {
    Done,
    /// The receiver has stored the entries only up to the given log id.
    Partly(Option<LogIdV1>),
    /// The receiver does not have the entry `previous`.
    Conflict,
    /// The receiver holds a later vote.
    LaterVote(VoteV1),
}

/// `vote` and `pre-vote`: a candidate requests a vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRequestV1 {
    pub(crate) vote: VoteV1,
    pub(crate) last: Option<LogIdV1>,
    /// Whether the leader asked the candidate to take over leadership.
    pub(crate) handed_over: bool,
}

/// The response to `vote` and `pre-vote`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteAnswerV1 {
    pub(crate) vote: VoteV1,
    pub(crate) granted: bool,
    pub(crate) last: Option<LogIdV1>,
}

/// `snapshot`, and the response to `follow-snapshot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SendSnapshotV1 {
    pub(crate) vote: VoteV1,
    pub(crate) snapshot: SnapshotV1,
}

/// The response to `snapshot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotAnswerV1 {
    pub(crate) vote: VoteV1,
}

/// `transfer-leader`: the leader asks a member to take over leadership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransferV1 {
    pub(crate) vote: VoteV1,
    pub(crate) to: u64,
    pub(crate) last: Option<LogIdV1>,
}

/// The response to `transfer-leader`. Each error contains the leader's vote or log id, followed by
/// the receiver's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TransferAnswerV1 {
    Done,
    VoteChanged(VoteV1, VoteV1),
    NotFlushed(Option<LogIdV1>, Option<LogIdV1>),
}

/// The response to `propose`. The request is a `Command`, encoded as a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProposeAnswerV1 {
    /// A `Result<Applied, Rejected>`, encoded as a record.
    Done(Bytes),
    NotLeader,
    Unknown(String),
}

/// The response to `read-barrier`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReadAnswerV1 {
    Index(u64),
    NotLeader(String),
}

/// `follow`: an observer requests committed entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FollowV1 {
    pub(crate) after: Option<LogIdV1>,
    pub(crate) vote: VoteV1,
    pub(crate) wait_millis: u64,
}

/// The response to `follow`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FollowAnswerV1 {
    pub(crate) vote: Option<VoteV1>,
    pub(crate) committed: Option<LogIdV1>,
    /// `None` if the log does not contain the next entry, so that the receiver needs a snapshot.
    pub(crate) entries: Option<Vec<EntryV1>>,
}
