//! Tests of the programs that `build.rs` extracts from the manual.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

#[path = "../../../child_process.rs"]
mod child_process;
mod outside;
#[cfg(unix)]
mod printed;
