//! Ownership of partitions: at most one process acts as the primary of each, for as long as its
//! lease is valid.
//!
//! A job of [`run_each`](crate::ClusterKit::run_each) gets an [`Owned`]. A write under
//! [`guard`](crate::ClusterKit::guard) gets an [`OwnershipToken`], which is a fencing token for
//! shared storage.

pub(crate) mod contact;
pub(crate) mod isr;
pub(crate) mod lease;
pub(crate) mod proof;
pub(crate) mod work;

pub use clusterkit_core::lease::{NoToken, OwnershipToken};
pub use work::Owned;
