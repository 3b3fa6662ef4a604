//! What the node serves on its port, and what applications send through it.

mod backup;
pub(crate) mod bind;
pub(crate) mod client;
mod peer_handler;
pub(crate) mod server;
#[cfg(feature = "tower")]
pub(crate) mod tower;
