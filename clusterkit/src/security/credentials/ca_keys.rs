//! The private keys of the cluster's CAs. The node that bootstraps the cluster creates the first
//! one.

use std::sync::Arc;

use clusterkit_base::storage::StorageError;
use clusterkit_core::id::{ClusterId, LogIndex, RaftId};
use clusterkit_core::security::{Authority, Claim};
use clusterkit_tls::{CaKey, KeyError, MemberCertificate, NodeKey};

use super::{AUTHORITY, Certified, Credentials, CredentialsError, authorities, lock, save};
use crate::security::keygen::new_key;

/// The maximum number of CA keys that a node stores.
const CA_KEYS_MAX: usize = 8;

impl Credentials {
    /// Creates the CA of the new cluster `cluster`, and a certificate for this node, its first
    /// member.
    pub(crate) fn bootstrap(
        &self,
        cluster: ClusterId,
        hosts: &[&str],
    ) -> Result<(), CredentialsError> {
        let authority = CaKey::new(new_key(&*self.entropy)?, cluster);
        let now = self.clock.wall();
        let record = Authority {
            key: authority.key().id(),
            certificate: Arc::from(authority.certificate(now)?),
        };
        let authorities = vec![record];
        let member = MemberCertificate {
            public: &self.key.public(),
            claim: Claim {
                cluster,
                member: RaftId::BOOTSTRAP,
                since: LogIndex(RaftId::BOOTSTRAP.0),
            },
            hosts,
        };
        let certificate = authority.issue(&member, now)?;
        self.add_ca_secret(&authority.key().private_key())?;
        self.store_certificate(&Certified {
            certificate,
            at: now,
            authorities,
        })
    }

    /// Returns the newest CA, if this node holds its key.
    pub(crate) fn authority(&self) -> Option<(Authority, CaKey)> {
        let known = self.known.load();
        let state = self.state();
        let newest = authorities(&known, &state).last()?;
        let secrets = self.ca_secrets.load();
        let mut keys = secrets
            .iter()
            .filter_map(|secret| CaKey::read(secret, &newest.certificate).ok());
        let key = keys.find(|ca_key| ca_key.key().id() == newest.key)?;
        Some((newest.clone(), key))
    }

    /// Stores the key of the newest CA, which another node has sent.
    pub(crate) fn store_ca_key(&self, secret: &[u8]) -> Result<(), CredentialsError> {
        let known = self.known.load();
        let state = self.state();
        let key = NodeKey::read(secret)?.id();
        let newest = authorities(&known, &state).last();
        if newest.is_none_or(|authority| authority.key != key) {
            let text = String::from("it is not the key of the newest CA");
            return Err(KeyError::Damaged(text).into());
        }
        self.add_ca_secret(secret)
    }

    /// Stores a CA key. Call it before proposing the CA: otherwise a crash could lose the key.
    pub(crate) fn add_ca_secret(&self, secret: &[u8]) -> Result<(), CredentialsError> {
        let current = self.authority().map(|(_, key)| key.key().private_key());
        self.ca_secrets.rcu(|known| {
            let mut known = Vec::clone(known);
            if known.len() >= CA_KEYS_MAX
                && let Some(unused) = known
                    .iter()
                    .position(|stored| Some(stored) != current.as_ref())
            {
                known.remove(unused);
            }
            known.push(secret.to_vec());
            known
        });
        Ok(self.save_ca_secrets()?)
    }

    /// Removes the key of a CA whose proposal was rejected. The next save removes it from the disk.
    pub(crate) fn remove_ca_secret(&self, secret: &[u8]) {
        self.ca_secrets.rcu(|known| {
            let left = known.iter().filter(|stored| **stored != secret);
            left.cloned().collect::<Vec<_>>()
        });
    }

    /// Deletes the keys of CAs that were replaced.
    pub(crate) fn remove_retired_ca_keys(&self) -> Result<(), CredentialsError> {
        let state = self.state();
        let is_current = |secret: &&Vec<u8>| {
            let key = NodeKey::read(secret).map(|key| key.id());
            key.is_ok_and(|key| !state.security().is_former(&key))
        };
        if self
            .ca_secrets
            .load()
            .iter()
            .all(|secret| is_current(&secret))
        {
            return Ok(());
        }
        // A rotation on another thread may add its key meanwhile.
        self.ca_secrets.rcu(|known| {
            let left = known.iter().filter(is_current);
            left.cloned().collect::<Vec<_>>()
        });
        Ok(self.save_ca_secrets()?)
    }

    pub(super) fn save_ca_secrets(&self) -> Result<(), StorageError> {
        let _saving = lock(&self.saving);
        save(&*self.storage, AUTHORITY, &**self.ca_secrets.load())
    }
}
