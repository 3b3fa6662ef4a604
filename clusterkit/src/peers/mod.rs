//! The protocols between members beside Raft and the heartbeats: messages, relays, clocks, slow
//! nodes and death notices.
//!
//! Each type owns its state. `driver/mod.rs` runs their tasks, and `service/peer_handler.rs` passes
//! requests to them.

pub(crate) mod clocks;
pub(crate) mod deaths;
pub(crate) mod messenger;
pub(crate) mod relays;
pub(crate) mod slow_nodes;
