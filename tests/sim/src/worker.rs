//! Runs seeds in this process: either many seeds, with one line of output each for the runner, or
//! one seed with its trace.

use std::io::Read as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use clusterkit_base::tasks::panic_message;
use clusterkit_sim::{FaultSchedule, Level, RunOptions, SeedOutcome, SeedReport, Violation};

use crate::cli::Cli;

/// Runs `seed` at the level of `cli`.
fn run(cli: &Cli, seed: u64, options: &RunOptions) -> Result<SeedReport, String> {
    match cli.level() {
        Level::Core if cli.external_log => {
            Ok(sim_lab::core_level::run_with_external_log(seed, options))
        }
        Level::Core => {
            let mut report = sim_lab::core_level::run(seed, options);
            sim_lab::balancing::run_after(&mut report.outcome);
            Ok(report)
        }
        Level::Full if cli.objects => {
            Ok(sim_lab::full::run_objects(seed, options, cli.external_log))
        }
        Level::Full if cli.on_disk => {
            Ok(sim_lab::full::run_on_disk(seed, options, cli.external_log))
        }
        Level::Full if cli.external_log => Ok(sim_lab::full::run_on_etcd(seed, options)),
        Level::Full => Ok(sim_lab::full::run(seed, options)),
    }
}

/// Runs `seed` and turns a panic into a violation.
fn outcome(cli: &Cli, seed: u64, options: &RunOptions) -> Result<SeedOutcome, String> {
    let caught = catch_unwind(AssertUnwindSafe(|| run(cli, seed, options)));
    match caught {
        Ok(report) => report.map(|report| report.outcome),
        Err(panic) => {
            let message = format!("panicked: {}", panic_message(panic.as_ref()));
            let violation = Violation::new("nothing-panics", message, Duration::ZERO);
            Ok(SeedOutcome::new(
                seed,
                cli.level(),
                Some(violation),
                Duration::ZERO,
                0,
            ))
        }
    }
}

/// Runs the requested seeds and prints one line for each.
pub(crate) fn work(cli: &Cli) -> Result<(), String> {
    let options = options(cli)?;
    for seed in cli.from..cli.from.saturating_add(cli.seeds) {
        println!("{}", outcome(cli, seed, &options)?);
    }
    Ok(())
}

/// Runs one seed and prints its trace, faults and result. Returns true if every invariant held.
pub(crate) fn show(cli: &Cli, seed: u64) -> Result<bool, String> {
    let options = options(cli)?;
    let report = run(cli, seed, &options)?;
    for line in report.trace.lines() {
        println!("{line}");
    }
    println!("\nfaults of seed {seed}:\n{}", report.faults);
    let outcome = &report.outcome;
    let seconds = outcome.virtual_time.as_secs_f64();
    let hash = outcome.trace_hash;
    let steps = report.trace.steps();
    println!("{seconds:.3} virtual seconds, {steps} steps, trace hash {hash:016x}");
    for (checker, cause) in &outcome.checks.skipped {
        println!("skipped: {checker}, because of {cause}");
    }
    println!("checks: {}", outcome.open_checks);
    match &outcome.violation {
        None => println!("every invariant held"),
        Some(violation) => println!("violation: {violation}"),
    }
    Ok(outcome.violation.is_none())
}

/// Returns the faults that `seed` draws, or `None` if its run panics.
pub(crate) fn faults(cli: &Cli, seed: u64) -> Option<FaultSchedule> {
    let options = RunOptions {
        nodes: cli.nodes,
        hours: cli.hours,
        ..RunOptions::default()
    };
    let caught = catch_unwind(AssertUnwindSafe(|| run(cli, seed, &options)));
    caught.ok()?.ok().map(|report| report.faults)
}

/// Returns the run options of the command line.
fn options(cli: &Cli) -> Result<RunOptions, String> {
    let mut faults = None;
    if cli.faults {
        let mut text = String::new();
        let read = std::io::stdin().read_to_string(&mut text);
        read.map_err(|error| format!("standard input: {error}"))?;
        faults = Some(text.parse().map_err(|error| format!("{error}"))?);
    }
    Ok(RunOptions {
        nodes: cli.nodes,
        hours: cli.hours,
        faults,
        trace: cli.trace,
    })
}
