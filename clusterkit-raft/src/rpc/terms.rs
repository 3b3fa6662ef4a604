//! Limits the terms that a message may contain.
//!
//! Every member adopts the highest term that it receives, and each election needs a higher term
//! than the one before. After a single message with a term near `u64::MAX`, no election would be
//! possible any more. So every message between members reports its terms ([`Terms`]), and
//! `peers.rs` refuses messages with a term that real elections could not have reached.

use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    VoteResponse,
};

use crate::messages::{
    AppendResponse, FollowAnswer, FollowRequest, News, ProposeAnswer, ReadAnswer, SnapshotMessage,
    VoteMessage,
};
use crate::types::{CommandBytes, LogId, TypeConfig, Vote};

/// How far a term in a message may exceed the highest term that this member knows. Ten elections
/// per second would need 13 years to get there.
pub(crate) const TERM_LEAP_MAX: u64 = 1 << 32;

/// A message between members, or a part of one, that may contain terms.
pub(crate) trait Terms {
    /// Returns the highest term in the message, 0 if it contains none.
    fn highest(&self) -> u64;
}

/// A message contains a term that is too high.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("term is `{term}`, must be at most {limit}, {TERM_LEAP_MAX} more than the known term")]
pub(crate) struct TermLeap {
    term: u64,
    limit: u64,
}

/// Checks the terms in `message` against `known`, the highest term that this member knows.
pub(crate) fn check(message: &impl Terms, known: u64) -> Result<(), TermLeap> {
    let term = message.highest();
    let limit = known.saturating_add(TERM_LEAP_MAX);
    if term <= limit {
        Ok(())
    } else {
        Err(TermLeap { term, limit })
    }
}

impl Terms for Vote {
    fn highest(&self) -> u64 {
        self.leader_id.term
    }
}

impl Terms for LogId {
    fn highest(&self) -> u64 {
        self.committed_leader_id().term
    }
}

impl<T: Terms> Terms for Option<T> {
    fn highest(&self) -> u64 {
        self.as_ref().map_or(0, Terms::highest)
    }
}

/// Returns the highest term in any of `parts`.
fn highest_of(parts: &[&dyn Terms]) -> u64 {
    let terms = parts.iter().map(|part| part.highest());
    terms.max().unwrap_or(0)
}

impl Terms for AppendEntriesRequest<TypeConfig> {
    fn highest(&self) -> u64 {
        let entries = self.entries.iter().map(|entry| entry.log_id().highest());
        let rest = highest_of(&[&self.vote, &self.prev_log_id, &self.leader_commit]);
        entries.fold(rest, u64::max)
    }
}

impl Terms for AppendResponse {
    fn highest(&self) -> u64 {
        match self {
            Self::Success | Self::Conflict => 0,
            Self::PartialSuccess(last) => last.highest(),
            Self::HigherVote(vote) => vote.highest(),
        }
    }
}

impl Terms for VoteMessage {
    fn highest(&self) -> u64 {
        highest_of(&[&self.vote, &self.last_log_id])
    }
}

impl Terms for VoteResponse<TypeConfig> {
    fn highest(&self) -> u64 {
        highest_of(&[&self.vote, &self.last_log_id])
    }
}

impl Terms for SnapshotMessage {
    fn highest(&self) -> u64 {
        let meta = &self.snapshot.meta;
        highest_of(&[&self.vote, &meta.last_log_id, meta.last_membership.log_id()])
    }
}

impl Terms for SnapshotResponse<TypeConfig> {
    fn highest(&self) -> u64 {
        self.vote.highest()
    }
}

impl Terms for TransferLeaderRequest<TypeConfig> {
    fn highest(&self) -> u64 {
        highest_of(&[self.from_leader(), &self.last_log_id().copied()])
    }
}

impl Terms for Result<(), TransferLeaderError<TypeConfig>> {
    fn highest(&self) -> u64 {
        match self {
            Ok(()) => 0,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                highest_of(&[expected, actual])
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                highest_of(&[expected, actual])
            }
        }
    }
}

impl Terms for FollowRequest {
    fn highest(&self) -> u64 {
        highest_of(&[&self.vote, &self.after])
    }
}

impl Terms for FollowAnswer {
    fn highest(&self) -> u64 {
        let entries = match &self.news {
            News::Entries(entries) => entries.as_slice(),
            News::Purged => &[],
        };
        let entries = entries.iter().map(|entry| entry.log_id().highest());
        entries.fold(highest_of(&[&self.vote, &self.committed]), u64::max)
    }
}

/// Implements [`Terms`] for messages that contain no term.
macro_rules! without_terms {
    ($($message:ty),*) => {
        $(impl Terms for $message {
            fn highest(&self) -> u64 {
                0
            }
        })*
    };
}

without_terms!((), CommandBytes, ProposeAnswer, ReadAnswer);

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use async_trait::async_trait;
    use bytes::Bytes;
    use clusterkit_base::clock::SystemClock;
    use clusterkit_base::storage::MemoryStorage;
    use clusterkit_base::transport::{PeerError, PeerHandler, RpcKind, TransportError};
    use clusterkit_base::views::ViewCell;
    use clusterkit_core::command::{Command, Expected};
    use clusterkit_core::config::ClusterConfig;
    use clusterkit_core::control::ControlPlane;
    use clusterkit_core::id::{ClusterId, DiskId, NodeId, RaftId};
    use clusterkit_core::node::NodeSpec;
    use clusterkit_core::security::Proof;
    use clusterkit_core::time::UnixMillis;
    use openraft::impls::leader_id_std::LeaderId;
    use tokio::sync::watch;

    use super::*;
    use crate::channel::ChannelNetwork;
    use crate::frames::Framed;
    use crate::rpc::peers::{CallError, Peers};
    use crate::types::{Snapshot, SnapshotMeta};
    use crate::{RaftControlPlane, RaftOptions};

    const LIMIT: Duration = Duration::from_secs(20);

    const FORGED: Vote = Vote {
        leader_id: LeaderId {
            term: u64::MAX,
            voted_for: 2,
        },
        committed: true,
    };

    fn options(id: u64, name: &str) -> RaftOptions {
        let cluster = ClusterId::from_bytes([7; 16]);
        RaftOptions::new(cluster, RaftId(id), disk(name), format!("{name}:1"))
    }

    fn disk(name: &str) -> DiskId {
        DiskId::from_bytes([name.as_bytes()[1]; 16])
    }

    fn spec(name: &str) -> NodeSpec {
        NodeSpec::new(NodeId::new(name).unwrap(), disk(name), &format!("{name}:1"))
    }

    async fn formed(network: &ChannelNetwork) -> RaftControlPlane {
        let storage = MemoryStorage::new();
        let transport = network.transport("n1:1");
        let options = options(RaftId::BOOTSTRAP.0, "n1");
        let opened = RaftControlPlane::open(Arc::new(storage), Arc::new(transport), options);
        let member = opened.await.unwrap();
        network.listen("n1:1", Arc::new(member.clone()));
        let formed = member.initialize(ClusterConfig::default(), spec("n1"), UnixMillis(1));
        formed.await.unwrap();
        member
    }

    async fn is_unharmed(member: &RaftControlPlane) {
        let command = Command::SetData {
            key: String::from("unharmed"),
            value: Arc::from(&b"yes"[..]),
            expected: Expected::Any,
            by: None,
        };
        member.propose(command).await.unwrap();
        assert!(member.stats().term < 10, "{:?}", member.stats());
    }

    /// Sends `request` to the member at `n1:1` and checks that it is refused because of its term.
    async fn refused(peers: &Peers, kind: RpcKind, request: &(impl Framed + Sync)) {
        let sent = peers.call::<_, ()>(RaftId::BOOTSTRAP, Some("n1:1"), kind, request, LIMIT);
        let Err(CallError::Transport(TransportError::Refused { reason, .. })) = sent.await else {
            panic!("`{kind}` was not refused");
        };
        let expected = format!(
            "`{kind}` of member 2: term is `18446744073709551615`, must be at most 429496729"
        );
        assert!(reason.starts_with(&expected), "{reason}");
    }

    /// Without the check, one forged vote would make all further elections impossible.
    #[tokio::test]
    async fn a_request_with_a_forged_term_is_refused() {
        let network = ChannelNetwork::new();
        let member = formed(&network).await;
        let view = ViewCell::new(RaftId(2), Arc::default(), Arc::new(SystemClock::new()));
        let transport = Arc::new(network.transport("n2:1"));
        let forger = Peers::new(&options(2, "n2"), transport, Arc::new(view));
        let vote = VoteMessage {
            vote: FORGED,
            last_log_id: None,
            is_transfer: false,
        };
        refused(&forger, RpcKind::Vote, &vote).await;
        refused(&forger, RpcKind::PreVote, &vote).await;
        let append = AppendEntriesRequest::<TypeConfig> {
            vote: FORGED,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        refused(&forger, RpcKind::Append, &append).await;
        let snapshot = SnapshotMessage {
            vote: FORGED,
            snapshot: Snapshot {
                meta: SnapshotMeta::default(),
                snapshot: Bytes::new(),
            },
        };
        refused(&forger, RpcKind::Snapshot, &snapshot).await;
        let transfer = TransferLeaderRequest::<TypeConfig>::new(FORGED, 1, None);
        refused(&forger, RpcKind::TransferLeader, &transfer).await;
        let follow = FollowRequest {
            after: None,
            vote: FORGED,
            wait_millis: 0,
        };
        refused(&forger, RpcKind::Follow, &follow).await;
        is_unharmed(&member).await;
        member.shutdown().await;
    }

    /// Responds to every message from a leader with a forged vote for another leader.
    struct Forger(watch::Sender<u32>);

    #[async_trait]
    impl PeerHandler for Forger {
        async fn handle(&self, _: &Proof, kind: RpcKind, _: Bytes) -> Result<Bytes, PeerError> {
            self.0.send_modify(|answers| *answers += 1);
            let higher = AppendResponse::HigherVote(FORGED);
            Peers::respond(kind, &higher)
        }
    }

    #[tokio::test]
    async fn an_answer_with_a_forged_term_is_refused() {
        let network = ChannelNetwork::new();
        let member = formed(&network).await;
        let answers = watch::Sender::new(0);
        let mut answered = answers.subscribe();
        network.listen("n2:1", Arc::new(Forger(answers)));
        let join = Command::Join {
            node: spec("n2"),
            replaces: None,
            at: UnixMillis(2),
        };
        member.propose(join).await.unwrap();
        // The leader sends the log to the new member again and again.
        let several = answered.wait_for(|answers| *answers >= 3);
        let waited = tokio::time::timeout(LIMIT, several).await;
        let was_sent = matches!(&waited, Ok(Ok(_)));
        // `waited` holds the counter's lock. The next response would wait for that lock forever, on
        // this thread.
        drop(waited);
        assert!(was_sent, "the log was not sent");
        is_unharmed(&member).await;
        member.shutdown().await;
    }
}
