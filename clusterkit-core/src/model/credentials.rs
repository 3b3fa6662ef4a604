//! The replicated security records: the cluster's CAs, and its tokens without their secrets.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{KeyId, TokenId};
use crate::time::UnixMillis;

/// The maximum number of token records, including those of revoked, expired and used-up tokens.
pub const TOKENS_MAX: usize = 256;

/// The maximum number of invalid tokens that are remembered after their record was dropped.
pub(crate) const SPENT_MAX: usize = 4_096;

/// The maximum number of retired CAs that are remembered.
pub(crate) const DROPPED_MAX: usize = 64;

/// The CAs and tokens of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Security {
    /// The CAs, the newest last. Empty if the cluster is not secured. Invariant: at most two.
    pub authorities: Vec<Authority>,
    /// The tokens, the oldest first.
    pub tokens: Vec<TokenRecord>,
    /// Invalid tokens whose records were dropped to make room. Adding one of them again has no
    /// effect.
    #[serde(default)]
    pub spent: Vec<TokenId>,
    /// The CA rotation in progress. Invariant: `Some` exactly if there are two CAs.
    #[serde(default)]
    pub succession: Option<CaRotation>,
    /// The last 64 CAs that are no longer trusted. A node that was offline may still trust them.
    #[serde(default)]
    pub dropped: Vec<KeyId>,
}

impl Security {
    /// Returns the token `id`.
    #[must_use]
    pub fn token(&self, id: &TokenId) -> Option<&TokenRecord> {
        self.tokens.iter().find(|token| token.id == *id)
    }

    /// Returns the newest CA, which issues all certificates. `None` if the cluster is not secured.
    #[must_use]
    pub fn authority(&self) -> Option<&Authority> {
        self.authorities.last()
    }

    /// Returns whether the CA `key` was replaced and no longer issues certificates.
    #[must_use]
    pub fn is_former(&self, key: &KeyId) -> bool {
        let former = self
            .authorities
            .split_last()
            .map_or(&[][..], |split| split.1);
        self.dropped.contains(key) || former.iter().any(|authority| authority.key == *key)
    }
}

/// A certificate authority (CA) of the cluster. It issues the certificates of members.
#[doc(alias = "CA")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::exhaustive_structs, reason = "a record of the log")]
pub struct Authority {
    /// Its key.
    pub key: KeyId,
    /// Its certificate, in DER.
    #[serde(with = "crate::bytes")]
    pub certificate: Arc<[u8]>,
}

/// A CA rotation: the cross-signed certificates, and the overlap period in which both CAs are
/// trusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::exhaustive_structs, reason = "a record of the log")]
pub struct CaRotation {
    /// The previous CA.
    pub former: KeyId,
    /// The new CA's certificate, cross-signed by the previous CA: for clients that trust only the
    /// previous one.
    #[serde(with = "crate::bytes")]
    pub link: Arc<[u8]>,
    /// The previous CA's certificate, cross-signed by the new CA: for nodes whose certificate the
    /// previous one issued.
    #[serde(with = "crate::bytes")]
    pub back: Arc<[u8]>,
    /// When the CA was replaced.
    pub since: UnixMillis,
    /// When the previous CA stops being trusted.
    pub until: UnixMillis,
}

/// What a client may do. Each permission includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::exhaustive_enums, reason = "documented as a closed set")]
pub enum Permission {
    /// Read the topology, the events and the metrics.
    Read,
    /// Also read and write custom data, and use the application's service.
    Data,
    /// Also change the cluster.
    Operate,
}

/// What a token authorizes.
#[doc(alias = "Scope")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::exhaustive_enums, reason = "documented as a closed set")]
pub enum Grant {
    /// Joining the cluster as a node.
    Join,
    /// Using the cluster as a client.
    Use(Permission),
}

impl Grant {
    /// Every grant.
    pub const ALL: [Self; 4] = [
        Self::Join,
        Self::Use(Permission::Read),
        Self::Use(Permission::Data),
        Self::Use(Permission::Operate),
    ];

    /// Returns the name: `join`, `read`, `data` or `operate`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Use(permission) => permission.as_str(),
        }
    }
}

impl Permission {
    /// Returns the name: `read`, `data` or `operate`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Data => "data",
            Self::Operate => "operate",
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The replicated record of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::exhaustive_structs, reason = "a record of the log")]
pub struct TokenRecord {
    /// The token's public key.
    pub id: TokenId,
    /// The name that the operator gave it, unique in the cluster.
    pub name: Arc<str>,
    /// What it authorizes.
    pub grant: Grant,
    /// The CA's certificate, cross-signed with the token's key, so that the holder can authenticate
    /// the cluster.
    #[serde(with = "crate::bytes")]
    pub introduction: Arc<[u8]>,
    /// When it was created.
    pub created_at: UnixMillis,
    /// When it expires, `None` if never.
    pub expires_at: Option<UnixMillis>,
    /// How many more nodes may join with it, `None` if there is no limit.
    pub uses_left: Option<u32>,
    /// Whether an operator has revoked it.
    pub revoked: bool,
}

impl TokenRecord {
    /// Returns why the token is invalid at `now`, `None` if it is valid.
    #[must_use]
    pub fn flaw(&self, now: UnixMillis) -> Option<InvalidToken> {
        if self.revoked {
            return Some(InvalidToken::Revoked);
        }
        match (self.expires_at, self.uses_left) {
            (Some(end), _) if end <= now => Some(InvalidToken::Expired(end)),
            (_, Some(0)) => Some(InvalidToken::UsedUp),
            _ => None,
        }
    }
}

/// The reason why a token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidToken {
    /// The cluster does not know it.
    #[error("this cluster does not know the token")]
    Unknown,
    /// An operator has revoked it.
    #[error("the token was revoked: make another one on any member")]
    Revoked,
    /// It has expired.
    #[error("the token has expired: make another one on any member")]
    Expired(UnixMillis),
    /// It has no uses left.
    #[error("the token is used up: make another one on any member")]
    UsedUp,
    /// It is a client token, and was used to join.
    #[error("the token is not a join token")]
    NotForJoining,
}
