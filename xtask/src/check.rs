//! `cargo xtask test`: runs the checks of the repository in order, with a summary.
//!
//! `tidy` has the rules that are special to this repository. `cluster-test` runs real clusters.

mod summary;

use std::process::Command;

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use clusterkit_base::clock::Stopwatch;
use console::style;
use xtask::harness::{ControlPlane, Etcd, ProgramArgs};
use xtask::skipped::{Skipped, needs};
use xtask::times::human;
use xtask::workspace::{self, PYTEST, run_command};
use xtask_launcher::command;
use xtask_launcher::suite::{self, MIGRATED, OUTSIDE, Tests};

use crate::clippy_build::{cargo_as_clippy, deny_warnings};
use crate::migrate::converter_cargo;
use crate::platforms::target::Target;
use crate::platforms::{dist, emulated};
use crate::{compat, dev, features, packages, tidy, weight};
use summary::{Incomplete, Report, summarize};

/// Options of `cargo xtask test`.
#[derive(Args)]
pub(crate) struct TestArgs {
    /// Run only this step (repeatable).
    #[arg(long = "step", value_enum)]
    steps: Vec<Step>,
    /// Run every step: also lints, the compatibility check, clusters of real processes, external
    /// tools and long runs.
    #[arg(long, conflicts_with = "steps")]
    full: bool,
    /// Stop at the first step that fails.
    #[arg(long)]
    fail_fast: bool,
    /// Fail a step that is skipped, wholly or in part.
    #[arg(long)]
    deny_skips: bool,
    /// With --deny-skips: the steps that may still be skipped.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        value_name = "STEPS",
        requires = "deny_skips",
        hide_possible_values = true
    )]
    may_skip: Vec<Step>,
    /// Run only the tests of this package, on the libraries that are built already.
    #[arg(short, long, conflicts_with_all = ["steps", "full", "fail_fast", "deny_skips"])]
    package: Option<String>,
    /// With --package: build and run only the unit tests of its library.
    #[arg(long, requires = "package")]
    lib: bool,
    /// With --package: run only the tests whose names contain one of these.
    #[arg(requires = "package", value_name = "FILTER")]
    filters: Vec<String>,
}

impl TestArgs {
    /// Turns the `result` of `step` into a failure if the step was skipped and `--deny-skips`
    /// forbids that.
    fn deny_skip(&self, step: Step, result: anyhow::Result<()>) -> anyhow::Result<()> {
        let is_denied = self.deny_skips && !self.may_skip.contains(&step);
        match result {
            Err(error) if is_denied && (error.is::<Skipped>() || error.is::<Incomplete>()) => {
                bail!("--deny-skips forbids this skip: {error:#}")
            }
            result => result,
        }
    }
}

/// A check. Those before [`Self::Integration`] are the quick tier, and run by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Step {
    /// `cargo fmt --all --check`
    Fmt,
    /// `cargo xtask tidy`
    Tidy,
    /// The unit tests, which are in `src`, with nextest if it is installed. A few need etcd.
    Tests,
    /// Examples in the documentation.
    Doctests,
    /// A few seeds of the simulator.
    Simulation,
    /// The integration tests, which are in `tests`. Some need etcd or nginx.
    Integration,
    /// `cargo xtask weight`
    Weight,
    /// Clippy with warnings denied, for all targets.
    Clippy,
    /// Clippy for the clients alone, which must build without the server, and for the node without
    /// the features of the examples.
    ClippyClient,
    /// `cargo doc` with warnings denied.
    Docs,
    /// `cargo xtask compat`. Needs the git history, and what `agent` does.
    Compat,
    /// The converter for format 1, and `kv` on what it makes of the samples. Needs the git history.
    Migrate,
    /// Short scenarios of `cluster-test`.
    Scenarios,
    /// Short scenarios of `cluster-test` on etcd, and `cargo xtask dev` on it. Needs etcd.
    Etcd,
    /// `cargo xtask dev`, and the three replication strategies of `cargo xtask example`.
    Examples,
    /// The dashboard in a browser. Needs chromedriver.
    Dashboard,
    /// The manifests in `deploy`, and that the chart renders them. Needs kubernetes-validate and
    /// Helm.
    Kubernetes,
    /// The unit file in `deploy`. Needs systemd-analyze.
    Systemd,
    /// The Python program of `docs/reference/hashing.md`. Needs the Python package xxhash.
    Hashing,
    /// Lints and types of the Python files, and the tests of the Python client. Needs
    /// `pip install './clients/python[test]'`.
    Python,
    /// `clusterkit-agent` on real processes, and its Python example. Needs what `python` does, and
    /// its tests' requirements.
    Agent,
    /// The example `resp` with Valkey's clients, and beside its server. Needs Valkey, and its
    /// tests' requirements.
    Resp,
    /// The agent's Go example. Needs Go.
    Go,
    /// The manual as a book. Needs mdbook.
    Book,
    /// The programs of the documentation in packages outside the workspace, which compile all
    /// dependencies again.
    Outside,
    /// Clippy for each published crate alone, without features and with each one.
    Features,
    /// An application and the CLI, built outside the checkout from the packages and from a git URL.
    Packages,
    /// `cargo xtask dist`, and a new Python project on its wheels.
    Dist,
    /// Clippy for macOS on arm64. Needs its standard library.
    Macos,
    /// Clippy for Windows, and `clusterkit dev` runs under Wine. Needs its standard library, MinGW
    /// and Wine.
    Windows,
    /// Clippy for Linux on arm64, and a node runs under qemu. Needs its standard library and
    /// qemu-user.
    Arm64,
    /// The licences and sources of all dependencies. Needs cargo-deny.
    Licences,
    /// The GitHub workflows. Needs actionlint.
    Workflows,
    /// The fuzz targets compile.
    Fuzz,
    /// Rolling upgrades from the previous release, which is compiled first.
    Upgrade,
    /// Six nodes balance a skewed load, also in the dashboard. Only a release build sustains that
    /// load on two cores.
    Balancing,
    /// The files of `deploy` as containers. Needs Docker.
    Containers,
    /// The Helm chart on a real control plane. Needs root, etcd, Helm 4, and the servers and the
    /// client of Kubernetes.
    Chart,
    /// The example `bucket`, a package with large dependencies.
    Bucket,
    /// Lints the peer of the benchmark of SQLite, another such package.
    Hiqlite,
    /// The tests that take seeds, with all of them.
    AllSeeds,
    /// 4,000 fresh seeds of the simulator, and 100 with the objects of the agent.
    Seeds,
    /// The simulator finds every planted bug.
    Planted,
}

const AGENT: &str = "clusterkit-agent";
/// The packages whose tests read `ALL_SEEDS`.
const SEEDED_PACKAGES: [&str; 2] = ["clusterkit-replica", "sim-lab"];
const MYPY: &str = "mypy --strict --cache-dir target/mypy";
const PYTHON_PACKAGE: &str = "python3 -m pip show clusterkit-python";
const BUCKET: &str = "--manifest-path clusterkit-examples/bucket/Cargo.toml";
const HIQLITE: &str = "--manifest-path xtask/hiqlite/Cargo.toml";

impl Step {
    fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_default(|value| value.get_name().to_owned())
    }

    fn run(self, cli: &clap::Command) -> anyhow::Result<()> {
        match self {
            Self::Fmt => {
                cargo("fmt --all --check")?;
                cargo(&format!("fmt {BUCKET} --check"))?;
                cargo(&format!("fmt {HIQLITE} --check"))
            }
            Self::Tidy => tidy::run(cli),
            Self::Clippy => clippy("--workspace --all-targets --locked"),
            Self::ClippyClient => {
                clippy("-p clusterkit-client --locked")?;
                clippy("-p clusterkit-etcd --no-default-features --locked")?;
                clippy("-p clusterkit-replica --locked")
            }
            Self::Migrate => {
                cargo("fmt --manifest-path xtask/migrate/Cargo.toml --check")?;
                deny_warnings(converter_cargo("clippy")?.arg("--all-targets"))?;
                run_command(&mut converter_cargo("test")?)?;
                cargo(&format!("test --workspace --tests --locked {MIGRATED}"))
            }
            Self::Tests => tests(Tests::Unit),
            Self::Simulation => few_seeds(),
            Self::Integration => tests(Tests::Integration),
            Self::Weight => weight::check(),
            Self::Doctests => cargo("test --workspace --exclude sim-disk --doc --locked"),
            Self::Docs => deny_warnings(cargo_as_clippy("doc")?.arg("--no-deps")),
            Self::Compat => compat::run(),
            Self::Scenarios => scenarios(&[
                "form-3",
                "kill-leader",
                "rejoin-other-address",
                "restart-first-node",
                "stop-all-at-once",
                "copied-directory",
                "lose-one-store",
                "rollout",
                "scale-in",
            ]),
            Self::Etcd => {
                needs_etcd()?;
                xtask(
                    "cluster-test --control-plane etcd --scenario kill-one-of-two --scenario \
                     etcd-leader-killed",
                )?;
                dev::check(ControlPlane::Etcd)
            }
            Self::Examples => {
                dev::check(ControlPlane::Raft)?;
                ["sync", "async", "server-side"]
                    .into_iter()
                    .try_for_each(|strategy| xtask(&format!("example {strategy}")))
            }
            Self::Dashboard => scenarios(&["dashboard"]),
            Self::Kubernetes => {
                needs("kubernetes-validate --version")?;
                needs("helm version")?;
                run_command(&mut command("python3 -B xtask/kubernetes/render.py"))?;
                run_command(&mut command("python3 -B xtask/kubernetes/values.py"))?;
                run_command(&mut command(
                    "kubernetes-validate --strict deploy/kubernetes.yml \
                     deploy/kubernetes.deployment.yml deploy/kubernetes.backup.yml \
                     deploy/agent/kubernetes.yml",
                ))
            }
            Self::Systemd => {
                needs("systemd-analyze --version")?;
                verify_unit()
            }
            Self::Hashing => {
                needs("python3 -m pip show xxhash")?;
                run_command(&mut command("python3 xtask/check_hashing.py"))
            }
            Self::Python => python(),
            Self::Agent => agent(),
            Self::Resp => resp(),
            Self::Go => {
                needs("go version")?;
                run_command(&mut command(&format!("go -C {AGENT}/examples/go vet .")))?;
                agent_tests("go")
            }
            Self::Book => {
                needs("mdbook --version")?;
                let book = tempfile::tempdir()?;
                run_command(command("mdbook build docs --dest-dir").arg(book.path()))
            }
            Self::Outside => cargo(&format!("test --workspace --tests --locked {OUTSIDE}")),
            Self::Features => features::check(),
            Self::Packages => packages::check(),
            Self::Dist => dist::check(),
            Self::Macos => Target::named("aarch64-apple-darwin").check_workspace(),
            Self::Windows => emulated::windows(),
            Self::Arm64 => emulated::arm64(),
            Self::Licences => {
                needs("cargo deny --version")?;
                cargo("deny --locked check --hide-inclusion-graph licenses bans sources")
            }
            Self::Workflows => {
                needs("actionlint -version")?;
                run_command(&mut command("actionlint"))
            }
            Self::Fuzz => {
                cargo("build --locked --manifest-path fuzz/Cargo.toml --target-dir target")
            }
            Self::Upgrade => scenarios(&[
                "rolling-upgrade",
                "rolling-upgrade-database",
                "upgrade-from-below-floor",
            ]),
            Self::Balancing => {
                xtask("cluster-test --release --scenario balancing --scenario dashboard-load")
            }
            Self::Containers => scenarios(&["containers"]),
            Self::Chart => chart(),
            Self::Bucket => {
                // Using the workspace's target directory means that the dependencies which both
                // need are compiled only once.
                let shared = format!("{BUCKET} --target-dir target");
                clippy(&format!("{shared} --all-targets"))?;
                cargo(&format!("test {shared}"))
            }
            Self::Hiqlite => clippy(&format!("{HIQLITE} --locked --target-dir target/hiqlite")),
            Self::AllSeeds => SEEDED_PACKAGES.iter().try_for_each(|package| {
                run_command(
                    command(&format!("cargo xtask test -p {package}")).env("ALL_SEEDS", "1"),
                )
            }),
            Self::Seeds => fresh_seeds(),
            Self::Planted => xtask("sim --planted"),
        }
    }
}

/// Runs the chosen steps and prints the duration and the CPU time of each. `cli` is the command
/// line of xtask.
pub(crate) fn run(args: &TestArgs, cli: &clap::Command) -> anyhow::Result<()> {
    if let Some(package) = &args.package {
        let filters: Vec<&str> = args.filters.iter().map(String::as_str).collect();
        let tests = if args.lib {
            Tests::Library(package)
        } else {
            Tests::Package(package)
        };
        suite::run(tests, &filters)?;
        return Ok(());
    }
    let mut steps = args.steps.clone();
    if steps.is_empty() {
        let all = Step::value_variants().iter();
        steps.extend(all.filter(|step| args.full || **step < Step::Integration));
    }
    let whole = Stopwatch::start();
    let mut results = Vec::new();
    let mut left = steps.len();
    for (index, &step) in steps.iter().enumerate() {
        let title = format!("[{}/{}] {}", index + 1, steps.len(), step.name());
        println!("\n{}", style(format!("=== {title}")).bold().cyan());
        let report = Report::of(step.name(), || args.deny_skip(step, step.run(cli)));
        if let Some(failure) = report.failure() {
            println!("{} {failure:#}", style("failed:").red().bold());
        }
        let stop = report.failure().is_some() && args.fail_fast;
        results.push(report);
        left -= 1;
        if stop {
            break;
        }
    }
    println!("\n{}", style("=== summary").bold().cyan());
    let (summary, failed) = summarize(&results);
    println!("{summary}, {left} not run, in {}", human(whole.elapsed()));
    if args.steps.is_empty() && !args.full {
        let count = summary::count_integration_tests()?;
        println!(
            "This was the quick tier. It has left out about {count} integration tests, which this \
             command runs:"
        );
        println!("    cargo xtask test --step integration");
    }
    if let Some(first) = failed.first() {
        bail!(
            "failed: {}; repeat with: cargo xtask test --step {first}",
            failed.join(", ")
        );
    }
    Ok(())
}

fn needs_etcd() -> anyhow::Result<()> {
    Etcd::check_installed().map_err(|missing| Skipped(missing.to_string()).into())
}

fn tests(tier: Tests<'_>) -> anyhow::Result<()> {
    let missing = suite::run(tier, &[])?.join(" or ");
    ensure!(
        missing.is_empty(),
        Incomplete(format!("the tests that need {missing}"))
    );
    Ok(())
}

/// Runs 20 seeds of the level `core` and one of `full`, on the libraries that the tests have built.
fn few_seeds() -> anyhow::Result<()> {
    let simulator = ProgramArgs::of(false, None).prepare_program("clusterkit-sim")?;
    run_command(Command::new(simulator).args(["--nodes=3", "--seeds=20"]))
}

fn fresh_seeds() -> anyhow::Result<()> {
    let from = fastrand::u32(..);
    println!("the seeds begin at {from}");
    xtask(&format!("sim --seeds 4000 --from {from}"))?;
    xtask(&format!(
        "sim --level full --objects --seeds 100 --from {from}"
    ))
}

fn python() -> anyhow::Result<()> {
    const CLIENT: &str = "clients/python";
    let run = |line: String| run_command(&mut command(&line));
    needs("ruff --version")?;
    needs("mypy --version")?;
    run(format!("ruff check --no-cache xtask {CLIENT}"))?;
    run(format!("ruff format --check --no-cache {CLIENT}"))?;
    run(format!("{MYPY} xtask"))?;
    // The tests import the installed package.
    needs(PYTHON_PACKAGE)?;
    needs("python3 -m pytest --version")?;
    run(format!(
        "{MYPY} --config-file {CLIENT}/pyproject.toml {CLIENT}/src"
    ))?;
    let kv = ProgramArgs::of(false, None).prepare()?;
    run_command(command(&format!("{PYTEST} {CLIENT}")).env("CLUSTERKIT_KV", kv))
}

fn agent() -> anyhow::Result<()> {
    const TEMPLATE: &str = "clusterkit-cli/src/commands/new/python";
    let run = |line: String| run_command(&mut command(&line));
    needs("python3 -m pip show gunicorn")?;
    ruff(&format!("{AGENT} {TEMPLATE}"))?;
    run(format!("{MYPY} {AGENT}/examples/python {AGENT}/bench"))?;
    run(format!("{MYPY} {TEMPLATE}/app.py"))?;
    match needs_etcd() {
        Ok(()) => agent_tests("not(go)"),
        Err(skipped) => {
            agent_tests("not(go)and(not(etcd))").and(Err(Incomplete::because(&skipped)))
        }
    }
}

/// Runs the tests of the agent that the expression `marks` selects.
fn agent_tests(marks: &str) -> anyhow::Result<()> {
    needs(PYTHON_PACKAGE)?;
    let build = |name| ProgramArgs::of(false, None).prepare_program(name);
    let mut pytest = command(&format!("{PYTEST} {AGENT}/tests -m {marks}"));
    pytest.env("AGENT", build(AGENT)?);
    run_command(pytest.env("CLI", build("clusterkit")?))
}

fn resp() -> anyhow::Result<()> {
    const TESTS: &str = "clusterkit-examples/tests/resp";
    needs("python3 -m pip show redis")?;
    ruff(TESTS)?;
    needs("valkey-benchmark --version")?;
    let build = |name| ProgramArgs::of(false, None).prepare_program(name);
    let mut pytest = command(&format!("{PYTEST} {TESTS}"));
    pytest.env("RESP", build("resp")?);
    run_command(pytest.env("CLI", build("clusterkit")?))
}

fn chart() -> anyhow::Result<()> {
    // The network namespace has no route to the outside, and all processes end with the namespaces.
    const ISOLATED: &str = "unshare --net --pid --mount-proc --kill-child";
    needs_etcd()?;
    for probe in [
        "kube-apiserver --version",
        "kubectl version --client",
        "helm version",
        &format!("{ISOLATED} ip link"),
    ] {
        needs(probe)?;
    }
    let mut cases = command(&format!("{ISOLATED} python3 -B xtask/kubernetes/cases.py"));
    let build = |name| ProgramArgs::of(false, None).prepare_program(name);
    build(AGENT)?;
    build("clusterkit")?;
    run_command(cases.args(build("kv")?.parent()))
}

/// Lints the Python files in `paths` by the rules of the Python client.
fn ruff(paths: &str) -> anyhow::Result<()> {
    ["check", "format --check"]
        .into_iter()
        .try_for_each(|task| {
            run_command(&mut command(&format!(
                "ruff {task} --no-cache --config clients/python/pyproject.toml {paths}"
            )))
        })
}

fn cargo(line: &str) -> anyhow::Result<()> {
    run_command(&mut command(&format!("cargo {line}")))
}

fn clippy(line: &str) -> anyhow::Result<()> {
    deny_warnings(&mut command(&format!("cargo clippy {line}")))
}

fn xtask(line: &str) -> anyhow::Result<()> {
    cargo(&format!("xtask {line}"))
}

fn scenarios(names: &[&str]) -> anyhow::Result<()> {
    // `cluster-test` succeeds if it skips a scenario, and the step would then count as passed.
    for name in names {
        crate::scenarios::check_tools(name)?;
    }
    xtask(&format!(
        "cluster-test --scenario {}",
        names.join(" --scenario ")
    ))
}

/// Lets systemd check the unit file. systemd only warns about most mistakes, so any output about
/// the unit fails the check.
fn verify_unit() -> anyhow::Result<()> {
    const UNIT: &str = "my-service.service";
    let text = std::fs::read_to_string(workspace::root()?.join("deploy").join(UNIT))?;
    // The application is not installed on this machine.
    let lines = text.lines().map(|line| {
        if line.starts_with("ExecStart=") {
            "ExecStart=/bin/true"
        } else {
            line
        }
    });
    let directory = tempfile::tempdir()?;
    let unit = directory.path().join(UNIT);
    std::fs::write(&unit, Vec::from_iter(lines).join("\n"))?;
    let output = command("systemd-analyze verify --man=no")
        .arg(unit)
        .output();
    let output = output.context("cannot run systemd-analyze")?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    if printed.contains("my-service") {
        bail!("systemd rejects deploy/{UNIT}:\n{printed}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn a_denied_skip_is_a_failure_unless_its_step_is_exempt() {
        for (line, is_skipped) in [
            ("test", true),
            ("test --deny-skips", false),
            ("test --deny-skips --may-skip=go", false),
            ("test --deny-skips --may-skip=go,book,go", true),
        ] {
            let cli = TestArgs::augment_args(clap::Command::new("test"));
            let args = TestArgs::from_arg_matches(&cli.get_matches_from(line.split(' '))).unwrap();
            let error = args.deny_skip(Step::Book, needs("false")).unwrap_err();
            assert_eq!(error.is::<Skipped>(), is_skipped, "{line}");
        }
    }
}
