//! Tests of replicated partitions: whole clusters, simulated under faults and on real sockets.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod backup;
mod check;
mod disks;
mod failures;
mod faulty;
mod feed;
mod idempotency;
mod import;
mod kept;
mod metrics;
mod on_disk;
mod pages;
mod peers;
mod policies;
mod programs;
mod restart;
#[path = "../../../tests/seeds.rs"]
mod seeds;
mod simulated;
mod states;
mod tally;
mod test_cluster;
mod timers;
mod verify;
mod versions;
