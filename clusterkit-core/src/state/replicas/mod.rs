//! Which replicas have the data: those that are awaited, eligible, halted or behind, and alarms
//! about lost data.

pub(super) mod alarms;
mod application;
mod awaited;
mod eligible;
mod links;
mod stores;
