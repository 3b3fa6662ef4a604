//! `cargo xtask dev`: builds the CLI and `kv`, and runs them as a local cluster.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;

use crate::clock::Stopwatch;
use crate::harness::ProgramArgs;

/// The base port of the clusters that [`check_three_nodes`] starts: above those of a developer's own cluster.
const CHECK_PORT: u16 = 28_200;
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(120);

/// Options of `cargo xtask dev`.
#[derive(Args)]
pub(crate) struct DevArgs {
    /// Options of `clusterkit dev`, such as `--nodes 5`, `--zones a,b`, `--port 29000` or `--keep DIR`.
    #[arg(allow_hyphen_values = true, value_name = "OPTION")]
    options: Vec<String>,
}

/// Replaces this process with `clusterkit dev`, so that signals and the exit code are its own.
pub(crate) fn run(args: &DevArgs) -> anyhow::Result<()> {
    let (cli, kv) = (build("clusterkit")?, build("kv")?);
    let mut dev = Command::new(&cli);
    dev.arg("dev").args(&args.options).arg("--").arg(kv);
    Err(dev.exec()).with_context(|| format!("cannot run {}", cli.display()))
}

/// Checks that `cargo xtask dev` runs a cluster.
pub(crate) fn check() -> anyhow::Result<()> {
    let cli = build("clusterkit")?;
    // Built here, so that compiling does not count against the timeout.
    build("kv")?;
    check_three_nodes(&cli, crate::workspace::cargo().arg("xtask"), None)
}

/// Runs the subcommand `dev` of `launcher`, and checks with `cli` that three nodes vote and shut down cleanly.
pub(crate) fn check_three_nodes(
    cli: &Path,
    launcher: &mut Command,
    application: Option<&Path>,
) -> anyhow::Result<()> {
    launcher.args(["dev", "--port", &CHECK_PORT.to_string()]);
    if let Some(application) = application {
        launcher.arg("--").arg(application);
    }
    let mut dev = launcher.stdin(Stdio::piped()).spawn()?;
    let watch = Stopwatch::start();
    let formed = loop {
        let status = Command::new(cli)
            .args(["status", "--wait", "healthy", "--for", "200ms"])
            .args(["--timeout", "5s", "--connect"])
            .arg(format!("127.0.0.1:{}", CHECK_PORT + 1))
            .output();
        if status.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains("3 of 3 voters up")) {
            break true;
        }
        if watch.elapsed() > BOOTSTRAP_TIMEOUT || dev.try_wait()?.is_some() {
            break false;
        }
    };
    // This fails only if the process has exited, which its status reports.
    let _ = dev.stdin.take().map(|mut input| input.write_all(b"q\n"));
    let exit = dev.wait()?;
    ensure!(exit.success(), "`dev` ended with {exit}");
    ensure!(formed, "no three voters within {BOOTSTRAP_TIMEOUT:?}");
    Ok(())
}

fn build(binary: &str) -> anyhow::Result<PathBuf> {
    ProgramArgs::of(false, None).prepare_program(binary)
}
