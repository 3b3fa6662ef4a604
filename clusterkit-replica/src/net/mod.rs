//! Replication traffic between nodes.

pub(crate) mod envelope;
pub(crate) mod follows;
pub(crate) mod outgoing;
pub(crate) mod queries;
pub(crate) mod relay;
pub(crate) mod sender;
