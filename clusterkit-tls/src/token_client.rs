//! TLS for clients of a secured cluster, whose only credential is a token.

use std::sync::Arc;

use clusterkit_base::clock;
use clusterkit_base::net::{Expect, Network};
use clusterkit_core::id::TokenId;
use clusterkit_core::security::{Authority, Issuer, KeyProof};
use clusterkit_core::time::UnixMillis;

use crate::certificate::NodeKey;
use crate::chain::TrustAnchors;
use crate::error::KeyError;
use crate::network::{Authenticator, CertificateChain, Keyring, TlsNetwork};
use crate::token::Token;

/// Trusts every node whose certificate chain leads to one token.
#[derive(Debug)]
struct TokenAuthenticator {
    token: TokenId,
    /// A fixed time that the caller has supplied, for example in a simulation. With `None`, the
    /// wall clock is read.
    simulated: Option<UnixMillis>,
}

impl Authenticator for TokenAuthenticator {
    fn anchors(&self) -> TrustAnchors {
        TrustAnchors {
            authorities: Vec::new(),
            tokens: vec![self.token],
        }
    }

    fn now(&self) -> UnixMillis {
        self.simulated.unwrap_or_else(clock::wall)
    }

    fn introduced(&self, _: Authority) {}

    fn accept(&self, proof: &KeyProof, _: Expect) -> Result<(), String> {
        if proof.issuer == Some(Issuer::Token(self.token)) {
            Ok(())
        } else {
            Err(String::from(
                "the node at this address does not know the token, or this machine's clock is \
                 wrong. The token in a node's `operator` file is valid only on that node",
            ))
        }
    }
}

impl TlsNetwork {
    /// Returns TLS over `network` for a client that holds `token`. It connects only to a cluster
    /// that knows the token, and never sends the secret.
    ///
    /// # Errors
    /// [`KeyError::Random`].
    pub fn with_token(network: Arc<dyn Network>, token: &Token) -> Result<Self, KeyError> {
        Self::for_token(network, token, &NodeKey::generate()?, None)
    }

    /// Like [`with_token`](Self::with_token), but the caller supplies the client's key and the
    /// current time, as a simulation must.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn with_token_at(
        network: Arc<dyn Network>,
        token: &Token,
        key: &NodeKey,
        now: UnixMillis,
    ) -> Result<Self, KeyError> {
        Self::for_token(network, token, key, Some(now))
    }

    fn for_token(
        network: Arc<dyn Network>,
        token: &Token,
        key: &NodeKey,
        simulated: Option<UnixMillis>,
    ) -> Result<Self, KeyError> {
        let id = token.id();
        let chain = CertificateChain {
            certificate: key.certificate_by(token, simulated.unwrap_or_else(clock::wall))?,
            token: Some(id),
            ..CertificateChain::default()
        };
        let keyring = Arc::new(Keyring::new(key, &chain)?);
        let holder = TokenAuthenticator {
            token: id,
            simulated,
        };
        Ok(Self::over(network, keyring, Arc::new(holder)))
    }
}
