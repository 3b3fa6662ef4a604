//! The code that the tasks (`main.rs`) and the benchmarks (`../bench`) share: above all the
//! `harness`, which runs clusters of real processes.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line program talks to its terminal"
)]
#![allow(
    missing_docs,
    missing_debug_implementations,
    unnameable_types,
    clippy::exhaustive_enums,
    reason = "only the programs of this repository use the library"
)]

pub mod balance;
pub mod convergence;
pub mod harness;
pub mod kv;
pub mod os;
pub mod picture;
pub mod runtime;
pub mod skew;
pub mod skipped;
pub mod times;
pub mod ui;
pub mod workspace;
