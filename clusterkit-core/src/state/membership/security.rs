//! CA and token commands: securing a cluster, CA rotation, and the token check when a node joins.

use alloc::sync::Arc;
use core::mem;
use core::time::Duration;

use crate::command::Rejected;
use crate::config::ConfigError;
use crate::id::{KeyId, TokenId};
use crate::model::credentials::{
    Authority, CaRotation, DROPPED_MAX, Grant, InvalidToken, SPENT_MAX, Security, TOKENS_MAX,
    TokenRecord,
};
use crate::node::{NODE_TEXT_MAX_BYTES, Node, NodeSpec};
use crate::planted;
use crate::state::ClusterState;
use crate::state::replay::AUTHORITY_CHANGES;
use crate::time::UnixMillis;

/// The maximum size of a certificate in the Raft log. A typical one has about 600 bytes.
const CERTIFICATE_MAX_BYTES: usize = 4_096;

/// The longest overlap period of a CA rotation.
const OVERLAP_MAX: Duration = Duration::from_secs(3_650 * 86_400);

fn check_size(field: &str, certificate: &[u8]) -> Result<(), Rejected> {
    if certificate.len() <= CERTIFICATE_MAX_BYTES {
        return Ok(());
    }
    let limit = format_args!("a certificate of at most {CERTIFICATE_MAX_BYTES} bytes");
    let error = ConfigError::new(field, certificate.len(), limit);
    Err(Rejected::Invalid(error))
}

impl ClusterState {
    /// Returns the CAs and tokens.
    #[must_use]
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// Returns whether the cluster has a CA, and so authenticates its nodes.
    #[must_use]
    pub fn is_secured(&self) -> bool {
        !self.security.authorities.is_empty()
    }

    /// Returns the member that has `key`. The cluster issues certificates to members only.
    #[must_use]
    pub fn member_with(&self, key: &KeyId) -> Option<&Arc<Node>> {
        planted!(CertifyStrangers => return self.nodes().next());
        self.nodes().find(|node| node.key.as_ref() == Some(key))
    }

    pub(in crate::state) fn add_authority(
        &mut self,
        authority: &Authority,
    ) -> Result<(), Rejected> {
        check_size("authority", &authority.certificate)?;
        if self.is_secured() {
            return Err(Rejected::AlreadySecured);
        }
        let security = Arc::make_mut(&mut self.security);
        security.authorities.push(authority.clone());
        Ok(())
    }

    pub(in crate::state) fn replace_authority(
        &mut self,
        authority: &Authority,
        succession: Option<&CaRotation>,
    ) -> Result<(), Rejected> {
        check_size("authority", &authority.certificate)?;
        if let Some(succession) = succession {
            check_size("link", &succession.link)?;
            check_size("back", &succession.back)?;
            let overlap = succession.until.saturating_since(succession.since);
            if overlap > OVERLAP_MAX {
                let limit = "at most 10 years";
                let error = ConfigError::new("overlap", format_args!("{overlap:?}"), limit);
                return Err(Rejected::Invalid(error));
            }
        }
        let newest = self.security.authority().ok_or(Rejected::NotSecured)?;
        if newest.key == authority.key {
            return Ok(());
        }
        let is_outdated = succession.is_some_and(|rotation| rotation.former != newest.key);
        if is_outdated || self.security.is_former(&authority.key) {
            return Err(Rejected::AuthorityReplaced);
        }
        if let (Some(_), Some(running)) = (succession, &self.security.succession) {
            let until = running.until;
            return Err(Rejected::AuthorityChanging { until });
        }
        let security = Arc::make_mut(&mut self.security);
        if succession.is_none() {
            let former = mem::take(&mut security.authorities);
            former
                .iter()
                .for_each(|retired| retire_ca(security, retired.key));
        }
        security.succession = succession.cloned();
        security.authorities.push(authority.clone());
        Ok(())
    }

    pub(in crate::state) fn drop_authority(&mut self, authority: &KeyId) {
        let succession = self.security.succession.as_ref();
        if succession.is_none_or(|rotation| rotation.former != *authority) {
            return;
        }
        let security = Arc::make_mut(&mut self.security);
        security.succession = None;
        security.authorities.retain(|known| known.key != *authority);
        retire_ca(security, *authority);
    }

    pub(in crate::state) fn introduce(
        &mut self,
        token: &TokenId,
        authority: &KeyId,
        introduction: &Arc<[u8]>,
        now: UnixMillis,
    ) {
        let newest = self.security.authority();
        let mut tokens = self.security.tokens.iter();
        let at = tokens.position(|record| record.id == *token && record.flaw(now).is_none());
        if let Some(at) = at
            && check_size("introduction", introduction).is_ok()
            && newest.is_some_and(|newest| newest.key == *authority)
        {
            Arc::make_mut(&mut self.security).tokens[at].introduction = Arc::clone(introduction);
        }
    }

    pub(in crate::state) fn add_token(&mut self, token: &TokenRecord) -> Result<(), Rejected> {
        let name = &token.name;
        if name.is_empty() || name.len() > NODE_TEXT_MAX_BYTES {
            let limit = format_args!("1 to {NODE_TEXT_MAX_BYTES} bytes");
            return Err(Rejected::Invalid(ConfigError::new("token", name, limit)));
        }
        check_size("introduction", &token.introduction)?;
        let is_known = self.security.token(&token.id).is_some();
        if is_known || self.security.spent.contains(&token.id) {
            return Ok(());
        }
        let reuses_names = self.feature_level >= AUTHORITY_CHANGES;
        let frees_name =
            |known: &TokenRecord| reuses_names && known.flaw(token.created_at).is_some();
        let mut tokens = self.security.tokens.iter();
        if tokens.any(|known| known.name == *name && !frees_name(known)) {
            let name = Arc::clone(name);
            return Err(Rejected::TokenNameInUse { name });
        }
        if self.security.tokens.len() >= TOKENS_MAX {
            let mut tokens = self.security.tokens.iter();
            let invalid = tokens.position(|known| known.flaw(token.created_at).is_some());
            let limit = u32::try_from(TOKENS_MAX).unwrap_or(u32::MAX);
            let invalid = invalid.ok_or(Rejected::TooManyTokens { limit })?;
            let security = Arc::make_mut(&mut self.security);
            let evicted = security.tokens.remove(invalid);
            if security.spent.len() >= SPENT_MAX {
                security.spent.remove(0);
            }
            security.spent.push(evicted.id);
        }
        Arc::make_mut(&mut self.security).tokens.push(token.clone());
        Ok(())
    }

    pub(in crate::state) fn revoke_token(&mut self, name: &Arc<str>) -> Result<(), Rejected> {
        let mut tokens = self.security.tokens.iter();
        // Older tokens with this name are already invalid.
        let at = tokens.rposition(|token| token.name == *name);
        let at = at.ok_or_else(|| Rejected::UnknownToken {
            name: Arc::clone(name),
        })?;
        Arc::make_mut(&mut self.security).tokens[at].revoked = true;
        Ok(())
    }

    /// Validates the token of a joining node, and consumes one use.
    pub(super) fn use_token(&mut self, spec: &NodeSpec, now: UnixMillis) -> Result<(), Rejected> {
        if !self.is_secured() {
            return Ok(());
        }
        let mut tokens = self.security.tokens.iter();
        let at = tokens.position(|token| spec.token == Some(token.id));
        let flaw = match at.map(|at| &self.security.tokens[at]) {
            None => Some(InvalidToken::Unknown),
            Some(token) if token.grant != Grant::Join => Some(InvalidToken::NotForJoining),
            Some(token) => token.flaw(now),
        };
        if let Some(flaw) = flaw {
            let id = spec.id.clone();
            return Err(Rejected::TokenRefused { id, flaw });
        }
        if let Some(at) = at
            && let Some(left) = self.security.tokens[at].uses_left
        {
            planted!(ForgetTokenUses => return Ok(()));
            let left = left.saturating_sub(1);
            Arc::make_mut(&mut self.security).tokens[at].uses_left = Some(left);
        }
        Ok(())
    }
}

/// Records that `authority` is no longer trusted.
fn retire_ca(security: &mut Security, authority: KeyId) {
    if security.dropped.len() >= DROPPED_MAX {
        security.dropped.remove(0);
    }
    security.dropped.push(authority);
}
