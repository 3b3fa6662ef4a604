//! Runs the [`Plan`] of one seed on a thread of its own.

use super::plan::{Plan, Setting};
use super::world::World;
use crate::{RunOptions, SeedReport};

/// Runs `seed` with the application and the faults that `plan` returns.
///
/// # Panics
/// If code in the run panics outside of a task.
pub fn run_as(
    seed: u64,
    options: RunOptions,
    plan: impl FnOnce(Setting<'_>) -> Plan + Send + 'static,
) -> SeedReport {
    // The run gets a new thread, so that its thread-local random numbers depend only on the seed.
    let running = std::thread::Builder::new()
        .name(format!("seed-{seed}"))
        .spawn(move || World::new(seed, options, plan).run());
    let joined = running
        .expect("invariant: a process that simulates may start a thread")
        .join();
    match joined {
        Ok(report) => report,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}
