//! All JSON documents that ClusterKit sends or receives. No other module defines any.
//!
//! [`compat`] has the exact documents of the Go releases, [`v1`] has the documents of the current
//! API, and [`Problem`] is the error document. The documents are plain data. Only
//! [`TopologyDocument`] and [`TopologyDelta`] can be converted back, to a
//! [`clusterkit_core::topology::Topology`].
#![allow(
    clippy::exhaustive_structs,
    reason = "the endpoints of the node fill every field of these documents"
)]

pub mod backup;
pub mod compat;
pub(crate) mod delta;
mod events;
pub mod load;
pub mod objects;
mod operations;
mod placement;
mod problem;
mod security;
mod status;
mod text;
mod topology;
pub mod v1;
pub mod verify;

pub use clusterkit_core::text::{counted, describe};
pub use delta::TopologyDelta;
pub use problem::{LeaderHint, Problem, ProblemCode};
pub use text::{go_duration, rfc3339};
pub use topology::{MemberDocument, TopologyDocument};
