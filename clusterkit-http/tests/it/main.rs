//! Integration tests of the HTTP layer over real sockets on free loopback ports.

#![cfg(feature = "server")]
#![allow(
    clippy::unwrap_used,
    reason = "tests and their helpers fail by panicking"
)]

mod damaged;
mod deltas;
mod echo;
mod exchange;
mod formats;
mod generated;
mod http2;
mod links;
mod multiplexed;
mod net;
mod peers;
#[path = "../../../tests/raw_http.rs"]
mod raw;
mod streamed;
#[path = "../../../tests/topologies.rs"]
mod topologies;
