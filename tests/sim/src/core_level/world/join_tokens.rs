//! A secured cluster: nodes join with tokens that the operator makes, each for a few nodes.
//!
//! This level uses placeholders. The simulator's full level has real keys and certificates.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit_core::command::{Applied, Command};
use clusterkit_core::id::{KeyId, TokenId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::security::{Authority, Grant, TokenRecord};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use clusterkit_sim::Checker;

use super::World;
use super::agenda::Purpose;
use crate::core_level::oracles::violation::{Check, ensure};

/// The most nodes that may join with one token.
const USES_MAX: u32 = 4;

/// The tokens of the operator, and how often they were used.
#[derive(Debug)]
pub(crate) struct Keys {
    /// The number of the newest token.
    newest: u32,
    joined: BTreeMap<TokenId, u32>,
}

impl Keys {
    pub(crate) const fn new() -> Self {
        Self {
            newest: 1,
            joined: BTreeMap::new(),
        }
    }

    /// Returns the commands that secure a new cluster.
    pub(crate) fn founding(&self, at: UnixMillis) -> [Command; 2] {
        let authority = Authority {
            key: KeyId::from_bytes([1; 32]),
            certificate: Arc::from([1]),
        };
        [Command::AddAuthority { authority, at }, self.command(at)]
    }

    /// Returns the token with which a node joins now.
    pub(crate) fn token(&self) -> TokenId {
        let mut id = [0; 32];
        id[..4].copy_from_slice(&self.newest.to_be_bytes());
        TokenId::from_bytes(id)
    }

    fn uses(number: u32) -> u32 {
        1 + number % USES_MAX
    }

    /// Returns the command that adds the newest token to the cluster. The command may be repeated.
    fn command(&self, at: UnixMillis) -> Command {
        let token = TokenRecord {
            id: self.token(),
            name: Arc::from(format!("token-{}", self.newest)),
            grant: Grant::Join,
            introduction: Arc::from([2]),
            created_at: at,
            expires_at: None,
            uses_left: Some(Self::uses(self.newest)),
            revoked: false,
        };
        let by = None;
        Command::AddToken { token, at, by }
    }

    /// Creates another token if `state` shows that the newest one is used up. Returns the command
    /// that the operator sends.
    pub(crate) fn renew(&mut self, state: &ClusterState, at: UnixMillis) -> Command {
        let known = state.security().token(&self.token());
        if known.is_some_and(|token| token.flaw(at).is_some()) {
            self.newest += 1;
        }
        self.command(at)
    }

    /// Checks that the token of a node that has just joined was not used up before.
    pub(crate) fn check(&mut self, node: &NodeSpec, applied: &Applied) -> Check {
        let is_new = applied.node.is_some_and(|id| id.0 == applied.index.0);
        let Some(token) = node.token.filter(|_| is_new) else {
            return Ok(());
        };
        let joined = self.joined.entry(token).or_default();
        *joined += 1;
        let [a, b, c, d, ..] = *token.as_bytes();
        let uses = Self::uses(u32::from_be_bytes([a, b, c, d]));
        ensure(*joined <= uses, Checker::TokensAreUsedUp, || {
            format!("{joined} nodes have joined with a token for {uses}")
        })
    }
}

impl World {
    /// Lets the operator of a secured cluster make another token, after a node was refused with the
    /// current one.
    pub(crate) fn make_token(&mut self) {
        // Until the cluster is settled, its leader alone can write to the log.
        let Some(through) = self.any_member().or(self.log.leader) else {
            return;
        };
        let at = self.process(through).clock.wall(self.now);
        let state = Arc::clone(&self.log.state);
        if let Some(keys) = &mut self.keys {
            let command = keys.renew(&state, at);
            self.propose(through, command, Purpose::None);
        }
    }
}
