//! Authentication: [`Trust::authenticate`] maps a verified key to a principal.

use super::{Claim, Issuer, KeyProof};
use crate::id::{KeyId, RaftId, TokenId};
use crate::model::credentials::{Grant, InvalidToken, Permission};
use crate::planted;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// The authenticated principal of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "every caller is one of these")]
pub enum Principal {
    /// A member of the cluster.
    Member(RaftId),
    /// A member that this node's Raft log does not contain yet. It may only replicate the log and
    /// request votes.
    Newer(RaftId),
    /// A removed member. Raft may still need its vote, and it may query its own membership status.
    Former(RaftId),
    /// A node with a valid join token.
    Joining(TokenId),
    /// The holder of a client token.
    Client(Permission, TokenId),
}

/// The reason why a key was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthError {
    /// The member was removed.
    #[error("member {0} was removed from the cluster")]
    Removed(RaftId),
    /// The key differs from the one in the member's record.
    #[error("the key does not match the one on record for member {0}")]
    OtherKey(RaftId),
    /// The token is not valid.
    #[error("{0}")]
    Token(InvalidToken),
    /// No trusted key signed the certificate, or the certificate is outside its validity period.
    #[error(
        "the certificate is from another cluster, or is expired or not yet valid by this \
         machine's clock"
    )]
    Unknown,
}

/// The trust anchors with which a node authenticates callers.
#[doc(alias = "Authenticator")]
#[derive(Clone, Copy, Debug)]
#[allow(
    clippy::exhaustive_structs,
    reason = "nodes build it for each authentication"
)]
pub struct Trust<'a> {
    /// The replicated state that the node has applied.
    pub state: &'a ClusterState,
    /// The node's own token. It is accepted until the cluster is secured.
    pub token: Option<TokenId>,
    /// The operator token for the node's machine. Only this node knows it.
    pub operator: Option<TokenId>,
    /// Whether the node has a certificate. Until it does, it trusts every member whose chain is
    /// signed by its token.
    pub is_certified: bool,
    /// The CAs that the node knew when it last ran.
    pub authorities: &'a [KeyId],
    /// The members that the node knew when it last ran, with their keys. Its Raft log has the same
    /// members once it is open.
    pub members: &'a [(RaftId, KeyId)],
}

impl Trust<'_> {
    /// Authenticates the holder of the key in `proof`.
    ///
    /// # Errors
    /// [`AuthError`] if the key belongs neither to a member nor to a valid token.
    pub fn authenticate(&self, proof: &KeyProof, now: UnixMillis) -> Result<Principal, AuthError> {
        if let Some(claim) = proof.claim {
            return self.authenticate_member(proof, claim);
        }
        if let Some(member) = self.state.member_with(&proof.key) {
            // The node has joined, but has no certificate yet.
            return Ok(Principal::Member(member.raft_id));
        }
        match proof.issuer {
            Some(Issuer::Token(token)) => self.authenticate_token(token, now),
            Some(Issuer::Authority(_)) | None => Err(AuthError::Unknown),
        }
    }

    fn authenticate_member(&self, proof: &KeyProof, claim: Claim) -> Result<Principal, AuthError> {
        let Claim { member, since, .. } = claim;
        let is_other = |cluster| cluster != claim.cluster;
        if self.state.cluster().is_some_and(is_other) {
            return Err(AuthError::Unknown);
        }
        if since > self.state.applied() {
            planted!(RefuseNewerMember => return Err(AuthError::Unknown));
            return match proof.issuer {
                // A cached member is accepted even if the CA was rotated while this node was
                // offline. This ends when the node applies the member's join: from then on the
                // state tells whether the member was removed.
                _ if member.0 > self.state.applied().0
                    && self.members.contains(&(member, proof.key)) =>
                {
                    Ok(Principal::Newer(member))
                }
                Some(Issuer::Authority(key)) if self.trusts_ca(&key) => {
                    Ok(Principal::Newer(member))
                }
                // A joining node authenticates the cluster by its join token.
                Some(Issuer::Token(token)) if self.token == Some(token) && !self.is_certified => {
                    Ok(Principal::Newer(member))
                }
                _ => Err(AuthError::Unknown),
            };
        }
        planted!(AcceptRemovedKey if self.state.node(member).is_none() =>
            return Ok(Principal::Member(member)));
        match self.state.node(member) {
            Some(node) if node.key == Some(proof.key) => Ok(Principal::Member(member)),
            Some(_) => Err(AuthError::OtherKey(member)),
            None => match self.state.node_record(member) {
                Some(node) if node.key == Some(proof.key) => Ok(Principal::Former(member)),
                _ => Err(AuthError::Removed(member)),
            },
        }
    }

    /// Authenticates the holder of `token`.
    ///
    /// # Errors
    /// [`AuthError::Token`] if the token is not valid.
    pub fn authenticate_token(
        &self,
        token: TokenId,
        now: UnixMillis,
    ) -> Result<Principal, AuthError> {
        if self.operator == Some(token) {
            return Ok(Principal::Client(Permission::Operate, token));
        }
        let Some(record) = self.state.security().token(&token) else {
            // Until the cluster is secured, the token is the only secret that its nodes share.
            let is_own = self.token == Some(token) && !self.state.is_secured();
            return if is_own {
                Ok(Principal::Joining(token))
            } else {
                Err(AuthError::Token(InvalidToken::Unknown))
            };
        };
        match (record.flaw(now), record.grant) {
            (Some(flaw), _) => Err(AuthError::Token(flaw)),
            (None, Grant::Join) => Ok(Principal::Joining(token)),
            (None, Grant::Use(permission)) => Ok(Principal::Client(permission, token)),
        }
    }

    fn trusts_ca(&self, authority: &KeyId) -> bool {
        let security = self.state.security();
        let is_replicated = security
            .authorities
            .iter()
            .any(|known| known.key == *authority);
        // The applied state may be older or newer than the CAs cached from the last run.
        is_replicated || self.authorities.contains(authority) && !security.is_former(authority)
    }
}
