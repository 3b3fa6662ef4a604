//! What the node serves on its port, and what applications send through it.

pub(crate) mod backend;
mod backup;
pub(crate) mod bind;
pub(crate) mod client;
pub(crate) mod handlers;
pub(crate) mod messaging;
pub(crate) mod server;
#[cfg(feature = "tower")]
pub(crate) mod tower;
