//! The life of a process: start-up, joining and graceful shutdown.

mod api;
mod aside;
mod closing;
mod directory;
pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod shutdown;
pub(crate) mod start;
pub(crate) mod timing;
