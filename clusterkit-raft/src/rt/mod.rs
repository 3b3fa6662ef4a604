//! Threads, tasks and clocks: everything that this crate needs from its async runtime.

pub(crate) mod clock;
pub(crate) mod execution;
pub(crate) mod panics;
pub(crate) mod runtime;
pub(crate) mod tasks;
