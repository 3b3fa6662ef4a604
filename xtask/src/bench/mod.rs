//! `cargo xtask bench`: measures clusters of real processes and prints the results.
//!
//! `subjects` has the measurements, which the `report` or a subcommand selects. They share the clusters of `nodes`, the
//! load `generator`, and `figures`. Benchmarks of single functions are in the package `benches`.

mod command;
mod figures;
mod generator;
mod machine;
mod nodes;
mod programs;
mod protocol;
mod report;
mod row;
mod subjects;
mod turns;
mod usage;

use clap::{Args, Subcommand};

pub(crate) use figures::percentile;
pub(crate) use subjects::steady::Burners;
use subjects::{control_plane, failover_steps, formation, memory, slow_nodes, steady, writes};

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
    Failover(failover_steps::FailoverArgs),
    /// Fill, restart and extend a cluster with much data, and measure its memory and its WAL.
    Memory(memory::MemoryArgs),
    /// Start empty nodes and measure the time until every partition is fully replicated.
    Settle(formation::SettleArgs),
    /// Measure the writes beside a slow, killed or far node, against etcd. Needs root, etcd and strace.
    SlowNodes(slow_nodes::SlowNodesArgs),
    /// Load every core and check that no running node is marked down or called slow.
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
        What::Failover(args) => failover_steps::run(args),
        What::Memory(args) => memory::run(args),
        What::Settle(args) => formation::run(args),
        What::SlowNodes(args) => slow_nodes::run(args),
        What::Steady(args) => steady::run(args),
        What::Writes(args) => writes::run(args),
    }
}
