//! The full level: the complete product on simulated machines, from one seed.
//!
//! Every node is a [`Program`] with its embedded node: `clusterkit`, the Raft layer on redb, HTTP
//! and the hooks. Clients use `clusterkit-client`. Only their interfaces to the machine
//! ([`clusterkit::options::Environment`], [`clusterkit::disk`]) are replaced:
//!
//! - time: each machine has a single-threaded tokio runtime (`machine`), whose time the world
//!   advances in turns of [`TURN`]. Timers follow a drifting clock. A paused process finds its
//!   timers late;
//! - network: `fabric` behaves like TCP over a bad network, and `net` gives nodes access to it;
//! - disk: [`crate::disk`];
//! - threads: none. Blocking work runs in the task that requests it;
//! - randomness: node identities and everything else come from the seed. `fastrand`, which the Raft
//!   layer, the client and retries use, is seeded for the thread of a run. The randomness inside
//!   tokio (which task a `watch` wakes first, which branch of a `select!` is polled first) can be
//!   seeded only in builds with `--cfg tokio_unstable`, which all builds in this repository use.
//!   Other builds run the same worlds, but may repeat them with small differences.
//!
//! This level does not use turmoil, which cannot pause a process, drift its timers, or retransmit
//! what a network partition held back.
//!
//! `world` injects the faults, and `oracle` checks every node after every turn. [`Simulation`] runs
//! a user's application.

mod answers;
pub(crate) mod availability;
pub(crate) mod bootstraps;
mod bulk;
mod damage;
mod disks;
pub(crate) mod durability;
mod ending;
pub(crate) mod equality;
pub(crate) mod external;
mod external_faults;
mod fabric;
mod faults;
mod forks;
mod hooks;
mod isolation;
mod keyholders;
mod keys;
pub(crate) mod lasting;
mod latency;
mod liveness;
pub(crate) mod losses;
pub(crate) mod machine;
mod net;
mod oracle;
mod owners;
pub(crate) mod plan;
mod platform;
pub(crate) mod policy;
pub(crate) mod profiles;
pub(crate) mod program;
pub(crate) mod scenes;
pub(crate) mod sim_clock;
mod simulation;
pub(crate) mod slow_nodes;
mod status;
pub(crate) mod thread;
mod volumes;
mod world;

pub use machine::TURN;
pub use program::{Observer, Process, Program, ProgramError, SimClient};
pub use simulation::{Failure, Simulation, Totals};
