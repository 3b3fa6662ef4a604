//! Runs the lints so that a warning fails them, and lets rustdoc reuse the libraries that clippy
//! has checked.

use std::path::Path;
use std::process::Command;

use anyhow::Context;
use xtask::workspace::{cargo, run_command};

/// Runs a command of cargo, which fails if it prints a warning about the workspace.
pub(crate) fn deny_warnings(command: &mut Command) -> anyhow::Result<()> {
    run_command(command.env("CARGO_BUILD_WARNINGS", "deny"))
}

/// Returns `cargo check` or `cargo doc` for the workspace, with the variables that `cargo clippy`
/// sets: cargo keeps separate results for each wrapper of rustc.
pub(crate) fn cargo_as_clippy(subcommand: &str) -> anyhow::Result<Command> {
    let sysroot = Command::new("rustc").args(["--print", "sysroot"]).output();
    let sysroot = String::from_utf8(sysroot.context("cannot run rustc")?.stdout)?;
    let driver = Path::new(sysroot.trim_end()).join("bin/clippy-driver");
    let mut command = cargo();
    command.args([subcommand, "--workspace", "--locked"]);
    if driver.exists() {
        command
            .env("RUSTC_WORKSPACE_WRAPPER", driver)
            .env("CLIPPY_ARGS", "");
    }
    Ok(command)
}
