//! The program of the README, whose size `cargo xtask weight` compares with its budget.
#![allow(clippy::print_stdout, reason = "it is printed so in the README")]

include!(concat!(env!("OUT_DIR"), "/readme.rs"));
