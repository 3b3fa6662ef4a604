//! This node as a member: its identity and health, and the handles on core's `Member`, the control
//! plane and its peers.

pub(crate) mod alarms;
pub(crate) mod codec;
pub(crate) mod control;
pub(crate) mod delays;
pub(crate) mod handle;
pub(crate) mod health;
pub(crate) mod local;
pub(crate) mod parts;
pub(crate) mod peer_addresses;
pub(crate) mod periods;
pub(crate) mod raft;
pub(crate) mod round_trips;
pub(crate) mod store_label;
pub(crate) mod takeover;
pub(crate) mod versions;
