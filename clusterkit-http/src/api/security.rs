//! The documents about tokens and CA rotation.

use clusterkit_core::security::{Grant, TokenRecord};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use serde::{Deserialize, Serialize};

use super::text::rfc3339;

/// A token, without its secret.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TokenDocument {
    /// The name.
    pub name: String,
    /// Its role: `join`, `read`, `data` or `operate`.
    pub grant: String,
    /// Creation time, RFC 3339.
    pub created_at: String,
    /// Expiry time, RFC 3339; null if it never expires.
    pub expires_at: Option<String>,
    /// How many more nodes may join with it; null if there is no limit.
    pub uses_left: Option<u32>,
    /// Whether an operator has revoked it.
    pub revoked: bool,
    /// The members that have joined with it.
    pub members: Vec<String>,
}

impl TokenDocument {
    fn new(token: &TokenRecord, state: &ClusterState) -> Self {
        let joined = state.nodes().filter(|node| node.token == Some(token.id));
        Self {
            name: token.name.to_string(),
            grant: token.grant.to_string(),
            created_at: rfc3339(token.created_at),
            expires_at: token.expires_at.map(rfc3339),
            uses_left: token.uses_left,
            revoked: token.revoked,
            members: joined.map(|node| node.id.to_string()).collect(),
        }
    }
}

/// `GET /v1/tokens`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TokensDocument {
    /// The tokens, the oldest first.
    pub tokens: Vec<TokenDocument>,
}

impl From<&ClusterState> for TokensDocument {
    fn from(state: &ClusterState) -> Self {
        let tokens = state.security().tokens.iter();
        let tokens = tokens.map(|token| TokenDocument::new(token, state));
        Self {
            tokens: tokens.collect(),
        }
    }
}

/// The body of `POST /v1/tokens`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(clippy::exhaustive_structs, reason = "a request: callers build it")]
pub struct TokenRequest {
    /// The name, unique in the cluster.
    pub name: String,
    /// The token's role.
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub grant: GrantName,
    /// Its lifetime in seconds. Default: one day for a join token; other tokens never expire.
    #[serde(default)]
    pub expires_in_s: Option<u64>,
    /// How many nodes may join with it. Default: no limit.
    #[serde(default)]
    pub uses: Option<u32>,
}

/// The name of a [`Grant`] in documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "a value with another text")]
pub struct GrantName(pub Grant);

impl Serialize for GrantName {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.as_str())
    }
}

impl<'de> Deserialize<'de> for GrantName {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        let found = Grant::ALL
            .into_iter()
            .find(|grant| clusterkit_base::input::is_keyword(&name, grant.as_str()));
        found.map(Self).ok_or_else(|| {
            let text = format!("grant is `{name}`, must be `join`, `read`, `data` or `operate`");
            serde::de::Error::custom(text)
        })
    }
}

/// The response to `POST /v1/tokens`. The cluster does not store the secret.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CreatedToken {
    /// The token.
    pub token: String,
}

impl CreatedToken {
    /// Creates the response with `token`.
    #[must_use]
    pub const fn new(token: String) -> Self {
        Self { token }
    }
}

/// The body of `POST /v1/authority/rotate`. It is optional.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(clippy::exhaustive_structs, reason = "a request: callers build it")]
pub struct RotationRequest {
    /// For how many seconds clients still trust the previous CA. Default: 30 days. Use 0 if its key
    /// is compromised.
    #[serde(default)]
    pub overlap_s: Option<u64>,
}

/// The response to `POST /v1/authority/rotate`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RotationDocument {
    /// Until when clients still trust the previous CA, RFC 3339. Null if it is no longer trusted:
    /// create new tokens then.
    pub former_until: Option<String>,
}

impl RotationDocument {
    /// Creates the response.
    #[must_use]
    pub fn new(former_until: Option<UnixMillis>) -> Self {
        Self {
            former_until: former_until.map(rfc3339),
        }
    }
}
