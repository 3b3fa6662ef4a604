//! The core level: only the sans-IO state machines, over an idealised Raft log. It is fast.
//!
//! These parts are the product's own: the replicated state machine, the coordinator with its
//! failure detector, placement, discovery and bootstrap, and the detection of a cloned data
//! directory. The rest is a model, in four private modules:
//!
//! - `world` has the event queue, the network and the Raft log: one total order of commands, whose
//!   leader changes, loses proposals and accepts late ones.
//! - `node` has processes that start, join, announce themselves and crash, and an application that
//!   writes, copies and deletes data, and sometimes fails. Every node has its own view, which is as
//!   stale as the network makes it.
//! - `faults` injects the faults and the operator's commands.
//! - `oracles` checks every command from outside, and convergence after the last fault.
//!
//! This is a discrete-event simulation: it jumps from one event to the next and never polls.
//!
//! Processes request leases as the embedded node does. The writes of this level's application use
//! no ownership tokens, so the application's fencing by epochs is checked independently of the
//! leases.

mod faults;
mod node;
mod oracles;
mod scale;
mod world;

use clusterkit_sim::{Level, RunOptions, SeedOutcome, SeedReport};

pub use scale::{ScalePhase, run_at_scale};

/// Runs `seed` at the core level.
#[must_use]
pub fn run(seed: u64, options: &RunOptions) -> SeedReport {
    finish(seed, world::setup::build(seed, options, false))
}

/// Runs `seed` at the core level, over an idealised external log such as etcd.
///
/// That log confirms a leader without any peer, so a single surviving node can lead. In the fault
/// schedule, the log is node 0: `cut from=n2 to=n0 both=true lasts=3s` separates a node from it,
/// and `pause node=0 lasts=3s` is an outage.
#[must_use]
pub fn run_with_external_log(seed: u64, options: &RunOptions) -> SeedReport {
    finish(seed, world::setup::build(seed, options, true))
}

fn finish(seed: u64, mut world: world::World) -> SeedReport {
    clusterkit_sim::internal::begin_checks();
    let violation = world.run().err();
    let now = world.now;
    let hash = world.trace.hash();
    let mut outcome = SeedOutcome::new(seed, Level::Core, violation, now, hash);
    outcome.open_checks.excused = world.oracle.excused.len() as u64;
    outcome.collect_checks(&world.faults);
    let (faults, trace) = world.into_parts();
    SeedReport::new(outcome, faults, trace)
}
