//! Mutual TLS between nodes, and the keys with which nodes, clients and operators authenticate.
//!
//! **This crate is internal, and any release may change it.** Its API is [`Token`] and
//! [`TokenError`], which `clusterkit` and `clusterkit-client` re-export.
//!
//! [`TlsNetwork`] runs TLS 1.3 over any [`Network`](clusterkit_base::net::Network). The handshake
//! proves which key the peer holds; `clusterkit_core::security` maps that key to a principal.
//! [`NodeKey`] and [`CaKey`] (the key of the cluster's CA) issue X.509 certificates. A [`Token`] is
//! the secret that an operator gives to a new node or a client.
//!
//! A token is an Ed25519 key, and authenticates both sides without being sent. Its holder presents
//! a certificate signed by the token. A member presents a chain that contains an *introduction*:
//! the CA's key, cross-signed by the token.
//!
//! ```
//! use clusterkit_core::{security::Grant, time::UnixMillis};
//! use clusterkit_tls::{NodeKey, Token, certified_key};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // An operator generates a token, and gives its text to a new node.
//!     let text = Token::generate(Grant::Join)?.to_string();
//!
//!     // The node uses the token to sign a certificate for its own key.
//!     let token: Token = text.parse()?;
//!     let key = NodeKey::generate()?;
//!     let now = UnixMillis(1_800_000_000_000);
//!     let certificate = key.certificate_by(&token, now)?;
//!     assert_eq!(certified_key(&certificate), Some(key.id()));
//!     Ok(())
//! }
//! ```
//!
//! [`TlsClient`] is ordinary TLS for servers outside the cluster, such as etcd.
//!
//! Public signatures contain no types of rustls, rcgen or ring. The crate has no Cargo features.

mod certificate;
mod chain;
mod config;
mod digest;
mod error;
mod external_cert;
mod network;
mod rate_limit;
mod tls_client;
mod token;
mod token_client;

pub use certificate::{
    CaKey, MEMBER_LIFETIME, MemberCertificate, NodeKey, introduce, key_id, pem, verify_signature,
};
pub use chain::{TrustAnchors, certified_key, needs_reissue};
pub use error::KeyError;
pub use external_cert::ExternalCertificate;
pub use network::{Authenticator, CertificateChain, Keyring, TlsNetwork};
pub use tls_client::TlsClient;
pub use token::{Token, TokenError};
