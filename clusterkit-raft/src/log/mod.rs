//! The Raft log: appending, group commit, compaction, and the state machine that it feeds.

pub(crate) mod append;
pub(crate) mod compaction;
pub(crate) mod fsync;
pub(crate) mod quota;
pub(crate) mod state_machine;
pub(crate) mod store;
pub(crate) mod writer;
