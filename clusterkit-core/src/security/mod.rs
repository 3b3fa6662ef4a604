//! Authentication of connections, and the replicated CAs and tokens behind it.
//!
//! The transport verifies signatures and that the peer holds its private key: the result is a
//! [`Proof`]. [`Trust::authenticate`] then maps the key to a [`Principal`], using the replicated
//! state. It reads no clock and does no cryptography, so production and the simulator run the same
//! function.
//!
//! Each member's key is pinned in its record. A node that has applied the Raft log up to the index
//! named in a certificate trusts the record, not the certificate. So removing a member revokes its
//! key at once, and an expired certificate locks no member out. A node that lags behind falls back
//! to the cluster's CA: otherwise it could not accept entries from a leader that joined in the
//! meantime.

mod authenticate;

use crate::id::{ClusterId, KeyId, LogIndex, RaftId, TokenId};
use crate::state::ClusterState;

pub use crate::model::credentials::{
    Authority, CaRotation, Grant, InvalidToken, Permission, Security, TOKENS_MAX, TokenRecord,
};
pub use authenticate::{AuthError, Principal, Trust};

/// What the peer of a connection has proved about its identity.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Proof {
    /// Nothing: the connection is plaintext and unauthenticated.
    Plain,
    /// Nothing: the connection is encrypted, but the peer is unauthenticated.
    Anonymous,
    /// Possession of a key.
    Key(KeyProof),
}

impl Proof {
    /// Returns whether the connection may carry a request on behalf of `member`.
    /// [`Trust::authenticate`] must already have accepted the proof.
    #[must_use]
    pub fn speaks_for(&self, member: RaftId, state: &ClusterState) -> bool {
        let Self::Key(proof) = self else {
            return true;
        };
        let has_key = || {
            state
                .node_record(member)
                .is_some_and(|node| node.key == Some(proof.key))
        };
        proof
            .claim
            .map_or_else(has_key, |claim| claim.member == member)
    }
}

/// The peer's key, and what its certificate says about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "networks build it")]
pub struct KeyProof {
    /// The key.
    pub key: KeyId,
    /// The member that holds the key, according to the certificate.
    pub claim: Option<Claim>,
    /// The issuer of the certificate. `None` if no trusted key signed it, or if it is outside its
    /// validity period.
    pub issuer: Option<Issuer>,
}

/// The identity that a certificate asserts: the member has had this key since the Raft log index
/// `since`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "networks build it")]
pub struct Claim {
    /// The cluster.
    pub cluster: ClusterId,
    /// The member.
    pub member: RaftId,
    /// The index of the Raft entry that contains the key.
    pub since: LogIndex,
}

/// A trusted issuer of certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "no other key signs certificates")]
pub enum Issuer {
    /// A CA of the cluster.
    Authority(KeyId),
    /// A token.
    Token(TokenId),
}
