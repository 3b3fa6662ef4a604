//! Tests against a real etcd, which must be on `PATH`.
#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

mod connecting;
#[cfg(feature = "engine")]
mod engine;
#[path = "../../../tests/etcd_server.rs"]
mod etcd_server;
mod published;
mod source;
