//! Threads, tasks, clocks and signals, and the count of the work that is running.

pub(crate) mod cluster_clock;
pub(crate) mod guards;
pub(crate) mod log_output;
pub(crate) mod run_queue;
pub(crate) mod runtime;
pub(crate) mod signals;
pub(crate) mod supervisor;
