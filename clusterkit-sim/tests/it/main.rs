//! Tests of `clusterkit-sim` through its public API. Unit tests are in the source files.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod applications;
mod core_level;
mod delegation;
mod disk;
mod etcd_model;
#[path = "../../../tests/file_store.rs"]
mod file_store;
mod final_copy;
mod full;
mod objects;
mod owners;
mod program;
#[path = "../../../tests/seeds.rs"]
mod seeds;
mod storage;
#[path = "../../../tests/tally_state.rs"]
mod tally_state;
mod verdict;
