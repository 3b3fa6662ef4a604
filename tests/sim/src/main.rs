//! `clusterkit-sim`: runs the simulator over many seeds, or runs one seed and prints its trace.
//!
//! `cargo xtask sim` builds and starts it. `cli` has the options. `runner` spreads the
//! seeds over worker processes, which run this same binary. `planted` holds the table of bugs that
//! the simulator must find.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line program talks to its terminal"
)]

mod cli;
mod planted;
mod regressions;
mod runner;
mod scale;
mod worker;

use std::process::ExitCode;

use clap::Parser;
use clusterkit_sim::Level;
use tracing_subscriber::EnvFilter;

use crate::cli::Cli;

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.trace
        && let Ok(filter) = EnvFilter::try_from_default_env()
    {
        // No timestamps: they would be real time, and the trace already has the virtual time.
        let log = tracing_subscriber::fmt().without_time();
        log.with_env_filter(filter)
            .with_writer(std::io::stderr)
            .init();
    }
    let done = plant(cli.plant.as_deref()).and_then(|()| {
        if cli.hours.is_some() && cli.level() != Level::Core {
            return Err(String::from("--hours works only at the level `core`"));
        }
        if (cli.objects || cli.on_disk) && cli.level() != Level::Full {
            return Err(String::from(
                "--objects and --on-disk work only at the level `full`",
            ));
        }
        if cli.worker {
            worker::work(&cli).map(|()| true)
        } else if cli.scale {
            Ok(scale::run(&cli))
        } else if let Some(seed) = cli.seed {
            worker::show(&cli, seed)
        } else if cli.planted {
            planted::run(&cli)
        } else {
            runner::run(&cli)
        }
    });
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{} {error}", console::style("error:").red().bold());
            ExitCode::from(2)
        }
    }
}

/// Plants the bug called `name` in this process.
#[cfg(clusterkit_planted)]
fn plant(name: Option<&str>) -> Result<(), String> {
    let Some(name) = name else { return Ok(()) };
    if sim_lab::full::plant_in_kv(name) {
        return Ok(());
    }
    let bug = clusterkit_core::planted::Bug::from_name(name);
    let bug = bug.ok_or_else(|| format!("unknown bug `{name}`"))?;
    clusterkit_core::planted::plant(Some(bug));
    Ok(())
}

#[cfg(not(clusterkit_planted))]
fn plant(name: Option<&str>) -> Result<(), String> {
    match name {
        None => Ok(()),
        Some(name) => Err(format!(
            "cannot plant `{name}`: this build has no planted bugs; run `cargo xtask sim`"
        )),
    }
}
