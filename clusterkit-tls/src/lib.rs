//! Encrypted connections between nodes, and the keys with which nodes, clients and operators prove who they are.
//!
//! [`Secured`] puts TLS 1.3 over any [`Network`](clusterkit_http::net::Network). It proves which key the other end has;
//! `clusterkit_core::security` decides who that is. [`NodeKey`] and [`AuthorityKey`] make certificates, and a [`Token`] is the
//! string that an operator gives to a new node or to a client.
//!
//! Public signatures contain no types of rustls, rcgen or ring.

mod certificate;
mod chain;
mod clock;
mod config;
mod digest;
mod error;
mod handshakes;
mod holder;
mod own;
mod secured;
mod token;

pub use certificate::{
    AuthorityKey, MEMBER_LIFETIME, MemberCertificate, NodeKey, introduce, key_id, pem,
};
pub use chain::{Anchors, certified_key, needs_reissue};
pub use error::KeyError;
pub use own::OwnCertificate;
pub use secured::{Authenticator, Keyring, Secured, Shown};
pub use token::{Token, TokenError};
