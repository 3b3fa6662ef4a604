//! The outside world of ClusterKit: clocks, tasks, the network, the disk and the encoding of
//! records.
//!
//! **This crate is internal, and any release may change it.** Its API is the items that
//! `clusterkit` and `clusterkit-client` re-export, among them the traits for a storage, a transport
//! and a control plane.
//!
//! Every other crate reaches the outside world through this one, so the simulator replaces it in
//! one place.
//!
//! # Cargo features
//!
//! Without a feature, the crate has only [`codec`].
//!
//! | feature | effect |
//! | --- | --- |
//! | `runtime` | Adds what a client needs: `clock`, `tasks`, `net` and `input` |
//! | `node` | Adds `disk`, the traits of `storage`, `transport` and `engine`, and their conformance suites. Enables `runtime` |
//! | `alpn-h2` | Says that the servers of this build speak HTTP/2, so that TLS offers it |
//! | `latest` | Adds `latest`, a cell for lock-free reads |
//! | `sizes` | Adds `input::bytes`, which parses sizes. Enables `runtime` |
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "runtime")]
pub mod clock;
pub mod codec;
#[cfg(feature = "node")]
pub mod command;
#[cfg(feature = "node")]
pub mod disk;
#[cfg(feature = "node")]
pub mod engine;
#[cfg(feature = "runtime")]
pub mod input;
#[cfg(feature = "latest")]
pub mod latest;
#[cfg(feature = "runtime")]
pub mod net;
#[cfg(feature = "node")]
pub mod storage;
#[cfg(feature = "runtime")]
pub mod tasks;
#[cfg(feature = "node")]
pub mod testing;
#[cfg(feature = "node")]
pub mod transport;
#[cfg(feature = "node")]
pub mod views;
