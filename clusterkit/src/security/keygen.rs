//! Generates keys and tokens. In a simulation, their seeds come from the simulator's source of
//! randomness.

use clusterkit_core::security::Grant;
use clusterkit_tls::{KeyError, NodeKey, Token};

use crate::config::environment::Entropy;

/// Generates a key.
pub(crate) fn new_key(entropy: &dyn Entropy) -> Result<NodeKey, KeyError> {
    let seeded = |seed| Ok(NodeKey::from_seed(&seed));
    entropy.seed().map_or_else(NodeKey::generate, seeded)
}

/// Generates a token.
pub(crate) fn new_token(entropy: &dyn Entropy, grant: Grant) -> Result<Token, KeyError> {
    let seeded = |seed| Ok(Token::from_seed(grant, seed));
    let made = || Token::generate(grant);
    entropy.seed().map_or_else(made, seeded)
}
