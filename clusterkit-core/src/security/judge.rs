//! [`Trust::judge`]: decides who has a key.

use super::token::{Grant, Permission, TokenFlaw};
use super::{Claim, KeyProof, Signer};
use crate::id::{KeyId, RaftId, TokenId};
use crate::planted;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// Who the other end of a connection is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "every caller is one of these")]
pub enum Standing {
    /// A member of the cluster.
    Member(RaftId),
    /// A member that the log of this node does not have yet. It may only send the log, and ask for votes.
    Newer(RaftId),
    /// A member that was removed. The log may still need its vote, and it may ask what has happened to it.
    Former(RaftId),
    /// A node that may join.
    Joining(TokenId),
    /// The holder of a token for clients.
    Client(Permission, TokenId),
}

/// Why a key gives no standing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stranger {
    /// The member was removed.
    #[error("member {0} was removed from the cluster")]
    Removed(RaftId),
    /// The member has another key.
    #[error("member {0} has another key in the log")]
    OtherKey(RaftId),
    /// The token does not count.
    #[error("{0}")]
    Token(TokenFlaw),
    /// No key that this node trusts has signed the certificate, or the certificate is not valid now.
    #[error(
        "the certificate is from another cluster, or not valid at the time that the clock of this machine shows"
    )]
    Unknown,
}

/// What a node believes.
#[derive(Clone, Copy, Debug)]
#[allow(
    clippy::exhaustive_structs,
    reason = "nodes build it for each question"
)]
pub struct Trust<'a> {
    /// The replicated state that the node has applied.
    pub state: &'a ClusterState,
    /// The token of the node. It counts until the log has the tokens of the cluster.
    pub token: Option<TokenId>,
    /// The token for operators on the machine of the node. Only this node knows it.
    pub operator: Option<TokenId>,
    /// Whether the node has a certificate. Before that, it believes every member that its token introduces.
    pub is_certified: bool,
    /// The authorities that the node knew when it last ran.
    pub authorities: &'a [KeyId],
    /// The members that the node knew when it last ran, with their keys. Its log says the same once it is open.
    pub members: &'a [(RaftId, KeyId)],
}

impl Trust<'_> {
    /// Decides who has the key in `proof`.
    ///
    /// # Errors
    /// [`Stranger`] with the reason why it is neither a member nor the holder of a valid token.
    pub fn judge(&self, proof: &KeyProof, now: UnixMillis) -> Result<Standing, Stranger> {
        if let Some(claim) = proof.claim {
            return self.judge_claim(proof, claim);
        }
        if let Some(member) = self.state.member_with(&proof.key) {
            // The node has joined, but has no certificate yet.
            return Ok(Standing::Member(member.raft_id));
        }
        match proof.signer {
            Some(Signer::Token(token)) => self.judge_token(token, now),
            Some(Signer::Authority(_)) | None => Err(Stranger::Unknown),
        }
    }

    fn judge_claim(&self, proof: &KeyProof, claim: Claim) -> Result<Standing, Stranger> {
        let Claim { member, since, .. } = claim;
        let is_other = |cluster| cluster != claim.cluster;
        if self.state.cluster().is_some_and(is_other) {
            return Err(Stranger::Unknown);
        }
        if since > self.state.applied() {
            planted!(RefuseNewerMember => return Err(Stranger::Unknown));
            return match proof.signer {
                // Also after the authority was replaced while this node was off. Once the log has the admission of the
                // member, it also knows whether it was removed.
                _ if member.0 > self.state.applied().0
                    && self.members.contains(&(member, proof.key)) =>
                {
                    Ok(Standing::Newer(member))
                }
                Some(Signer::Authority(key)) if self.knows(&key) => Ok(Standing::Newer(member)),
                // The cluster introduces itself to a node that joins.
                Some(Signer::Token(token)) if self.token == Some(token) && !self.is_certified => {
                    Ok(Standing::Newer(member))
                }
                _ => Err(Stranger::Unknown),
            };
        }
        planted!(AcceptRemovedKey if self.state.node(member).is_none() => return Ok(Standing::Member(member)));
        match self.state.node(member) {
            Some(node) if node.key == Some(proof.key) => Ok(Standing::Member(member)),
            Some(_) => Err(Stranger::OtherKey(member)),
            None => match self.state.node_record(member) {
                Some(node) if node.key == Some(proof.key) => Ok(Standing::Former(member)),
                _ => Err(Stranger::Removed(member)),
            },
        }
    }

    /// Decides what the holder of `token` may do.
    ///
    /// # Errors
    /// [`Stranger::Token`] if the token does not count.
    pub fn judge_token(&self, token: TokenId, now: UnixMillis) -> Result<Standing, Stranger> {
        if self.operator == Some(token) {
            return Ok(Standing::Client(Permission::Operate, token));
        }
        let Some(record) = self.state.security().token(&token) else {
            // Until the cluster is secured, its nodes have only their token in common.
            let is_own = self.token == Some(token) && !self.state.is_secured();
            return match is_own {
                true => Ok(Standing::Joining(token)),
                false => Err(Stranger::Token(TokenFlaw::Unknown)),
            };
        };
        match (record.flaw(now), record.grant) {
            (Some(flaw), _) => Err(Stranger::Token(flaw)),
            (None, Grant::Join) => Ok(Standing::Joining(token)),
            (None, Grant::Use(permission)) => Ok(Standing::Client(permission, token)),
        }
    }

    fn knows(&self, authority: &KeyId) -> bool {
        let security = self.state.security();
        let is_replicated = security.authorities.iter().any(|it| it.key == *authority);
        // The log may be behind what the node knew when it last ran, or ahead of it.
        is_replicated || self.authorities.contains(authority) && !security.is_former(authority)
    }
}
