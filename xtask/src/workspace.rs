//! This workspace: its root directory, its files, and the cargo that builds it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;
pub use xtask_launcher::{cargo, root};

/// The command line of pytest, with options that keep it from leaving files in the workspace.
pub const PYTEST: &str = "python3 -B -m pytest -q -p no:cacheprovider";

/// Runs `command` in the root of the workspace, with its output on the terminal.
pub fn run_command(command: &mut Command) -> anyhow::Result<()> {
    Ok(xtask_launcher::run_command(command)?)
}

/// Returns what `cargo metadata` says about the members of the workspace.
pub fn metadata() -> anyhow::Result<Value> {
    let output = cargo_output(&["metadata", "--no-deps", "--format-version", "1", "--locked"])?;
    serde_json::from_str(&output).context("cargo metadata wrote no JSON")
}

/// Runs cargo in the root of the workspace, and returns its output.
pub fn cargo_output(args: &[&str]) -> anyhow::Result<String> {
    output_of(cargo().args(args).current_dir(root()?))
}

/// Runs `command`, and returns its output.
pub fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output();
    let output = output.with_context(|| format!("cannot run {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}", errors.trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// The set of files to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// Files that git tracks.
    Tracked,
    /// Also new files that git does not ignore.
    NotIgnored,
}

/// Lists the files of the repository as git knows them. Without git, lists all files.
pub fn files(root: &Path, which: Files) -> anyhow::Result<Vec<String>> {
    let mut command = Command::new("git");
    command.args(["ls-files", "-z", "--cached"]);
    if which == Files::NotIgnored {
        command.args(["--others", "--exclude-standard"]);
    }
    let git = command.current_dir(root).output();
    let mut files: Vec<String> = match git {
        Ok(output) if output.status.success() && !output.stdout.is_empty() => output
            .stdout
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
            .map(|name| String::from_utf8_lossy(name).into_owned())
            .collect(),
        _ => walk(root)?,
    };
    files.sort();
    files.dedup();
    Ok(files)
}

/// Lists the files below `root` in order, except for the directories of builds, of git and of
/// nodes' data.
pub fn walk(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    walk_below(root, root, &mut found)?;
    found.sort();
    Ok(found)
}

fn walk_below(root: &Path, directory: &Path, found: &mut Vec<String>) -> anyhow::Result<()> {
    let entries =
        std::fs::read_dir(directory).with_context(|| format!("{}", directory.display()))?;
    for entry in entries {
        let path: PathBuf = entry?.path();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if path.is_dir() {
            if name != "target" && name != ".git" && name != "clusterkit-data" {
                walk_below(root, &path, found)?;
            }
        } else if let Ok(relative) = path.strip_prefix(root) {
            found.push(relative.to_string_lossy().into_owned());
        }
    }
    Ok(())
}
