//! Creates and revokes tokens. The Raft log has their public part; `credentials/authenticate.rs`
//! checks them.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::{Applied, Command};
use clusterkit_core::security::{Grant, TokenRecord};
use clusterkit_tls::Token;

use crate::error::NodeError;
use crate::security::keygen::new_token;
use crate::security::manager::SecurityManager;

/// The default lifetime of a join token that the cluster generates.
pub(super) const JOIN_LIFETIME: Duration = Duration::from_secs(86_400);

impl SecurityManager {
    /// Records `token` in the Raft log.
    pub(crate) async fn add_token(
        &self,
        token: &Token,
        name: &str,
        lifetime: Option<Duration>,
        uses_left: Option<u32>,
        operator: Option<&str>,
    ) -> Result<Applied, NodeError> {
        let credentials = self.credentials.as_ref().ok_or(NodeError::NotSecured)?;
        let introduction = credentials.introduce(token).ok_or(NodeError::NoAuthority)?;
        let at = self.clock.wall();
        let token = TokenRecord {
            id: token.id(),
            name: Arc::from(name),
            grant: token.grant(),
            introduction: Arc::from(introduction),
            created_at: at,
            expires_at: lifetime.map(|lifetime| at + lifetime),
            uses_left,
            revoked: false,
        };
        let command = Command::AddToken {
            token,
            at,
            by: None,
        };
        Ok(self.raft.propose_for(operator, command).await?)
    }

    /// Creates a token for `grant` and records it in the Raft log.
    pub(crate) async fn create_token(
        &self,
        grant: Grant,
        name: &str,
        lifetime: Option<Duration>,
        uses: Option<u32>,
        operator: Option<&str>,
    ) -> Result<Token, NodeError> {
        let token = new_token(&*self.settings.environment.entropy, grant);
        let token = token.map_err(|error| NodeError::Keys {
            reason: error.to_string(),
        })?;
        let lifetime = lifetime.or_else(|| (grant == Grant::Join).then_some(JOIN_LIFETIME));
        // A lagging node would create the token for a CA that has been replaced.
        self.raft.control().read_barrier().await?;
        let added = self.add_token(&token, name, lifetime, uses, operator);
        added.await?;
        Ok(token)
    }

    /// Revokes the token `name`. Nodes that have joined with it stay members.
    pub(crate) async fn revoke_token(
        &self,
        name: &str,
        operator: Option<&str>,
    ) -> Result<Applied, NodeError> {
        let command = Command::RevokeToken {
            name: Arc::from(name),
            at: self.clock.wall(),
            by: None,
        };
        Ok(self.raft.propose_for(operator, command).await?)
    }
}
