//! A model of etcd on a machine of its own, for runs in which the nodes use the engine of
//! `clusterkit-etcd`.
//!
//! `store` and `server` are the model, which `tests` compares with a real etcd, and `site` is its
//! machine. `schedule` draws its faults, `faults` injects them, and `operator` does what the manual
//! asks of an operator.

mod faults;
mod messages;
mod operator;
mod schedule;
mod server;
mod site;
mod store;
#[cfg(test)]
#[cfg(unix)]
mod tests;

pub(super) use schedule::{draw_faults, needs_recovery};
pub(super) use site::Site;
