//! The files of `clusterkit-sim` that simulate a disk.
#![allow(dead_code, reason = "only the simulator uses some private items")]

#[path = "../../../clusterkit-sim/src/disk/mod.rs"]
pub mod disk;
#[path = "../../../clusterkit-sim/src/rng.rs"]
mod rng;
#[path = "../../../clusterkit-sim/src/schedule/unsynced.rs"]
mod unsynced;

pub use rng::Rng;
pub use unsynced::Unsynced;
