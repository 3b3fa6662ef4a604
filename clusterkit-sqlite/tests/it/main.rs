//! Tests of the store by itself, and in clusters.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod cluster;
mod files;
mod migrations;
mod releases;
mod rows;
mod shelf;
mod statements;
