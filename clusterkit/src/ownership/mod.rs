//! Ownership of partitions: the lease, the work that runs under it, and reports about replicas.

pub(crate) mod contact;
pub(crate) mod isr;
pub(crate) mod lease;
pub(crate) mod work;
