//! What a node is started with: options, timing profiles, its environment, and the application's
//! store and handlers.

pub(crate) mod address;
pub(crate) mod environment;
pub(crate) mod files;
pub(crate) mod handlers;
pub(crate) mod memory;
pub(crate) mod options;
pub(crate) mod profile;
pub(crate) mod program_store;
pub(crate) mod snapshots;
