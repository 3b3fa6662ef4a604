//! Metrics and log lines of a node.

pub(crate) mod durations;
pub(crate) mod families;
pub(crate) mod findings;
pub(crate) mod load;
pub(crate) mod logging;
pub(crate) mod meter;
pub(crate) mod metrics;
pub(crate) mod notices;
pub(crate) mod requests;
