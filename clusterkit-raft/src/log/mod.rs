//! openraft's log store with its group commit, and the state machine that the log feeds.

pub(crate) mod election_backoff;
pub(crate) mod fsync;
pub(crate) mod state_machine;
pub(crate) mod store;
pub(crate) mod writer;
