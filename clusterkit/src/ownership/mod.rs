//! Ownership of partitions: the lease, the work that runs under it, and the application's store.

pub(crate) mod guards;
pub(crate) mod isr;
mod jobs;
pub(crate) mod lease;
pub(crate) mod program_store;
pub(crate) mod store_label;
pub(crate) mod work;
