//! Tasks and threads, their queues, and the table of calls in progress. This folder uses nothing
//! else of the crate.

pub(crate) mod calls;
pub(crate) mod queue;
pub(crate) mod ready;
