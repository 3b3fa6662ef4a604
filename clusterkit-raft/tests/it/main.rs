//! Tests of `clusterkit-raft` through its public API; unit tests are in the source files.
#![allow(
    clippy::unwrap_used,
    clippy::needless_pass_by_value,
    reason = "tests fail by panicking, and their helpers may take arguments by value"
)]

mod cluster;
mod conformance;
mod disks;
mod elections;
mod failing;
#[path = "../../../tests/faulty_storage.rs"]
mod faulty_storage;
mod golden;
mod lab;
mod observers;
mod storage;
mod storage_suite;
