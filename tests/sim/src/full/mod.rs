//! The applications that run at the full level, on the machines of `clusterkit-sim`.
//!
//! `kv` is the example key-value service, whose clients (`workload`) record a history. Some faults
//! replace it by the application of `builds` or `mistakes`. `objects` has the durable objects of
//! the agent. `drawing` chooses the faults, and `etcd` is a model of etcd as the control plane.

mod accidents;
mod builds;
mod drawing;
mod etcd;
mod kv;
mod mistakes;
mod objects;
mod order;
mod restores;
mod services;
mod tenants;
mod workload;

use clusterkit_sim::internal::Cast;
use clusterkit_sim::{Rng, RunOptions, SeedReport};
#[cfg(clusterkit_planted)]
pub use kv::bugs::plant_in_kv;

/// Runs `seed` with the example key-value service as the application.
///
/// # Panics
/// If code in the run panics outside of a task.
#[must_use]
pub fn run(seed: u64, options: &RunOptions) -> SeedReport {
    run_as(seed, options.clone(), kv::cast)
}

/// Runs `seed` as [`run`] does, with a model of etcd as the control plane. In a schedule, etcd is
/// node 0.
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
    clusterkit_sim::internal::run_as(seed, options, |setting| {
        let cast = cast(&mut setting.root.split("program"), setting.nodes);
        drawing::plan(setting, cast)
    })
}
