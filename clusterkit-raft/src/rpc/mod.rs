//! Raft RPCs between members, and the validation of those that arrive.

mod handler;
pub(crate) mod messages;
pub(crate) mod network;
pub(crate) mod peers;
pub(crate) mod piggyback;
pub(crate) mod terms;
