//! `cargo xtask cluster-test`: injects faults into clusters of real processes while clients write,
//! and checks the result.
//!
//! `catalog` has the scenarios, `writer` and `register` write in the background, and `audit` checks
//! the records at the end. The simulator runs deterministic clusters in one process instead.

mod audit;
mod catalog;
mod register;
mod writer;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::{Args, ValueEnum};
use clusterkit_base::clock::Stopwatch;
use console::style;
use xtask::harness::{NetworkArg, NodeArgs, ProgramArgs};
use xtask::times::{human, seed_of_now};
use xtask::{runtime, ui};

use catalog::{Scenario, Test};

/// Options of `cargo xtask cluster-test`.
#[derive(Args)]
pub(crate) struct ClusterTestArgs {
    /// List the scenarios and exit.
    #[arg(long)]
    list: bool,
    /// Run only this scenario (repeatable).
    #[arg(long = "scenario", value_enum, value_name = "NAME")]
    scenarios: Vec<Scenario>,
    /// Seed that determines the affected nodes and the written data (default: from the clock;
    /// always printed).
    #[arg(long)]
    seed: Option<u64>,
    /// Number of nodes, if the scenario does not fix it. Never fewer than the scenario needs.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=200))]
    nodes: Option<u8>,
    /// Number of runs per scenario, each with the next seed.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    repeat: u64,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    program: ProgramArgs,
    /// How to cut links between nodes. Each run prints what it uses.
    #[arg(long, value_enum, default_value = "auto")]
    network: NetworkArg,
    /// Copy the screenshots of the scenarios `dashboard` and `dashboard-load` into the guide.
    #[arg(long)]
    pictures: bool,
    /// Stop after the first failed run.
    #[arg(long)]
    fail_fast: bool,
}

/// The result of one run.
struct Outcome {
    took: Duration,
    summary: String,
    failure: Option<Failure>,
}

struct Failure {
    reason: String,
    logs: PathBuf,
}

/// Runs the chosen scenarios, or the default ones.
pub(crate) fn run(args: &ClusterTestArgs) -> anyhow::Result<()> {
    if args.list {
        for scenario in Scenario::value_variants() {
            println!("{:<26} {}", scenario.name(), scenario.about());
        }
        return Ok(());
    }
    let mut scenarios = if args.scenarios.is_empty() {
        let all = Scenario::value_variants().iter().copied();
        all.filter(|scenario| scenario.is_default()).collect()
    } else {
        args.scenarios.clone()
    };
    let skipped_for = |scenario: &Scenario| scenario.skipped_on(args.node_args.control_plane);
    let is_applicable = scenarios
        .iter()
        .any(|scenario| skipped_for(scenario).is_none());
    let chosen = scenarios.len();
    scenarios.retain(|scenario| {
        let reason = skipped_for(scenario).map(str::to_owned);
        let reason = reason.or_else(|| Some(scenario.check_tools().err()?.0));
        if let Some(reason) = &reason {
            let name = scenario.name();
            println!("  {} {name:<26} {reason}", style("skipped").yellow());
        }
        reason.is_none()
    });
    ensure!(
        is_applicable,
        "every chosen scenario needs the other control plane"
    );
    if args.pictures
        && ![Scenario::Dashboard, Scenario::DashboardLoad]
            .iter()
            .all(|scenario| scenarios.contains(scenario))
    {
        bail!("--pictures needs a run of --scenario dashboard --scenario dashboard-load");
    }
    args.node_args.check_tools()?;
    let first_seed = args.seed.unwrap_or_else(seed_of_now);
    let binary = if scenarios.iter().any(|scenario| scenario.needs_kv()) {
        args.program.prepare()?
    } else {
        PathBuf::new()
    };
    ui::headline(&format!("cluster-test, seed {first_seed}"));
    let whole = Stopwatch::start();
    let runs: Vec<(Scenario, u64)> = (0..args.repeat)
        .flat_map(|round| {
            scenarios
                .iter()
                .map(move |scenario| (*scenario, first_seed + round))
        })
        .collect();
    let mut passed = 0;
    let mut failed = Vec::new();
    for (index, (scenario, seed)) in runs.iter().enumerate() {
        let outcome = runtime::run(run_one(args, &binary, *scenario, *seed))?;
        let verdict = match outcome.failure {
            None => style("ok    ").green(),
            Some(_) => style("FAILED").red().bold(),
        };
        println!(
            "  [{}/{}] {verdict} {:<26} {:>10}  {}",
            index + 1,
            runs.len(),
            scenario.name(),
            human(outcome.took),
            outcome.summary
        );
        let Some(failure) = outcome.failure else {
            passed += 1;
            continue;
        };
        let again = command(args, *scenario, *seed);
        println!(
            "      {}\n      logs: {}\n      repeat with: {again}",
            failure.reason,
            failure.logs.display()
        );
        failed.push(again);
        if args.fail_fast {
            break;
        }
    }
    println!(
        "\n{passed} passed, {} failed, {} skipped, {}",
        failed.len(),
        chosen - scenarios.len(),
        human(whole.elapsed())
    );
    if !failed.is_empty() {
        bail!(
            "{} of {} runs failed; repeat with:\n  {}",
            failed.len(),
            passed + failed.len(),
            failed.join("\n  ")
        );
    }
    if args.pictures {
        catalog::renew_pictures()?;
    }
    Ok(())
}

/// Returns [`Skipped`](xtask::skipped::Skipped) if this machine cannot run the scenario `name`.
pub(crate) fn check_tools(name: &str) -> anyhow::Result<()> {
    let scenario = Scenario::from_str(name, false).map_err(anyhow::Error::msg)?;
    Ok(scenario.check_tools()?)
}

async fn run_one(
    args: &ClusterTestArgs,
    binary: &Path,
    scenario: Scenario,
    seed: u64,
) -> anyhow::Result<Outcome> {
    let watch = Stopwatch::start();
    let wait = ui::spinner(format!("{} (seed {seed})", scenario.name()));
    let nodes = args.nodes.map_or(0, usize::from);
    let mut test = Test::new(
        binary,
        args.node_args,
        args.network,
        scenario,
        seed,
        nodes,
        wait.clone(),
    )?;
    let ended = test.run().await;
    wait.finish_and_clear();
    let failure = ended.err().map(|error| Failure {
        reason: format!("{error:#}"),
        logs: test.keep_directory(),
    });
    Ok(Outcome {
        took: watch.elapsed(),
        summary: test.summary(),
        failure,
    })
}

/// Returns the command that repeats this run.
fn command(args: &ClusterTestArgs, scenario: Scenario, seed: u64) -> String {
    let mut command = format!(
        "cargo xtask cluster-test --scenario {} --seed {seed}",
        scenario.name()
    );
    if let Some(nodes) = args.nodes {
        command.push_str(&format!(" --nodes {nodes}"));
    }
    if args.network != NetworkArg::Auto {
        command.push_str(&format!(" --network {}", args.network.name()));
    }
    command.push_str(&args.node_args.shown());
    command.push_str(&args.program.shown());
    command
}
