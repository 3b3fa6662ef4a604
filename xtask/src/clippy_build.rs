//! Runs cargo on the libraries that the step `clippy` has checked, without checking them again.

use std::path::Path;
use std::process::Command;

use anyhow::Context;

use crate::workspace::cargo;

/// `-D warnings`, as `cargo clippy` passes it to its driver. With another value, cargo checks every member again.
const CLIPPY_ARGS: &str = "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__";

/// Returns `cargo check` or `cargo doc` for the workspace, with the variables that `cargo clippy` sets: cargo keeps
/// separate results for each wrapper of rustc.
pub(crate) fn cargo_as_clippy(subcommand: &str) -> anyhow::Result<Command> {
    let sysroot = Command::new("rustc").args(["--print", "sysroot"]).output();
    let sysroot = String::from_utf8(sysroot.context("cannot run rustc")?.stdout)?;
    let driver = Path::new(sysroot.trim_end()).join("bin/clippy-driver");
    let mut command = cargo();
    command.args([subcommand, "--workspace", "--locked"]);
    if driver.exists() {
        command
            .env("RUSTC_WORKSPACE_WRAPPER", driver)
            .env("CLIPPY_ARGS", CLIPPY_ARGS);
    }
    Ok(command)
}
