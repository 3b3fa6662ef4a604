//! The programs of release f3c2f78.

mod docs;
pub mod bin_embed;
pub mod bin_kv;
pub mod kv;
pub mod example_failover;
