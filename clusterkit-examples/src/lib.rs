//! The library behind the example binaries.
//!
//! [`kv`] is a replicated key-value service; the binary `kv` is a thin wrapper around it.
//! To use ClusterKit, you need only the crates `clusterkit` and `clusterkit-replica`.

pub mod kv;
mod legacy_store;
