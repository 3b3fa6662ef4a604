//! The life of a process: start-up, discovery, joining, readiness and graceful shutdown.

pub(crate) mod discovery;
pub(crate) mod health;
pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod readiness;
pub(crate) mod rejoin;
pub(crate) mod shutdown;
pub(crate) mod signals;
pub(crate) mod start;
pub(crate) mod timing;
