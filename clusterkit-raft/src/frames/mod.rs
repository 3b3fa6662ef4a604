//! The binary format of the Raft log, snapshots and Raft RPCs: frozen structs of this crate
//! ([`v1`]).
//!
//! [`Framed`] converts openraft's types to these structs and back. openraft's types are never
//! encoded directly, so an openraft upgrade cannot change the format. Values that can get new
//! fields are encoded as records, and a frame contains their bytes. `codec.rs` encodes the frames,
//! and `clusterkit-base` the records.

pub(crate) mod codec;
mod v1;

use std::collections::BTreeMap;
use std::error::Error;

use bytes::Bytes;
use clusterkit_base::codec::CodecError;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::command::{Applied, Rejected};
use openraft::EntryPayload;
use openraft::impls::BasicNode;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::v1::EnvelopeV1;
use self::v1::{
    AppendAnswerV1, AppendV1, EntryV1, FollowAnswerV1, FollowV1, LogIdV1, MembershipV1, PayloadV1,
    ProposeAnswerV1, ReadAnswerV1, SendSnapshotV1, SnapshotAnswerV1, SnapshotHeadV1, SnapshotV1,
    TransferAnswerV1, TransferV1, VoteAnswerV1, VoteRequestV1, VoteV1,
};
use crate::messages::{
    AppendResponse, FollowAnswer, FollowRequest, News, ProposeAnswer, ReadAnswer, SnapshotMessage,
    VoteMessage,
};
use crate::types::{
    CommandBytes, Entry, LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
    Vote,
};

/// Why a decoded frame cannot be converted to a value.
pub(crate) type InvalidFrame = Box<dyn Error + Send + Sync>;

/// A value that is stored or sent as a frame.
pub(crate) trait Framed: Sized {
    /// The newest version of the frame.
    type Frame: Serialize + DeserializeOwned;

    fn to_frame(&self) -> Self::Frame;

    fn from_frame(frame: Self::Frame) -> Result<Self, InvalidFrame>;
}

/// Encodes `value` as a frame.
pub(crate) fn encode<T: Framed>(what: &'static str, value: &T) -> Result<Vec<u8>, CodecError> {
    codec::encode_frame(what, &value.to_frame())
}

/// Decodes a value that [`encode`] wrote.
pub(crate) fn decode<T: Framed>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    T::from_frame(codec::decode_frame(what, bytes)?).map_err(|source| CodecError::Malformed {
        what,
        length: bytes.len(),
        source,
    })
}

impl<T: Framed> Framed for Option<T> {
    type Frame = Option<T::Frame>;

    fn to_frame(&self) -> Self::Frame {
        self.as_ref().map(Framed::to_frame)
    }

    fn from_frame(frame: Self::Frame) -> Result<Self, InvalidFrame> {
        frame.map(T::from_frame).transpose()
    }
}

impl<T: Framed> Framed for Vec<T> {
    type Frame = Vec<T::Frame>;

    fn to_frame(&self) -> Self::Frame {
        self.iter().map(Framed::to_frame).collect()
    }

    fn from_frame(frame: Self::Frame) -> Result<Self, InvalidFrame> {
        frame.into_iter().map(T::from_frame).collect()
    }
}

/// A request without a body.
impl Framed for () {
    type Frame = ();

    fn to_frame(&self) {}

    fn from_frame((): ()) -> Result<Self, InvalidFrame> {
        Ok(())
    }
}

impl Framed for CommandBytes {
    type Frame = Bytes;

    fn to_frame(&self) -> Bytes {
        self.0.clone()
    }

    fn from_frame(frame: Bytes) -> Result<Self, InvalidFrame> {
        Ok(Self(frame))
    }
}

impl Framed for LogId {
    type Frame = LogIdV1;

    fn to_frame(&self) -> LogIdV1 {
        LogIdV1 {
            term: self.committed_leader_id().term,
            index: self.index(),
        }
    }

    fn from_frame(frame: LogIdV1) -> Result<Self, InvalidFrame> {
        Ok(Self::new_term_index(frame.term, frame.index))
    }
}

impl Framed for Vote {
    type Frame = VoteV1;

    fn to_frame(&self) -> VoteV1 {
        VoteV1 {
            term: self.leader_id.term,
            node: self.leader_id.voted_for,
            elected: self.committed,
        }
    }

    fn from_frame(frame: VoteV1) -> Result<Self, InvalidFrame> {
        Ok(Self {
            leader_id: LeaderId {
                term: frame.term,
                voted_for: frame.node,
            },
            committed: frame.elected,
        })
    }
}

impl Framed for Membership {
    type Frame = MembershipV1;

    fn to_frame(&self) -> MembershipV1 {
        let nodes = self.nodes().map(|(id, node)| (*id, node.addr.clone()));
        MembershipV1 {
            voters: self.get_joint_config().clone(),
            nodes: nodes.collect_tree(),
        }
    }

    fn from_frame(frame: MembershipV1) -> Result<Self, InvalidFrame> {
        let nodes = frame.nodes.into_iter();
        let nodes = nodes.map(|(id, address)| (id, BasicNode::new(address)));
        let nodes: BTreeMap<u64, BasicNode> = nodes.collect_tree();
        Self::new(frame.voters, nodes).map_err(Into::into)
    }
}

impl Framed for Entry {
    type Frame = EntryV1;

    fn to_frame(&self) -> EntryV1 {
        let payload = match &self.payload {
            EntryPayload::Blank => PayloadV1::Blank,
            EntryPayload::Normal(command) => PayloadV1::Command(command.to_frame()),
            EntryPayload::Membership(members) => PayloadV1::Membership(members.to_frame()),
        };
        EntryV1 {
            id: self.log_id.to_frame(),
            payload,
        }
    }

    fn from_frame(frame: EntryV1) -> Result<Self, InvalidFrame> {
        let payload = match frame.payload {
            PayloadV1::Blank => EntryPayload::Blank,
            PayloadV1::Command(command) => EntryPayload::Normal(CommandBytes(command)),
            PayloadV1::Membership(members) => {
                EntryPayload::Membership(Membership::from_frame(members)?)
            }
        };
        Ok(Self {
            log_id: Framed::from_frame(frame.id)?,
            payload,
        })
    }
}

impl Framed for SnapshotMeta {
    type Frame = SnapshotHeadV1;

    fn to_frame(&self) -> SnapshotHeadV1 {
        SnapshotHeadV1 {
            last: self.last_log_id.to_frame(),
            membership_at: self.last_membership.log_id().to_frame(),
            membership: self.last_membership.membership().to_frame(),
        }
    }

    fn from_frame(frame: SnapshotHeadV1) -> Result<Self, InvalidFrame> {
        let membership = Membership::from_frame(frame.membership)?;
        Ok(Self {
            last_log_id: Framed::from_frame(frame.last)?,
            last_membership: StoredMembership::new(
                Framed::from_frame(frame.membership_at)?,
                membership,
            ),
        })
    }
}

impl Framed for Snapshot {
    type Frame = SnapshotV1;

    fn to_frame(&self) -> SnapshotV1 {
        SnapshotV1 {
            head: self.meta.to_frame(),
            state: self.snapshot.clone(),
        }
    }

    fn from_frame(frame: SnapshotV1) -> Result<Self, InvalidFrame> {
        Ok(Self {
            meta: Framed::from_frame(frame.head)?,
            snapshot: frame.state,
        })
    }
}

impl Framed for AppendEntriesRequest<TypeConfig> {
    type Frame = AppendV1;

    fn to_frame(&self) -> AppendV1 {
        AppendV1 {
            vote: self.vote.to_frame(),
            previous: self.prev_log_id.to_frame(),
            entries: self.entries.to_frame(),
            committed: self.leader_commit.to_frame(),
        }
    }

    fn from_frame(frame: AppendV1) -> Result<Self, InvalidFrame> {
        Ok(Self {
            vote: Framed::from_frame(frame.vote)?,
            prev_log_id: Framed::from_frame(frame.previous)?,
            entries: Framed::from_frame(frame.entries)?,
            leader_commit: Framed::from_frame(frame.committed)?,
        })
    }
}

impl Framed for AppendResponse {
    type Frame = AppendAnswerV1;

    fn to_frame(&self) -> AppendAnswerV1 {
        match self {
            Self::Success => AppendAnswerV1::Done,
            Self::PartialSuccess(last) => AppendAnswerV1::Partly(last.to_frame()),
            Self::Conflict => AppendAnswerV1::Conflict,
            Self::HigherVote(vote) => AppendAnswerV1::LaterVote(vote.to_frame()),
        }
    }

    fn from_frame(frame: AppendAnswerV1) -> Result<Self, InvalidFrame> {
        Ok(match frame {
            AppendAnswerV1::Done => Self::Success,
            AppendAnswerV1::Partly(last) => Self::PartialSuccess(Framed::from_frame(last)?),
            AppendAnswerV1::Conflict => Self::Conflict,
            AppendAnswerV1::LaterVote(vote) => Self::HigherVote(Framed::from_frame(vote)?),
        })
    }
}

impl Framed for VoteMessage {
    type Frame = VoteRequestV1;

    fn to_frame(&self) -> VoteRequestV1 {
        VoteRequestV1 {
            vote: self.vote.to_frame(),
            last: self.last_log_id.to_frame(),
            handed_over: self.is_transfer,
        }
    }

    fn from_frame(frame: VoteRequestV1) -> Result<Self, InvalidFrame> {
        Ok(Self {
            vote: Framed::from_frame(frame.vote)?,
            last_log_id: Framed::from_frame(frame.last)?,
            is_transfer: frame.handed_over,
        })
    }
}

impl Framed for VoteResponse<TypeConfig> {
    type Frame = VoteAnswerV1;

    fn to_frame(&self) -> VoteAnswerV1 {
        VoteAnswerV1 {
            vote: self.vote.to_frame(),
            granted: self.vote_granted,
            last: self.last_log_id.to_frame(),
        }
    }

    fn from_frame(frame: VoteAnswerV1) -> Result<Self, InvalidFrame> {
        Ok(Self {
            vote: Framed::from_frame(frame.vote)?,
            vote_granted: frame.granted,
            last_log_id: Framed::from_frame(frame.last)?,
        })
    }
}

impl Framed for SnapshotMessage {
    type Frame = SendSnapshotV1;

    fn to_frame(&self) -> SendSnapshotV1 {
        SendSnapshotV1 {
            vote: self.vote.to_frame(),
            snapshot: self.snapshot.to_frame(),
        }
    }

    fn from_frame(frame: SendSnapshotV1) -> Result<Self, InvalidFrame> {
        Ok(Self {
            vote: Framed::from_frame(frame.vote)?,
            snapshot: Framed::from_frame(frame.snapshot)?,
        })
    }
}

impl Framed for SnapshotResponse<TypeConfig> {
    type Frame = SnapshotAnswerV1;

    fn to_frame(&self) -> SnapshotAnswerV1 {
        SnapshotAnswerV1 {
            vote: self.vote.to_frame(),
        }
    }

    fn from_frame(frame: SnapshotAnswerV1) -> Result<Self, InvalidFrame> {
        Ok(Self::new(Framed::from_frame(frame.vote)?))
    }
}

impl Framed for TransferLeaderRequest<TypeConfig> {
    type Frame = TransferV1;

    fn to_frame(&self) -> TransferV1 {
        TransferV1 {
            vote: self.from_leader().to_frame(),
            to: *self.to_node_id(),
            last: self.last_log_id().map(Framed::to_frame),
        }
    }

    fn from_frame(frame: TransferV1) -> Result<Self, InvalidFrame> {
        let vote = Framed::from_frame(frame.vote)?;
        let last = Framed::from_frame(frame.last)?;
        Ok(Self::new(vote, frame.to, last))
    }
}

impl Framed for TransferLeaderResponse<TypeConfig> {
    type Frame = TransferAnswerV1;

    fn to_frame(&self) -> TransferAnswerV1 {
        match self {
            Ok(()) => TransferAnswerV1::Done,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                TransferAnswerV1::VoteChanged(expected.to_frame(), actual.to_frame())
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                TransferAnswerV1::NotFlushed(expected.to_frame(), actual.to_frame())
            }
        }
    }

    fn from_frame(frame: TransferAnswerV1) -> Result<Self, InvalidFrame> {
        Ok(match frame {
            TransferAnswerV1::Done => Ok(()),
            TransferAnswerV1::VoteChanged(expected, actual) => {
                Err(TransferLeaderError::VoteChanged {
                    expected: Framed::from_frame(expected)?,
                    actual: Framed::from_frame(actual)?,
                })
            }
            TransferAnswerV1::NotFlushed(expected, actual) => {
                Err(TransferLeaderError::LogNotFlushed {
                    expected: Framed::from_frame(expected)?,
                    actual: Framed::from_frame(actual)?,
                })
            }
        })
    }
}

impl Framed for ProposeAnswer {
    type Frame = ProposeAnswerV1;

    fn to_frame(&self) -> ProposeAnswerV1 {
        match self {
            Self::Done(result) => match clusterkit_base::codec::encode("answer", result) {
                Ok(record) => ProposeAnswerV1::Done(Bytes::from(record)),
                Err(error) => ProposeAnswerV1::Unknown(error.to_string()),
            },
            Self::NotLeader => ProposeAnswerV1::NotLeader,
            Self::Unknown(reason) => ProposeAnswerV1::Unknown(reason.clone()),
        }
    }

    fn from_frame(frame: ProposeAnswerV1) -> Result<Self, InvalidFrame> {
        Ok(match frame {
            ProposeAnswerV1::Done(record) => {
                let result: Result<Applied, Rejected> =
                    clusterkit_base::codec::decode_own("answer", &record)?;
                Self::Done(result)
            }
            ProposeAnswerV1::NotLeader => Self::NotLeader,
            ProposeAnswerV1::Unknown(reason) => Self::Unknown(reason),
        })
    }
}

impl Framed for ReadAnswer {
    type Frame = ReadAnswerV1;

    fn to_frame(&self) -> ReadAnswerV1 {
        match self {
            Self::Index(index) => ReadAnswerV1::Index(*index),
            Self::NotLeader(reason) => ReadAnswerV1::NotLeader(reason.clone()),
        }
    }

    fn from_frame(frame: ReadAnswerV1) -> Result<Self, InvalidFrame> {
        Ok(match frame {
            ReadAnswerV1::Index(index) => Self::Index(index),
            ReadAnswerV1::NotLeader(reason) => Self::NotLeader(reason),
        })
    }
}

impl Framed for FollowRequest {
    type Frame = FollowV1;

    fn to_frame(&self) -> FollowV1 {
        FollowV1 {
            after: self.after.to_frame(),
            vote: self.vote.to_frame(),
            wait_millis: self.wait_millis,
        }
    }

    fn from_frame(frame: FollowV1) -> Result<Self, InvalidFrame> {
        Ok(Self {
            after: Framed::from_frame(frame.after)?,
            vote: Framed::from_frame(frame.vote)?,
            wait_millis: frame.wait_millis,
        })
    }
}

impl Framed for FollowAnswer {
    type Frame = FollowAnswerV1;

    fn to_frame(&self) -> FollowAnswerV1 {
        FollowAnswerV1 {
            vote: self.vote.to_frame(),
            committed: self.committed.to_frame(),
            entries: match &self.news {
                News::Entries(entries) => Some(entries.to_frame()),
                News::Purged => None,
            },
        }
    }

    fn from_frame(frame: FollowAnswerV1) -> Result<Self, InvalidFrame> {
        let entries: Option<Vec<Entry>> = Framed::from_frame(frame.entries)?;
        Ok(Self {
            vote: Framed::from_frame(frame.vote)?,
            committed: Framed::from_frame(frame.committed)?,
            news: entries.map_or(News::Purged, News::Entries),
        })
    }
}

#[cfg(test)]
mod tests;
