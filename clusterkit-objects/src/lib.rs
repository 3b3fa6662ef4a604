//! The durable objects of `clusterkit-agent --state`, without HTTP, so that the simulator runs them
//! too.
//!
//! **This crate is internal, and any release may change it.** Applications use the agent's local
//! API, which the manual's page "Durable objects" describes.
//!
//! The objects are one `OnDisk` state of `clusterkit-replica`, which replicates, moves and backs
//! them up.
//!
//! | module | job |
//! | --- | --- |
//! | `model` | objects and their changes, as they are stored and sent |
//! | `records`, `state` | the layout of a partition, and its state machine |
//! | `primary`, `locks` | serves the requests for a partition, and gives its callers their turns |
//! | `objects`, `forward` | [`Objects`]: starts the node, and routes each request to its primary |
//! | `alarms` | [`AlarmClock`]: delivers the alarms, and counts them |
#![allow(clippy::exhaustive_enums, reason = "this crate has no stable API")]

mod alarms;
mod forward;
mod locks;
pub mod model;
mod objects;
mod primary;
mod records;
mod state;

pub use alarms::{AlarmClock, AlarmHook, Census, DueAlarm, HOOKS_MAX, HookEnd};
pub use objects::{Loan, Objects};
