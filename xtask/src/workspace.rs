//! This workspace: its root directory, its files, and the cargo that builds it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use console::style;
use serde_json::Value;

/// With an example among the targets, cargo resolves features as for the tests, and reuses their build.
pub(crate) const AS_IN_TESTS: [&str; 2] = ["--example", "service"];

/// Returns a command that runs the cargo that started this program.
pub(crate) fn cargo() -> Command {
    let path = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut command = Command::new(path);
    // Cargo describes the package `xtask` to this program in these variables. The build script of `ring` depends on
    // them, so another cargo that sees them would compile `ring` and every crate above it again.
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs cargo with these arguments and variables, as [`run_command`] does.
pub(crate) fn run_cargo(args: &[&str], env: &[(&str, &str)]) -> anyhow::Result<()> {
    run_command(cargo().args(args).envs(env.iter().copied()))
}

/// Runs `command` in the root of the workspace, with its output on the terminal.
pub(crate) fn run_command(command: &mut Command) -> anyhow::Result<()> {
    let program = Path::new(command.get_program()).file_name();
    let words = program.into_iter().chain(command.get_args());
    let line = Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ");
    println!("{}", style(format!("$ {line}")).dim());
    let status = command.current_dir(root()?).status();
    let status = status.with_context(|| format!("cannot run `{line}`"))?;
    ensure!(status.success(), "`{line}` ended with {status}");
    Ok(())
}

/// Returns what `cargo metadata` says about the members of the workspace.
pub(crate) fn metadata(root: &Path) -> anyhow::Result<Value> {
    let output = cargo()
        .args(["metadata", "--no-deps", "--format-version", "1", "--locked"])
        .current_dir(root)
        .output()
        .context("cannot run cargo metadata")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cargo metadata: {}", errors.trim());
    serde_json::from_slice(&output.stdout).context("cargo metadata wrote no JSON")
}

/// Returns the root directory of the workspace.
pub(crate) fn root() -> anyhow::Result<PathBuf> {
    let manifest = std::env::var("CARGO_MANIFEST_DIR")
        .unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    let root = PathBuf::from(manifest).parent().map(PathBuf::from);
    root.context("xtask's manifest has no parent directory")
}

/// The set of files to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Files {
    /// Files that git tracks.
    Tracked,
    /// Also new files that git does not ignore.
    NotIgnored,
}

/// Lists the files of the repository as git knows them. Without git, lists all files.
pub(crate) fn files(root: &Path, which: Files) -> anyhow::Result<Vec<String>> {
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

/// Lists the files below `root` in order, without those of builds, git and nodes.
pub(crate) fn walk(root: &Path) -> anyhow::Result<Vec<String>> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_cargo_does_not_see_the_description_of_this_package() {
        let removed: Vec<_> = cargo()
            .get_envs()
            .filter(|(_, value)| value.is_none())
            .map(|(name, _)| name.to_owned())
            .collect();
        for name in ["CARGO_PKG_NAME", "CARGO_MANIFEST_DIR"] {
            assert!(removed.iter().any(|it| it == name), "{name}: {removed:?}");
        }
    }
}
