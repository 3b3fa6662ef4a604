//! Metrics, and the detection of a hung or full disk.

pub(crate) mod calls;
pub(crate) mod metrics;
mod sizes;
pub(crate) mod watchdog;
