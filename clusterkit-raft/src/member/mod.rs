//! The running Raft member: its shared state, appends, proposals, elections and compaction.

pub(crate) mod append;
pub(crate) mod compaction;
pub(crate) mod early_election;
pub(crate) mod pre_vote;
pub(crate) mod propose;
pub(crate) mod quota;
pub(crate) mod relay;
pub(crate) mod shared;
