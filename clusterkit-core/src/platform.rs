//! What a node tells a platform that starts and stops it, such as Kubernetes: whether a started node has its data, and
//! what must happen before a node may stop. `coordinator/replacement.rs` has the rules of the leader.

mod prestop;
mod synced;

pub use prestop::{DesiredSize, Prestop, STOP_REQUEST_TTL, StopFacts, prestop};
pub use synced::{outdated, unsynced};
