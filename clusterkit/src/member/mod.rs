//! The running member: the driver of core's `Member`, its shared state, and its RPCs with peers.

pub(crate) mod codec;
pub(crate) mod control;
pub(crate) mod deaths;
pub(crate) mod driver;
pub(crate) mod handle;
pub(crate) mod inner;
pub(crate) mod local;
pub(crate) mod peer_addresses;
pub(crate) mod peer_handler;
pub(crate) mod raft;
pub(crate) mod takeover;
