//! Tests of `clusterkit-sim` through its public API. Unit tests are in the source files.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod disk;
mod program;
