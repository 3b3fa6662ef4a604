//! The running Raft member: its shared state, proposals, elections and published view.

pub(crate) mod early_election;
pub(crate) mod election;
pub(crate) mod grace;
pub(crate) mod pre_vote;
pub(crate) mod propose;
pub(crate) mod shared;
pub(crate) mod supervise;
pub(crate) mod view;
