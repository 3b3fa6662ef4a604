//! The RPC transport between members: [`Transport`] sends requests as bytes, [`PeerHandler`]
//! handles them.
//!
//! The HTTP implementation is in `clusterkit-http`, an in-process one is in `clusterkit-raft`.
//! `RaftControlPlane` decodes and handles the Raft kinds. The embedding crate
//! handles the others.

mod custom;

use std::error::Error;
use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::id::{KeyId, RaftId};
use clusterkit_core::security::Proof;

pub use custom::{CustomTransport, FrameReceiver, Inbox};

/// Sends one request to a peer and returns its response.
#[async_trait]
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Sends `body` to the peer and returns its response.
    ///
    /// Callers time out by dropping the future; an implementation may have its own, longer timeout.
    /// A body has between some dozen bytes and the size of a whole snapshot.
    ///
    /// # Errors
    /// [`TransportError`], which says whether the peer may have acted on the request.
    ///
    /// # Cancel safety
    /// If the future is dropped, the response is lost, but the peer may still act on the request.
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError>;
}

/// Handles the requests of peers, at the receiving end of a [`Transport`].
#[async_trait]
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles `body` and returns the response. `proof` is the result of authenticating the sender.
    ///
    /// # Errors
    /// [`PeerError`], which the transport carries back to the sender.
    ///
    /// # Cancel safety
    /// If the future is dropped, the request may still have been carried out.
    async fn handle(&self, proof: &Proof, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError>;
}

/// The address of a peer, and the member that is expected there.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(
    clippy::exhaustive_structs,
    reason = "senders build it, and it needs no other fields"
)]
pub struct PeerAddress {
    /// The id of the expected member; `None` if it is not known, for example for a seed.
    pub raft_id: Option<RaftId>,
    /// `host:port`, as the peer announced it.
    pub address: String,
    /// The key that the peer must have, if its id is not known.
    pub key: Option<KeyId>,
}

impl PeerAddress {
    /// Returns the address of the member `raft_id`.
    pub fn member(raft_id: RaftId, address: impl Into<String>) -> Self {
        Self {
            raft_id: Some(raft_id),
            address: address.into(),
            key: None,
        }
    }

    /// Returns the address of a peer whose id is not known yet.
    pub fn seed(address: impl Into<String>) -> Self {
        Self {
            raft_id: None,
            address: address.into(),
            key: None,
        }
    }

    /// Returns the address of a peer that must have `key`.
    pub fn holder(key: KeyId, address: impl Into<String>) -> Self {
        Self {
            key: Some(key),
            ..Self::seed(address)
        }
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.raft_id {
            Some(raft_id) => write!(f, "member {raft_id} at {}", self.address),
            None => f.write_str(&self.address),
        }
    }
}

macro_rules! rpc_kinds {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// The kind of a request between peers.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum RpcKind {
            $($(#[$doc])* $name,)*
        }

        impl RpcKind {
            /// Every kind.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the name of the kind on the wire. Over HTTP it is the last segment of the
            /// path.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            /// Returns the kind with the name `text` on the wire.
            #[must_use]
            pub fn parse(text: &str) -> Option<Self> {
                match text {
                    $($text => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

rpc_kinds! {
    /// Raft: RequestVote, from a candidate.
    Vote = "vote",
    /// Raft: PreVote. A member checks whether it would get a vote, before it becomes a candidate.
    PreVote = "pre-vote",
    /// Raft: AppendEntries. The leader replicates entries, or sends a heartbeat.
    Append = "append",
    /// Raft: InstallSnapshot. The leader sends a whole snapshot.
    Snapshot = "snapshot",
    /// Raft: the leader asks a member to take over leadership.
    TransferLeader = "transfer-leader",
    /// Raft: a member forwards a command to the leader.
    Propose = "propose",
    /// Raft: ReadIndex. A member requests the log index that a linearizable read must have applied.
    ReadBarrier = "read-barrier",
    /// Raft: an observer long-polls any other node for committed entries.
    Follow = "follow",
    /// Raft: an observer requests a whole snapshot.
    FollowSnapshot = "follow-snapshot",
    /// A node sends its heartbeat to the leader's failure detector.
    Heartbeat = "heartbeat",
    /// A node checks whether another node is reachable, and reports the result to the leader.
    Probe = "probe",
    /// A node requests to join the cluster.
    Join = "join",
    /// A node or a client requests the identity of the node and cluster at this address.
    Identify = "identify",
    /// The application sends a message to its instance on another member.
    Program = "program",
    /// A member requests a certificate for its key.
    Certificate = "certificate",
    /// A member requests the key of the cluster's CA.
    Authority = "authority",
    /// Raft: the leader tells a member that the member's log lacks entries that the member had
    /// acknowledged.
    Reverted = "reverted",
}

impl RpcKind {
    /// Returns whether `RaftControlPlane` handles this kind. The embedding crate
    /// handles the others.
    #[must_use]
    pub const fn is_raft(self) -> bool {
        match self {
            Self::Vote
            | Self::PreVote
            | Self::Append
            | Self::Snapshot
            | Self::TransferLeader
            | Self::Propose
            | Self::ReadBarrier
            | Self::Follow
            | Self::FollowSnapshot
            | Self::Reverted => true,
            Self::Heartbeat
            | Self::Probe
            | Self::Join
            | Self::Identify
            | Self::Program
            | Self::Certificate
            | Self::Authority => false,
        }
    }
}

impl fmt::Display for RpcKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A peer's error response to a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// The receiver does not accept requests from this sender: it belongs to another cluster, uses
    /// another wire version, was removed, or the request is for another member. Nothing was done; a
    /// retry does not help.
    #[error("refused: {reason}")]
    Refused {
        /// The mismatch, with both values.
        reason: String,
    },
    /// The receiver cannot read the body. Nothing was done; a retry does not help.
    #[error("malformed {kind} request: {detail}")]
    Malformed {
        /// The kind of the request.
        kind: RpcKind,
        /// The error of the decoder.
        detail: String,
    },
    /// The receiver is starting or stopping. The request may or may not have been carried out.
    #[error("unavailable: {detail}")]
    Unavailable {
        /// The reason.
        detail: String,
    },
}

impl PeerError {
    /// Returns the stable code of this error, for use on the wire.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Refused { .. } => "peer_refused",
            Self::Malformed { .. } => "peer_malformed",
            Self::Unavailable { .. } => "peer_unavailable",
        }
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// No connection could be made: the peer has not received the request. A retry may help.
    #[error("{peer} is unreachable")]
    Unreachable {
        /// The receiver of the request.
        peer: PeerAddress,
        /// The error of the system.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The connection broke during the request or the response: the peer may have acted on the
    /// request.
    #[error("connection to {peer} broke")]
    Interrupted {
        /// The receiver of the request.
        peer: PeerAddress,
        /// The error of the system.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The request timed out: the peer may have acted on it, or may still do so.
    #[error("{peer} did not respond within {after:?}")]
    Timeout {
        /// The receiver of the request.
        peer: PeerAddress,
        /// How long the sender waited.
        after: Duration,
    },
    /// The peer refused the sender, for example because it belongs to another cluster. The peer did
    /// nothing, and a retry does not help.
    #[error("{peer} refused: {reason}")]
    Refused {
        /// The receiver of the request.
        peer: PeerAddress,
        /// The mismatch, with both values.
        reason: String,
    },
    /// The peer responded with an error: it may have acted on the request.
    #[error("{peer} failed: {detail}")]
    Remote {
        /// The receiver of the request.
        peer: PeerAddress,
        /// The error in the response.
        detail: String,
    },
}

impl TransportError {
    /// Returns the error that a transport must report if `peer` responded with `error`.
    #[must_use]
    pub fn from_peer(peer: PeerAddress, error: PeerError) -> Self {
        match error {
            PeerError::Refused { reason } => Self::Refused { peer, reason },
            PeerError::Malformed { .. } | PeerError::Unavailable { .. } => Self::Remote {
                peer,
                detail: error.to_string(),
            },
        }
    }

    /// Returns whether the peer certainly did nothing. Then a retry cannot carry out the request
    /// twice.
    #[must_use]
    pub const fn had_no_effect(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Refused { .. })
    }

    /// Returns whether the same request can succeed later, without a change of the configuration.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        !matches!(self, Self::Refused { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_unique_name_on_the_wire() {
        for &kind in RpcKind::ALL {
            assert_eq!(RpcKind::parse(kind.as_str()), Some(kind));
        }
        assert_eq!(RpcKind::parse("Vote"), None);
        assert_eq!(
            RpcKind::ALL.iter().filter(|kind| kind.is_raft()).count(),
            10
        );
    }

    #[test]
    fn the_error_of_a_peer_keeps_its_meaning() {
        let peer = PeerAddress::member(RaftId(7), "127.0.0.1:1");
        let reason = String::from("cluster a, expected b");
        let refused = TransportError::from_peer(peer.clone(), PeerError::Refused { reason });
        assert!(refused.had_no_effect() && !refused.is_retryable());
        assert_eq!(
            refused.to_string(),
            "member 7 at 127.0.0.1:1 refused: cluster a, expected b"
        );
        let detail = String::from("stopping");
        let failed = TransportError::from_peer(peer, PeerError::Unavailable { detail });
        assert!(!failed.had_no_effect() && failed.is_retryable());
    }
}
