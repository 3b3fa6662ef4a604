//! Runs the command `clusterkit` as a user does: `dev` with real processes, and the other commands against them.
#![allow(
    clippy::unwrap_used,
    reason = "a test stops at the first thing that is wrong"
)]

mod dev;
mod guide;
#[cfg(target_os = "linux")]
mod run;
mod typed;
