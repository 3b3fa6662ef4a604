//! What a node tells a platform that starts and stops it, such as Kubernetes: whether a started
//! node has its data, and what must happen before a node may stop. The leader's side of these rules
//! is in `coordinator/replacement.rs`.

mod prestop;
mod synced;

pub use prestop::{DesiredSize, Prestop, STOP_REQUEST_TTL, StopFacts, prestop};
pub use synced::{outdated, unsynced};
