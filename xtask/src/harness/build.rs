//! Builds the binaries that the nodes run, with cargo, and returns their paths.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;

use crate::ui::headline;
use crate::workspace::{cargo, root};

/// The binary that the nodes run.
#[derive(Args)]
pub struct ProgramArgs {
    /// Build the nodes in release mode.
    #[arg(long)]
    release: bool,
    /// Run this binary instead of building one.
    #[arg(long, value_name = "PATH", conflicts_with = "release")]
    program: Option<PathBuf>,
}

impl ProgramArgs {
    /// Returns the options for a release or debug build, or for the given `program`.
    pub const fn of(release: bool, program: Option<PathBuf>) -> Self {
        Self { release, program }
    }

    /// Builds `kv`, as [`Self::prepare_program`] does.
    pub fn prepare(&self) -> anyhow::Result<PathBuf> {
        self.prepare_program("kv")
    }

    /// Builds the example `name`, with the output of cargo on the terminal, and returns its path.
    pub fn prepare_program(&self, name: &str) -> anyhow::Result<PathBuf> {
        if let Some(program) = &self.program {
            return std::path::absolute(program)
                .with_context(|| format!("cannot find {}", program.display()));
        }
        headline("build");
        let options: &[&str] = if self.release { &["--release"] } else { &[] };
        build(&root()?, name, options)
    }

    /// Returns the options as text, to repeat the command.
    pub fn shown(&self) -> String {
        match &self.program {
            Some(program) => format!(" --program {}", program.display()),
            None if self.release => " --release".to_owned(),
            None => String::new(),
        }
    }
}

/// Builds `program` in release mode, optimised for size.
pub fn build_small(program: &str) -> anyhow::Result<PathBuf> {
    headline("build");
    build(&root()?, program, &["--profile", "small"])
}

/// Builds `program`, one of the examples of the workspace in `workspace`, with these further
/// options of cargo.
pub(super) fn build(workspace: &Path, program: &str, options: &[&str]) -> anyhow::Result<PathBuf> {
    build_target(
        workspace,
        "--bin",
        program,
        &[&["--workspace"], options].concat(),
    )
}

/// Like [`build`], for a debug build that can share no library with the tests. It compiles only the
/// features that the packages in `options` need, and optimises nothing, which saves a third of the
/// time.
pub(super) fn build_apart(
    workspace: &Path,
    program: &str,
    options: &[&str],
) -> anyhow::Result<PathBuf> {
    let unoptimised = xtask_launcher::unoptimised()?;
    let mut options = options.to_vec();
    options.extend(unoptimised.iter().map(String::as_str));
    build_target(workspace, "--bin", program, &options)
}

/// Builds the cargo example `name`, with these further options of cargo.
pub fn build_example(name: &str, options: &[&str]) -> anyhow::Result<PathBuf> {
    build_target(
        &root()?,
        "--example",
        name,
        &[&["--workspace"], options].concat(),
    )
}

fn build_target(
    workspace: &Path,
    kind: &str,
    program: &str,
    options: &[&str],
) -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    command
        .args(["build", "--locked", kind, program])
        .arg("--message-format=json-render-diagnostics")
        .args(options)
        .current_dir(workspace)
        .stdout(Stdio::piped());
    let mut build = command.spawn().context("cannot run cargo build")?;
    let mut found = None;
    if let Some(messages) = build.stdout.take() {
        for line in BufReader::new(messages).lines() {
            let line = line.context("cannot read the output of cargo")?;
            found = executable(program, &line).or(found);
        }
    }
    let status = build.wait().context("cannot wait for cargo build")?;
    if !status.success() {
        bail!("`cargo build {kind} {program}` exited with {status}");
    }
    found.with_context(|| format!("cargo built no binary called {program}"))
}

/// Parses one JSON message of cargo. Returns the path if the message is about `program`.
fn executable(program: &str, line: &str) -> Option<PathBuf> {
    let message: Value = serde_json::from_str(line).ok()?;
    let is_ours = message["reason"] == "compiler-artifact"
        && message["target"]["name"] == program
        && message["target"]["kind"]
            .as_array()?
            .iter()
            .any(|kind| kind == "bin" || kind == "example");
    if is_ours {
        message["executable"].as_str().map(PathBuf::from)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_is_found_among_the_messages() {
        let message = |name: &str, kind: &str| {
            format!(
                r#"{{"reason":"compiler-artifact","target":{{"name":"{name}","kind":["{kind}"]}},"executable":"target/debug/{name}"}}"#
            )
        };
        assert_eq!(
            executable("kv", &message("kv", "bin")),
            Some(PathBuf::from("target/debug/kv"))
        );
        assert_eq!(executable("kv", &message("embed", "bin")), None);
        assert_eq!(executable("kv", &message("kv", "lib")), None);
        assert_eq!(executable("kv", "   Compiling kv"), None);
    }
}
