//! `cargo xtask bench`: measures clusters of real processes and prints the results.
//!
//! Each bench has its own module. Benches of single functions are in the crates that they measure.

mod bare;
mod control_plane;
mod failover;
mod figures;
mod measured;
mod memory;
mod settle;
mod steady;
mod writes;

use clap::{Args, Subcommand};

pub(crate) use figures::percentile;
pub(crate) use steady::Burners;

/// Options of `cargo xtask bench`.
#[derive(Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    what: What,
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

/// Runs the chosen bench.
pub(crate) fn run(args: &BenchArgs) -> anyhow::Result<()> {
    match &args.what {
        What::ControlPlane(args) => control_plane::run(args),
        What::Failover(args) => failover::run(args),
        What::Memory(args) => memory::run(args),
        What::Settle(args) => settle::run(args),
        What::Steady(args) => steady::run(args),
        What::Writes(args) => writes::run(args),
    }
}
