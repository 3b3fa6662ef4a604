//! Tests of replicated partitions: whole clusters on real sockets. The tests in `tests/sim`
//! simulate such clusters under faults.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod allocations;
mod backup;
mod callers;
mod check;
mod disks;
mod divergence;
mod failures;
mod faulty;
mod feed;
#[path = "../../../tests/file_store.rs"]
mod file_store;
mod idempotency;
mod import;
mod kept;
mod metrics;
mod on_disk;
mod pages;
mod peers;
mod policies;
mod pool;
mod programs;
mod rejected;
mod restart;
mod rollback;
#[path = "../../../tests/seeds.rs"]
#[allow(dead_code, reason = "the simulator's tests use the rest")]
mod seeds;
mod states;
mod streams;
mod tally;
#[path = "../../../tests/tally_state.rs"]
mod tally_state;
mod test_cluster;
mod timers;
mod typed;
mod values;
mod verify;
mod versions;
