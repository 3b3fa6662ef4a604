//! Tests of placement.
//!
//! `scenario` builds inputs, `reference` computes the exact optima independently, and the other
//! modules contain the tests.

mod allocation;
mod checker;
mod failover;
mod golden;
mod hashed;
mod limits;
mod order;
mod properties;
mod reference;
mod relations;
mod scenario;
