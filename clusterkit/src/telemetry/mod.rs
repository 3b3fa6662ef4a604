//! Metrics and log lines of a node.

pub(crate) mod logging;
pub(crate) mod metrics;
