//! The library behind the example binaries.
//!
//! **This crate is internal, and any release may change it.** Read and copy its code, but do not
//! depend on it.
//!
//! [`kv`] is a replicated key-value service; the binary `kv` is a thin wrapper around it.
//! To use ClusterKit, you need only the crates `clusterkit` and `clusterkit-replica`.

pub mod kv;
mod legacy_store;
