//! Raft RPCs between members, and the validation of those that arrive.

pub(crate) mod grace;
pub(crate) mod network;
pub(crate) mod peers;
pub(crate) mod piggyback;
pub(crate) mod terms;
