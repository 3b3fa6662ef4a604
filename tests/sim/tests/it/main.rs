//! ClusterKit and its examples in the simulator. Unit tests are in the source files.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod applications;
mod core_level;
mod delegation;
mod etcd_model;
#[path = "../../../file_store.rs"]
mod file_store;
mod final_copy;
mod full;
mod objects;
mod owners;
#[path = "../../../seeds.rs"]
mod seeds;
mod storage;
#[path = "../../../tally_state.rs"]
mod tally_state;
mod verdict;
