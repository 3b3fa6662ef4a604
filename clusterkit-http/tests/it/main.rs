//! Integration tests of the HTTP layer over real sockets on free loopback ports.

#![cfg(feature = "server")]
#![allow(
    clippy::unwrap_used,
    reason = "tests and their helpers fail by panicking"
)]

mod changes;
mod compat;
mod damaged;
mod deltas;
mod exchange;
mod fake;
mod formats;
mod generated;
mod grpc;
#[path = "../../../tests/grpc_client.rs"]
mod grpc_client;
mod grpc_watch;
mod http2;
mod links;
mod multiplexed;
mod net;
mod operations;
mod peers;
mod placement;
mod raft;
mod raw;
mod streamed;
mod unauthenticated;
mod watch;
