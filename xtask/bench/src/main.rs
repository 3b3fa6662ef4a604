//! `cargo xtask bench`: measures clusters of real processes and prints the results.
//!
//! `subjects` has the measurements, which the `report` or a subcommand selects. They share the
//! clusters of `nodes`, the load `generator`, and `figures`. Benchmarks of single functions are in
//! the package `benches`.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line program talks to its terminal"
)]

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

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use subjects::{memory, slow_nodes, steady, writes};

/// Print the performance report, beside etcd and Valkey, or run one benchmark.
#[derive(Parser)]
#[command(
    name = "cargo xtask bench",
    bin_name = "cargo xtask bench",
    args_conflicts_with_subcommands = true
)]
struct BenchArgs {
    #[command(subcommand)]
    what: Option<What>,
    #[command(flatten)]
    report: report::ReportArgs,
}

#[derive(Subcommand)]
enum What {
    /// Fill, restart and extend a cluster with much data, and measure its memory and its WAL.
    Memory(memory::MemoryArgs),
    /// Measure the writes beside a slow, killed or far node, against etcd. Needs root, etcd and
    /// strace.
    SlowNodes(slow_nodes::SlowNodesArgs),
    /// Load every core and check that no running node is marked down or called slow.
    Steady(steady::SteadyArgs),
    /// Count acknowledged writes per second, also against another build.
    Writes(writes::WritesArgs),
}

fn main() -> ExitCode {
    // The nodes that this process starts inherit the limit, and macOS allows only 256 open files by
    // default.
    clusterkit_base::net::raise_open_file_limit();
    let outcome = run(&BenchArgs::parse());
    outcome.map_or_else(
        |error| xtask::runtime::report(&error),
        |()| ExitCode::SUCCESS,
    )
}

/// Runs the chosen benchmark, or prints the report.
fn run(args: &BenchArgs) -> anyhow::Result<()> {
    let Some(what) = &args.what else {
        return report::run(&args.report);
    };
    match what {
        What::Memory(args) => memory::run(args),
        What::SlowNodes(args) => slow_nodes::run(args),
        What::Steady(args) => steady::run(args),
        What::Writes(args) => writes::run(args),
    }
}

#[cfg(test)]
mod tests {
    use xtask::workspace::{Files, files, root};

    use super::*;

    #[test]
    fn the_commands_in_the_manual_are_valid() {
        let root = root().unwrap();
        let mut count = 0;
        for path in files(&root, Files::NotIgnored).unwrap() {
            if !path.ends_with(".md") || path == "CHANGELOG.md" {
                continue;
            }
            let page = std::fs::read_to_string(root.join(&path)).unwrap();
            for rest in page.split("cargo xtask bench").skip(1) {
                let options = rest.split(['`', '#', '\n']).next().unwrap();
                let words = ["bench"].into_iter().chain(options.split_whitespace());
                if let Err(error) = BenchArgs::try_parse_from(words) {
                    panic!("{path}: cargo xtask bench{options}: {error}");
                }
                count += 1;
            }
        }
        assert!(count > 0);
    }
}
