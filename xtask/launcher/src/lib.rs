//! The calls of cargo that the launcher (`main.rs`) and `xtask` share.
#![allow(
    clippy::print_stderr,
    reason = "a command-line program talks to its terminal"
)]

pub mod suite;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, io};

/// Returns a command that runs the cargo that started this program.
pub fn cargo() -> Command {
    let path = env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut command = Command::new(path);
    // Cargo describes a package to this program in these variables. The build script of `ring`
    // depends on them, so another cargo that sees them would compile `ring` and every crate above
    // it again.
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    if env::var_os("RUSTFLAGS").is_some() {
        command.env("RUSTFLAGS", rustflags());
    }
    command
}

/// Returns the variable `RUSTFLAGS`, with the flag from `.cargo/config.toml` added. Cargo ignores
/// the flags in that file when the variable is set.
fn rustflags() -> String {
    let mut flags = env::var("RUSTFLAGS").unwrap_or_default();
    if !flags.contains("tokio_unstable") {
        flags.push_str(" --cfg tokio_unstable");
    }
    flags
}

/// Returns a command that builds and starts the simulator. Its planted bugs are compiled, but stay
/// off without `--plant`.
pub fn simulator() -> Command {
    let mut cargo = cargo();
    cargo.args(["run", "--profile=sim", "--package=sim-lab", "--"]);
    cargo.env("RUSTFLAGS", rustflags() + " --cfg clusterkit_planted");
    cargo
}

/// Returns cargo's options that undo the optimisations and assertions with which the workspace
/// builds some crates for its tests.
pub fn unoptimised() -> io::Result<Vec<String>> {
    let manifest = std::fs::read_to_string(root()?.join("Cargo.toml"))?;
    let optimised = manifest
        .lines()
        .filter_map(|line| line.split_once(".opt-level = "));
    let settings = optimised.map(|(name, _)| format!("package.{name}.opt-level=0"));
    let assertions = [
        "debug-assertions=false",
        "package.openraft.debug-assertions=false",
    ];
    let settings = settings.chain(assertions.map(String::from));
    Ok(settings
        .map(|setting| format!("--config=profile.dev.{setting}"))
        .collect())
}

/// Runs `command` in the root of the workspace, with its output on the terminal.
pub fn run_command(command: &mut Command) -> io::Result<()> {
    let program = Path::new(command.get_program()).file_name();
    let words = program.into_iter().chain(command.get_args());
    let line = Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ");
    eprintln!("$ {line}");
    match command.current_dir(root()?).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(io::Error::other(format!("`{line}` ended with {status}"))),
        Err(error) => Err(io::Error::other(format!("cannot run `{line}`: {error}"))),
    }
}

/// Replaces this process by `command`, or on Windows exits with its exit code. Returns only if it
/// cannot start.
pub fn exec(command: &mut Command) -> io::Error {
    #[cfg(unix)]
    return std::os::unix::process::CommandExt::exec(command);
    #[cfg(not(unix))]
    match command.status() {
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(error) => error,
    }
}

/// Returns the command for `line`, whose words are separated by spaces.
pub fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = match words.next() {
        Some("cargo") => cargo(),
        program => Command::new(program.unwrap_or_default()),
    };
    command.args(words);
    command
}

/// Returns whether the command `probe` succeeds.
pub fn works(probe: &str) -> bool {
    let mut command = command(probe);
    let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// Returns the root directory of the workspace.
pub fn root() -> io::Result<PathBuf> {
    let package =
        env::var("CARGO_MANIFEST_DIR").unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    let mut directories = Path::new(&package).ancestors();
    let root = directories.find(|directory| directory.join("xtask/launcher").is_dir());
    let root =
        root.ok_or_else(|| io::Error::other(format!("{package} is outside the workspace")))?;
    Ok(root.to_owned())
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
            assert!(
                removed.iter().any(|variable| variable == name),
                "{name}: {removed:?}"
            );
        }
    }
}
