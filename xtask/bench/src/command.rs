//! [`CommandArgs`]: the options that all subcommands have, and the output before and after every
//! measurement, which the `report` uses too.

use std::path::{Path, PathBuf};

use clap::Args;
use clusterkit_base::clock::Stopwatch;
use serde_json::Value;
use xtask::harness::{NodeArgs, ProgramArgs};
use xtask::times::human;

use super::machine::{Machine, load};

#[derive(Args)]
pub(crate) struct CommandArgs {
    /// Print the results as one JSON object on the last line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(crate) node_args: NodeArgs,
    /// Measure a debug build instead of the release build.
    #[arg(long)]
    debug: bool,
    /// Measure the binary at this path.
    #[arg(long, value_name = "PATH", conflicts_with = "debug")]
    program: Option<PathBuf>,
}

impl CommandArgs {
    /// Builds `kv`, and runs `measure` on it.
    pub(crate) fn run(
        &self,
        measure: impl FnOnce(&Path) -> anyhow::Result<Value>,
    ) -> anyhow::Result<()> {
        let binary = ProgramArgs::of(!self.debug, self.program.clone()).prepare()?;
        framed(self.json, |_| measure(&binary))
    }
}

/// Describes the machine before and after `measure`, which prints its tables and returns the same
/// results as JSON.
pub(crate) fn framed(
    prints_json: bool,
    measure: impl FnOnce(&Machine) -> anyhow::Result<Value>,
) -> anyhow::Result<()> {
    let machine = Machine::describe()?;
    println!("\n{machine}\n");
    let watch = Stopwatch::start();
    let document = measure(&machine)?;
    println!("\n{}; load {} at the end", human(watch.elapsed()), load());
    if prints_json {
        println!("{document}");
    }
    Ok(())
}
