//! Observers: nodes outside the Raft membership that pull committed entries from other nodes.

pub(crate) mod follow;
pub(crate) mod serve;
pub(crate) mod sources;
