//! What a node is started with: options, timing profiles, its address and its environment.

pub(crate) mod address;
pub(crate) mod environment;
pub(crate) mod options;
pub(crate) mod profile;
