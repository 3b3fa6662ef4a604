//! Tests of replicated partitions: whole clusters, simulated under faults and on real sockets.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod kept;
mod pages;
mod policies;
mod programs;
mod restart;
mod simulated;
