//! The endpoints over real sockets, on a node whose control plane, lease and clock the test drives.
//! The tests in `tests/it` run them in whole clusters.

#![allow(
    clippy::unwrap_used,
    reason = "tests and their helpers fail by panicking"
)]

mod changes;
mod compat;
mod damaged;
mod fixture;
mod grpc;
#[path = "../../../../tests/grpc_client.rs"]
mod grpc_client;
mod grpc_watch;
mod memory;
mod openapi;
mod operations;
mod placement;
#[path = "../../../../tests/raw_http.rs"]
mod raw;
#[path = "../../../../tests/topologies.rs"]
mod topologies;
mod unauthenticated;
mod watch;
