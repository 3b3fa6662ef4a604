//! The large parts of the state, which its clones share until one of them changes.

pub(super) mod data;
pub(super) mod home;
pub(super) mod partitions;
pub(super) mod plan;
pub(super) mod shared;
