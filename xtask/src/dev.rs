//! `cargo xtask dev`: builds the CLI and `kv`, and runs them as a local cluster.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clap::{Args, ValueEnum};
use clusterkit_base::clock::Stopwatch;
use serde_json::Value;
use xtask::harness::{ControlPlane, Etcd, ProgramArgs};
use xtask::kv::Records;
use xtask::os::{self, Signal};
use xtask::runtime;
use xtask::skew::{self, Skew};

/// The base port of the clusters that [`check_three_nodes`] starts. It is above the ports of a
/// developer's own cluster.
const CHECK_PORT: u16 = 28_200;
/// The base port of `clusterkit dev`.
const DEFAULT_PORT: u32 = 28_000;
/// How long one node's keys stay hot under `--load`.
const HOT_FOR: Duration = Duration::from_secs(60);
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(120);
/// Ctrl-C reaches `clusterkit dev` too, and a second signal would make it kill its nodes. So a
/// signal is forwarded only if `clusterkit dev` still runs after this time.
const FORWARD_AFTER: Duration = Duration::from_secs(3);

/// Options of `cargo xtask dev`.
#[derive(Args)]
pub(crate) struct DevArgs {
    /// The control plane of the cluster.
    #[arg(long, value_enum, default_value = "raft")]
    control_plane: ControlPlane,
    /// Write hot keys that are all on one node, and let the cluster balance them. Every minute
    /// another node gets hot.
    #[arg(long)]
    load: bool,
    /// Options of `clusterkit dev`, such as `--nodes 5`, `--zones a,b`, `--port 29000` or
    /// `--keep DIR`.
    #[arg(allow_hyphen_values = true, value_name = "OPTION")]
    options: Vec<String>,
}

impl DevArgs {
    /// Returns the control plane, and the options of `clusterkit dev`. Once clap has seen one of
    /// these options, it treats a later `--control-plane` as one of them too.
    fn split(&self) -> anyhow::Result<(ControlPlane, Vec<&str>)> {
        let mut control_plane = self.control_plane;
        let mut options = Vec::new();
        let mut words = self.options.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let value = match word.split_once('=') {
                Some(("--control-plane", value)) => value,
                None if word == "--control-plane" => words.next().unwrap_or_default(),
                None if word == "--load" => continue,
                _ => {
                    options.push(word);
                    continue;
                }
            };
            control_plane = ControlPlane::from_str(value, true)
                .map_err(|_| anyhow!("--control-plane is `{value}`, but must be raft or etcd"))?;
        }
        Ok((control_plane, options))
    }

    /// Returns the address of the first node if `--load` is given.
    fn loaded(&self) -> Option<String> {
        let words = self.options.iter().flat_map(|option| option.split('='));
        let port = words.skip_while(|word| *word != "--port").nth(1);
        let port = port
            .and_then(|text| text.trim().parse::<u32>().ok())
            .unwrap_or(DEFAULT_PORT);
        let has_load = self.load || self.options.iter().any(|option| option == "--load");
        has_load.then(|| format!("127.0.0.1:{}", port + 1))
    }
}

/// Runs `clusterkit dev`, and exits with its exit code. On Raft and without a load,
/// `clusterkit dev` replaces this process.
pub(crate) fn run(args: &DevArgs) -> anyhow::Result<()> {
    let (control_plane, options) = args.split()?;
    if control_plane == ControlPlane::Etcd {
        Etcd::check_installed()?;
        ensure!(
            !options.iter().any(|option| option.starts_with("--keep")),
            "--keep needs an etcd that outlives the cluster: set CLUSTERKIT_ETCD instead of \
             --control-plane etcd"
        );
    }
    let cli = build("clusterkit")?;
    let kv = build("kv")?;
    let mut dev = Command::new(&cli);
    dev.arg("dev").args(options).arg("--").arg(kv);
    let loaded = args.loaded();
    if loaded.is_some() {
        let options = skew::OPTIONS
            .into_iter()
            .chain([("CLUSTERKIT_BALANCE", "primaries")]);
        dev.envs(options.filter(|variable| std::env::var_os(variable.0).is_none()));
    } else if control_plane == ControlPlane::Raft {
        return Err(xtask_launcher::exec(&mut dev))
            .with_context(|| format!("cannot run {}", cli.display()));
    }
    let etcd = if control_plane == ControlPlane::Etcd {
        Some(start_etcd(&mut dev))
    } else {
        None
    };
    let etcd = etcd.transpose()?;
    let status = supervise(dev, loaded.as_deref());
    drop(etcd);
    std::process::exit(status?.code().unwrap_or(1))
}

/// Makes the nodes of the cluster at `seed` hot, one after the other. Never returns.
async fn load(seed: &str) {
    for turn in 0..usize::MAX {
        let Ok(records) = Records::connect(&[seed.to_owned()]).await.map(Arc::new) else {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        let primaries = (0..1_000).filter_map(|number| records.locate(&number.to_string()).1);
        let nodes = Vec::from_iter(BTreeSet::from_iter(primaries));
        let Some(node) = nodes.iter().cycle().nth(turn) else {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        println!(
            "load    new hot keys on {node}: watch http://{seed}/ui/ or `clusterkit load --watch`"
        );
        let _writers = Skew::start(&records, node);
        tokio::time::sleep(HOT_FOR).await;
    }
}

/// Starts the etcd on which `dev` is to run.
fn start_etcd(dev: &mut Command) -> anyhow::Result<Etcd> {
    // From here on, a signal does not end this process before it has stopped etcd.
    let etcd = runtime::run(async { Etcd::start() })?;
    let urls = etcd.urls();
    println!("etcd    {urls}");
    for (name, _) in std::env::vars_os() {
        // These inherited variables are meant for another etcd.
        if name.to_string_lossy().starts_with("CLUSTERKIT_ETCD_") {
            dev.env_remove(name);
        }
    }
    dev.env("CLUSTERKIT_ETCD", urls);
    dev.env("CLUSTERKIT_ETCD_PREFIX", "/clusterkit/dev/");
    Ok(etcd)
}

/// Runs `dev` until it exits. If `seed` is given, a load is sent to the cluster at that address.
fn supervise(mut dev: Command, seed: Option<&str>) -> anyhow::Result<ExitStatus> {
    let mut dev = dev.spawn().context("cannot run `clusterkit dev`")?;
    let mut wait = async |timeout: Duration| {
        let watch = Stopwatch::start();
        while dev.try_wait()?.is_none() && watch.elapsed() < timeout {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    };
    let running = async {
        tokio::select! {
            ended = wait(Duration::MAX) => ended,
            () = load(seed.unwrap_or_default()), if seed.is_some() => Ok(()),
        }
    };
    if runtime::run(running).is_err() {
        // A second signal only ends the wait.
        let _ = runtime::run(wait(FORWARD_AFTER));
    }
    if dev.try_wait()?.is_none() {
        os::send(dev.id(), Signal::Terminate)?;
    }
    Ok(dev.wait()?)
}

/// Checks that `cargo xtask dev` runs a cluster on `control_plane`.
pub(crate) fn check(control_plane: ControlPlane) -> anyhow::Result<()> {
    let cli = build("clusterkit")?;
    // Built here, so that compiling does not count against the timeout.
    build("kv")?;
    let mut xtask = xtask::workspace::cargo();
    check_three_nodes(&cli, xtask.arg("xtask"), control_plane, None)
}

/// Runs the subcommand `dev` of `launcher`, and checks with `cli` that three nodes form a cluster
/// and shut down cleanly.
pub(crate) fn check_three_nodes(
    cli: &Path,
    launcher: &mut Command,
    control_plane: ControlPlane,
    application: Option<&Path>,
) -> anyhow::Result<()> {
    with_three_nodes(cli, launcher, control_plane, application, |_, _| Ok(()))
}

/// Like [`check_three_nodes`], but also runs `test` on the healthy cluster. `test` gets the
/// standard input of `dev`, and the addresses of the nodes.
pub(crate) fn with_three_nodes(
    cli: &Path,
    launcher: &mut Command,
    control_plane: ControlPlane,
    application: Option<&Path>,
    test: impl FnOnce(&mut ChildStdin, &[String]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let addresses = [1, 2, 3].map(|node| format!("127.0.0.1:{}", CHECK_PORT + node));
    launcher.args(["dev", "--port", &CHECK_PORT.to_string()]);
    launcher.env_remove("CLUSTERKIT_ETCD");
    if control_plane == ControlPlane::Etcd {
        launcher.args(["--control-plane", "etcd"]);
    }
    if let Some(application) = application {
        launcher.arg("--").arg(application);
    }
    let mut dev = launcher.stdin(Stdio::piped()).spawn()?;
    let watch = Stopwatch::start();
    let formed = loop {
        let status = Command::new(cli)
            .args(["status", "--wait", "healthy", "--for", "200ms"])
            .args(["--format", "json", "--timeout", "5s", "--connect"])
            .arg(&addresses[0])
            .output();
        let status = status.ok().filter(|output| output.status.success());
        let status = status.and_then(|output| serde_json::from_slice(&output.stdout).ok());
        if status.is_some_and(|status| has_three_nodes(&status, control_plane)) {
            break true;
        }
        if watch.elapsed() > BOOTSTRAP_TIMEOUT || dev.try_wait()?.is_some() {
            break false;
        }
    };
    let mut input = dev.stdin.take().context("`dev` has no input")?;
    let tested = formed.then(|| test(&mut input, &addresses));
    // This fails only if the process has exited, which its status reports.
    let _ = input.write_all(b"q\n");
    drop(input);
    let exit = dev.wait()?;
    ensure!(exit.success(), "`dev` ended with {exit}");
    tested.with_context(|| format!("no three nodes within {BOOTSTRAP_TIMEOUT:?}"))?
}

/// Returns whether the document `/v1/status` shows three nodes that use `control_plane`.
fn has_three_nodes(status: &Value, control_plane: ControlPlane) -> bool {
    status["nodes"]["up"] == 3
        && match control_plane {
            ControlPlane::Raft => status["quorum"]["up"] == 3,
            ControlPlane::Etcd => status["control_plane"]["name"] == "etcd",
        }
}

fn build(binary: &str) -> anyhow::Result<PathBuf> {
    ProgramArgs::of(false, None).prepare_program(binary)
}
