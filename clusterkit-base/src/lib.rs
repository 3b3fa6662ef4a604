//! What the other crates of ClusterKit share, and a client can link without the control plane.
//!
//! **This crate is internal, and any release may change it.**

pub mod codec;
