//! Threads, tasks and clocks: everything that a node needs from its async runtime.

pub(crate) mod clock;
pub(crate) mod run_queue;
pub(crate) mod runtime;
pub(crate) mod tasks;
pub(crate) mod watchdog;
