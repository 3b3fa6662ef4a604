//! Your own application under faults: a scheduler that must never run one job on two nodes at once.
//!
//! `cargo run --release -p clusterkit-sim --example failover` runs the scheduler with a hundred
//! seeds. Then it shows that the same scheduler without ownership tokens breaks this guarantee.

#![allow(clippy::print_stdout, reason = "a program that shows what it found")]

mod scheduler;

use clusterkit_sim::{Simulation, Totals};
use scheduler::{Ownership, Scheduler};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let simulation = |ownership| Simulation::new(move |_| Scheduler::new(ownership)).clients(0);
    let Totals {
        seeds,
        virtual_hours,
        ..
    } = simulation(Ownership::Token).check(1..=100)?;
    println!(
        "with tokens: {seeds} seeds, {virtual_hours:.2} virtual hours, no job ran on two nodes at \
         once"
    );
    match simulation(Ownership::Topology).check(1..=100) {
        Ok(_) => Err("a hundred seeds did not show the bug of the program without tokens".into()),
        Err(failure) => {
            println!("without tokens: {failure}");
            Ok(())
        }
    }
}
