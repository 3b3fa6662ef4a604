//! The core level: only the pure rules, over an idealised log. It is fast.
//!
//! These parts are real: the state machine, the coordinator with its detector, placement, and how
//! nodes find or form their cluster (`search`, `founding`) and detect that they run on a copied
//! directory (`twin`). The rest is idealised. `log` is one total order of commands, whose leader
//! changes, loses proposals and accepts late ones. `net` delivers reports, proposals and questions,
//! and `mesh` probes. `process` has processes that start, join, announce themselves and die. `app`
//! is a program that writes, copies and deletes data, and sometimes fails. Every node has its own
//! view, which is as old as the network makes it. `oracle` checks every command from outside, and
//! `settle` checks the final state after the last fault.
//!
//! The simulation does not poll: it jumps from one event to the next.
//!
//! Processes request leases as the embedded node does (`tokens`). The program of this level does
//! not use tokens, so its fencing by epochs is checked on its own.

mod faults;
mod node;
mod oracles;
mod world;

use crate::run::{RunOptions, SeedReport};
use crate::{Level, SeedOutcome};

/// Runs `seed` at the core level.
#[must_use]
pub fn run(seed: u64, options: &RunOptions) -> SeedReport {
    let mut world = world::setup::build(seed, options);
    let violation = world.run().err();
    let (now, hash) = (world.now, world.trace.hash());
    let mut outcome = SeedOutcome::new(seed, Level::Core, violation, now, hash);
    outcome.open_checks.excused = world.oracle.excused.len() as u64;
    // The checks of leases assume clocks within their margin.
    outcome.open_checks.skipped = u64::from(!world.trusts_clocks);
    let (faults, trace) = world.into_parts();
    SeedReport::new(outcome, faults, trace)
}
