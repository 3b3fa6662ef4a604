//! The library behind the example programs.
//!
//! [`kv`] is a replicated key-value service; the program `kv` is a thin shell around it.
//! To use ClusterKit, you need only the crates `clusterkit` and `clusterkit-replica`.

pub mod kv;
mod legacy_store;
