//! `cargo xtask bench`: measures clusters of real processes and prints the results.
//!
//! Without a subcommand it prints the `report`. Each other bench has its own module.
//! Benches of single functions are in the crates that they measure.

mod control_plane;
mod failover;
mod figures;
mod generator;
mod measured;
mod memory;
mod protocol;
mod report;
mod settle;
mod steady;
mod usage;
mod writes;

use clap::{Args, Subcommand};

pub(crate) use figures::percentile;
pub(crate) use steady::Burners;

/// Options of `cargo xtask bench`.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    what: Option<What>,
    #[command(flatten)]
    report: report::ReportArgs,
}

#[derive(Subcommand)]
enum What {
    /// Compare etcd with embedded Raft, and gRPC between nodes with the default. Needs etcd.
    ControlPlane(control_plane::ControlPlaneArgs),
    /// Kill a primary and measure the time until its successor serves.
    Failover(failover::FailoverArgs),
    /// Fill, restart and extend a cluster with much data, and measure its memory and its WAL.
    Memory(memory::MemoryArgs),
    /// Start empty nodes and measure the time until every partition is fully replicated.
    Settle(settle::SettleArgs),
    /// Load every core and check that no running node is marked down.
    Steady(steady::SteadyArgs),
    /// Count acknowledged writes per second, also against another build.
    Writes(writes::WritesArgs),
}

/// Runs the chosen bench, or prints the report.
pub(crate) fn run(args: &BenchArgs) -> anyhow::Result<()> {
    let Some(what) = &args.what else {
        return report::run(&args.report);
    };
    match what {
        What::ControlPlane(args) => control_plane::run(args),
        What::Failover(args) => failover::run(args),
        What::Memory(args) => memory::run(args),
        What::Settle(args) => settle::run(args),
        What::Steady(args) => steady::run(args),
        What::Writes(args) => writes::run(args),
    }
}
