//! [`Plan`]: the application and the faults of one run. `simulation` makes the plan for a user's
//! application.

use super::external::EtcdSite;
use super::program::Cast;
use super::scenes::draw_faults;
use super::world::World;
use crate::schedule::STORES;
use crate::{FaultKind, FaultSchedule, Rng, RunOptions, SeedReport};

/// What is known of a run before its application is chosen.
#[derive(Debug)]
pub struct Setting<'a> {
    /// The source of all randomness of the run.
    pub root: &'a Rng,
    /// The number of nodes at the start.
    pub nodes: u32,
    /// The number of zones, or 0.
    pub zones: u32,
    /// The faults, if the options of the run specify them.
    pub faults: Option<FaultSchedule>,
}

impl Setting<'_> {
    /// Draws the faults that every application gets, except for those that `cast` does not want.
    #[must_use]
    pub fn draw_faults(&self, cast: &Cast) -> FaultSchedule {
        let mut unwanted = cast.unwanted.clone();
        if !cast.has_store {
            unwanted.extend(STORES.iter().chain(&[FaultKind::Damage]));
        }
        draw_faults(self.root, self.nodes, self.zones, &unwanted)
    }
}

/// The application and the faults of one run.
#[derive(Debug)]
pub struct Plan {
    /// The application.
    pub cast: Cast,
    /// The faults.
    pub faults: FaultSchedule,
    /// The etcd control plane, or `None` if the run uses Raft.
    pub etcd: Option<Box<dyn EtcdSite>>,
}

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
