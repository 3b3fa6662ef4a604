//! The full level: the complete product on simulated machines, from one seed.
//!
//! Every node is the example key-value service with its embedded node: `clusterkit`, the Raft layer on redb, HTTP and
//! the hooks. Clients use `clusterkit-client`. Only their interfaces to the machine ([`clusterkit::options::Environment`],
//! [`clusterkit::disk`]) are replaced:
//!
//! - time: each machine has a single-threaded tokio runtime (`machine`), whose time the world
//!   advances in turns of [`TURN`]. Timers follow a drifting clock. A paused process finds its
//!   timers late;
//! - network: `fabric` behaves like TCP over a bad network, and `net` gives nodes access to it;
//! - disk: [`crate::disk`];
//! - etcd, with `run_on_etcd`: a model behind its gRPC API (`etcd`);
//! - threads: none. Blocking work runs in the task that requests it;
//! - randomness: node identities and everything else come from the seed. `fastrand`, which the Raft
//!   layer, the client and retries use, is seeded for the thread of a run. The randomness inside
//!   tokio (which task a `watch` wakes first, which branch of a `select!` is polled first) can be
//!   seeded only in builds with `--cfg tokio_unstable`, as are all in this repository. Other builds
//!   run the same worlds, but may repeat them with small differences.
//!
//! This level does not use turmoil, which cannot pause a process, drift its timers, or retransmit what a network
//! partition held back.
//!
//! `world` injects the faults, and `oracle` checks every node after every turn. A [`Program`] runs on the machines:
//! `kv` for `cargo xtask sim`, whose clients (`workload`) record a history, or a user's application through
//! [`Simulation`].

mod accidents;
mod answers;
mod availability;
mod bootstraps;
mod builds;
mod bulk;
mod damage;
mod disks;
mod durability;
mod ending;
mod equality;
mod etcd;
mod fabric;
mod faults;
mod forks;
mod hooks;
mod isolation;
mod keyholders;
mod keys;
mod kv;
mod lasting;
mod latency;
mod liveness;
mod losses;
mod machine;
mod mistakes;
mod net;
mod objects;
mod oracle;
mod order;
mod owners;
mod platform;
mod policy;
mod profiles;
mod program;
mod restores;
mod scenes;
mod services;
mod sim_clock;
mod simulation;
mod slow_nodes;
mod status;
mod tenants;
mod volumes;
mod workload;
mod world;

#[cfg(clusterkit_planted)]
pub use kv::bugs::plant_in_kv;
pub use machine::TURN;
use program::Cast;
pub use program::{Observer, Process, Program, ProgramError, SimClient};
pub use simulation::{Failure, Simulation, Totals};

use crate::{Rng, RunOptions, SeedReport};

/// Runs `seed` with the example key-value service as the application.
///
/// # Panics
/// If code in the run panics outside of a task.
#[must_use]
pub fn run(seed: u64, options: &RunOptions) -> SeedReport {
    run_as(seed, options.clone(), kv::cast)
}

/// Runs `seed` as [`run`] does, with a model of etcd as the control plane. In a schedule, etcd is node 0.
///
/// # Panics
/// If code in the run panics outside of a task.
#[must_use]
pub fn run_on_etcd(seed: u64, options: &RunOptions) -> SeedReport {
    run_as(seed, options.clone(), |rng, nodes| Cast {
        is_on_etcd: true,
        ..kv::cast(rng, nodes)
    })
}

/// Runs `seed` as [`run`] does, always with the store `OnDisk`.
#[must_use]
pub fn run_on_disk(seed: u64, options: &RunOptions, is_on_etcd: bool) -> SeedReport {
    run_as(seed, options.clone(), move |rng, nodes| Cast {
        is_on_etcd,
        ..kv::cast_on(&[clusterkit_examples::kv::Medium::Database], rng, nodes)
    })
}

/// Runs `seed` with the durable objects of the agent as the application.
#[must_use]
pub fn run_objects(seed: u64, options: &RunOptions, is_on_etcd: bool) -> SeedReport {
    run_as(seed, options.clone(), move |rng, nodes| {
        objects::cast(rng, nodes, is_on_etcd)
    })
}

/// Runs `seed` with the application that `cast` returns.
fn run_as(
    seed: u64,
    options: RunOptions,
    cast: impl FnOnce(&mut Rng, u32) -> Cast + Send + 'static,
) -> SeedReport {
    // A new thread, so that its random numbers depend only on the seed.
    let running = std::thread::Builder::new()
        .name(format!("seed-{seed}"))
        .spawn(move || world::World::new(seed, options, cast).run());
    let joined = running
        .expect("invariant: a process that simulates may start a thread")
        .join();
    match joined {
        Ok(report) => report,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}
