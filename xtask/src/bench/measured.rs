//! [`Measured`]: the binary that a bench measures, and the format of the results.

use std::path::PathBuf;

use clap::Args;

use crate::harness::{NodeArgs, ProgramArgs};

/// Options that all benches of whole clusters have.
#[derive(Args)]
pub(super) struct Measured {
    /// Print the results as one JSON object on the last line.
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) node_args: NodeArgs,
    /// Measure a debug build instead of the release build.
    #[arg(long)]
    debug: bool,
    /// Measure the binary at this path.
    #[arg(long, value_name = "PATH", conflicts_with = "debug")]
    program: Option<PathBuf>,
}

impl Measured {
    /// Builds the binary to measure, and returns its path.
    pub(super) fn prepare(&self) -> anyhow::Result<PathBuf> {
        ProgramArgs::of(!self.debug, self.program.clone()).prepare()
    }
}
