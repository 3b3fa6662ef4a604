//! One simulated process: the driver of core's `Member`, and the application around it.

pub(crate) mod app;
pub(crate) mod discovery;
pub(crate) mod disk;
pub(crate) mod driver;
pub(crate) mod hooks;
pub(crate) mod jobs;
pub(crate) mod join;
pub(crate) mod parts;
pub(crate) mod process;
pub(crate) mod shutdown;
pub(crate) mod supervisor;
pub(crate) mod writes;
