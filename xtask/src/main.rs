//! Development tasks of ClusterKit: `cargo xtask dev`, `test`, `tidy`, `demo`, `cluster-test`.
//!
//! This file only reads the command line. Each task has its own module. These tasks are not part of
//! the product: users run `dev`, `demo` and `cluster-test`, and CI runs `.ci/run`, which calls
//! them. `../launcher` builds and starts this program.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line program talks to its terminal"
)]

mod bench;
mod check;
mod clippy_build;
mod compat;
mod demo;
mod dev;
mod draw;
mod example;
mod features;
mod migrate;
mod packages;
mod place;
mod platforms;
mod release;
mod scenarios;
mod sim;
mod tidy;
mod weight;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use xtask::runtime;

/// Development tasks of ClusterKit.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Build and run a local cluster of `kv`, with its dashboard.
    Dev(dev::DevArgs),
    /// Check the format and the repository's rules, and run the unit tests and doctests. `--full`
    /// runs every check.
    Test(check::TestArgs),
    /// Check the repository's layers, public API, import circles and documentation links.
    Tidy,
    /// Check that what the previous release's manual shows works with this build, or has an upgrade
    /// step.
    Compat,
    /// Check the crates that our libraries pull in, and the size of the README's program, against
    /// their budgets.
    Weight(weight::WeightArgs),
    /// Form a cluster of real processes, load data, break it and show that it recovers.
    Demo(demo::DemoArgs),
    /// Run one of three ways to replicate data, while a node fails and another one joins.
    Example(example::ExampleArgs),
    /// Inject faults into clusters of real processes and check that no data is lost.
    ClusterTest(scenarios::ClusterTestArgs),
    /// Print the performance report, beside etcd and Valkey, or run one benchmark.
    Bench(bench::BenchArgs),
    /// Compute placements for your own scenarios: JSON lines in, rows out.
    Place(place::PlaceArgs),
    /// Simulate clusters with faults from seeds, and check their guarantees.
    Sim(sim::SimArgs),
    /// Draw the pictures of the documentation, or check that they are up to date.
    Draw(draw::DrawArgs),
    /// Convert the data directories of a stopped cluster from format 1 (release 0.1.0).
    Migrate(migrate::MigrateArgs),
    /// Build wheels and an archive of the CLI and the agent, which install without Rust.
    Dist(platforms::dist::DistArgs),
    /// Freeze the checked-out commit as a release that later builds are tested against.
    Release,
}

fn main() -> ExitCode {
    // The tests and nodes that this process starts inherit the limit, and macOS allows only 256
    // open files by default.
    clusterkit_base::net::raise_open_file_limit();
    let outcome = match Cli::parse().task {
        Task::Dev(args) => dev::run(&args),
        Task::Test(args) => check::run(&args, &Cli::command()),
        Task::Tidy => tidy::run(&Cli::command()),
        Task::Compat => compat::run(),
        Task::Weight(args) => weight::run(&args),
        Task::Demo(args) => demo::run(&args),
        Task::Example(args) => example::run(&args),
        Task::ClusterTest(args) => scenarios::run(&args),
        Task::Bench(args) => bench::run(&args),
        Task::Place(args) => place::run(&args),
        Task::Sim(_) => sim::run(),
        Task::Draw(args) => draw::run(&args),
        Task::Migrate(args) => migrate::run(&args),
        Task::Dist(args) => platforms::dist::run(&args).map(drop),
        Task::Release => release::run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<place::Malformed>() => {
            let _ = runtime::report(&error);
            ExitCode::from(2)
        }
        Err(error) => runtime::report(&error),
    }
}
