//! `cargo xtask migrate`: builds and runs the converter for data directories of format 1.
//!
//! The converter is the package in `xtask/migrate`. It replays the Raft log with the core of the
//! release that wrote it, which this task checks out from the history of the repository.

use std::ffi::OsString;
use std::path::{PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, ensure};
use clap::Args;
use xtask::harness::{FORMAT_1_RELEASE, check_out};
use xtask::workspace::{cargo, root};

/// The options of `cargo xtask migrate`.
#[derive(Args)]
pub(crate) struct MigrateArgs {
    /// The data directories of all nodes of one stopped cluster. They are only read.
    #[arg(value_name = "DATA_DIR", required_unless_present = "build_only")]
    directories: Vec<PathBuf>,
    /// The directory to create. It gets one data directory for each node, named after its id.
    #[arg(long, value_name = "NEW_DIR", required_unless_present = "build_only")]
    out: Option<PathBuf>,
    /// A member whose data directory is lost. Repeat it for each one.
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// Only build the converter, `target/debug/clusterkit-migrate`, which takes the same arguments.
    #[arg(long, conflicts_with_all = ["directories", "out", "without"])]
    build_only: bool,
}

pub(crate) fn run(args: &MigrateArgs) -> anyhow::Result<()> {
    let built = converter_cargo("build")?.status();
    let built = built.context("cannot run cargo")?;
    ensure!(built.success(), "the converter could not be built");
    let Some(out) = &args.out else { return Ok(()) };
    let mut command = converter_cargo("run")?;
    command.args(["--quiet", "--", "--out"]).arg(out);
    for node in &args.without {
        command.args(["--without", node]);
    }
    for directory in &args.directories {
        command.arg(absolute(directory)?);
    }
    let status = command.status().context("cannot run cargo")?;
    ensure!(
        status.success(),
        "the conversion failed; the data directories are unchanged"
    );
    Ok(())
}

/// Checks out the old release, and returns `cargo SUBCOMMAND` for the converter, in the target
/// directory of the workspace.
pub(crate) fn converter_cargo(subcommand: &str) -> anyhow::Result<Command> {
    let root = root()?;
    check_out(&root, FORMAT_1_RELEASE)?;
    let target = std::env::var_os("CARGO_TARGET_DIR");
    let target = target.unwrap_or_else(|| OsString::from(root.join("target")));
    let mut command = cargo();
    command.args([subcommand, "--locked", "--manifest-path"]);
    command.arg(root.join("xtask/migrate/Cargo.toml"));
    command.arg("--target-dir").arg(target);
    Ok(command)
}
