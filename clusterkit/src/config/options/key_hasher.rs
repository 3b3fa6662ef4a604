//! [`Options::key_hasher`]: the application's own hash function for keys.

use std::panic::RefUnwindSafe;

use clusterkit_core::config::ConfigError;
use clusterkit_core::hash::{CustomHash, HashAlgorithm, KeyHasher};

use super::Options;

impl Options {
    /// Sets the application's own hash function for keys, in place of a built-in
    /// [`hash`](Self::hash). Fixed for the life of the cluster: a node without the same hasher can
    /// neither join nor restart, and a client [needs it
    /// too](crate::client::ClientBuilder::key_hasher). With key groups, the hasher gets only the
    /// group of a key.
    ///
    /// Pass a constant (`&ByTenant`) or a `static`. For a hasher that is built at run time, use
    /// [`Box::leak`].
    pub fn key_hasher(mut self, hasher: &'static (impl KeyHasher + RefUnwindSafe)) -> Self {
        self.key_hasher = Some(CustomHash::new(hasher));
        self
    }

    /// Returns the hash that the application chose, built in or custom.
    pub(super) fn chosen_hash(&self) -> Result<Option<HashAlgorithm>, ConfigError> {
        let invalid = |hash, limit| Err(ConfigError::new("hash", hash, limit));
        match (self.fixed.hash, self.key_hasher.clone().transpose()?) {
            (Some(hash), Some(_)) => invalid(hash, "unset, because key_hasher is set"),
            (Some(hash @ HashAlgorithm::Custom(_)), None) => invalid(
                hash,
                "a built-in algorithm: set key_hasher for a custom one",
            ),
            (hash, own) => Ok(hash.or_else(|| own.map(HashAlgorithm::Custom))),
        }
    }
}
