//! Runs the unit and integration tests, of the workspace or of one package.

use std::io;

use crate::{command, root, run_command, works};

/// The tests that compile the manual's programs in other packages. They run cargo, and so belong to
/// a step of their own.
pub const OUTSIDE: &str = "outside::";
/// The name filter for the tests that convert format 1. They also run cargo, and so belong to a
/// step of their own.
pub const MIGRATED: &str = "after_its_migration";
/// The package whose selection gives every crate the features that it has in the whole workspace.
pub const FEATURES: &str = "workspace-features";

/// The tests that need etcd are those of modules with this name, and the integration tests of
/// [`ETCD_PACKAGE`].
const ETCD_MODULE: &str = "etcd::";
const ETCD_PACKAGE: &str = "clusterkit-etcd";
const NGINX_TEST: &str = "nginx::the_dashboard";

/// The tests that run `sh` or send signals.
const UNIX_TESTS: [&str; 8] = [
    "dev::a_local_cluster_starts",
    "dev::the_traceback_of",
    "dev::the_program_of_a_script",
    "guide::the_commands_print",
    "no_job_runs_on_two_nodes_while",
    "a_seat_that_is_not_paid",
    "a_stopping_node_leaves_only",
    "stopping::a_signal_stops_the_node",
];

/// The tests that listen on loopback addresses other than 127.0.0.1. macOS lacks those addresses.
const LOOPBACK_TESTS: [&str; 3] = [
    "dns::new_connections_use",
    "dns::a_node_whose_name",
    "rule_21_one_host_name",
];

/// The tests to run. The location of a test decides its tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "only xtask uses it")]
pub enum Tests<'a> {
    /// The unit tests of all packages, which are in `src`: the quick tier.
    Unit,
    /// The integration tests of all packages, which are in `tests`: the slow tier.
    Integration,
    /// Both tiers of one package.
    Package(&'a str),
    /// The unit tests of one library.
    Library(&'a str),
}

impl Tests<'_> {
    /// Returns cargo's options that select the packages.
    fn packages(self) -> String {
        match self {
            // `sim-disk` consists of the simulator's files, which are tested in the simulator's
            // package.
            Self::Unit | Self::Integration => String::from("--workspace --exclude sim-disk"),
            Self::Package(name) | Self::Library(name) => format!("-p {name} -p {FEATURES}"),
        }
    }

    /// Returns cargo's options that select the targets.
    const fn targets(self) -> &'static str {
        match self {
            Self::Unit => "--lib --bins",
            Self::Integration => "--test=*",
            Self::Package(_) => "--tests",
            Self::Library(_) => "--lib",
        }
    }
}

/// Runs the `tests` whose names contain one of `filters`. Leaves out the tests whose server is not
/// installed, and returns the names of these servers.
pub fn run(tests: Tests<'_>, filters: &[&str]) -> io::Result<Vec<&'static str>> {
    let mut skips = vec![OUTSIDE, MIGRATED];
    let has_integration = matches!(tests, Tests::Integration | Tests::Package(_));
    let mut missing = missing_servers();
    missing.retain(|server| has_integration || *server != "nginx");
    let has_etcd = !missing.contains(&"etcd");
    if !has_etcd {
        eprintln!("skipping the tests that need etcd: `etcd` or `etcdctl` is not installed");
        skips.push(ETCD_MODULE);
    }
    if missing.contains(&"nginx") {
        eprintln!("skipping the test that needs nginx: it is not installed");
        skips.push(NGINX_TEST);
    }
    if !cfg!(target_os = "linux") {
        eprintln!(
            "skipping the tests that need Linux, or on Windows a shell and signals: see \
             docs/install.md"
        );
    }
    skips.extend(UNIX_TESTS.iter().filter(|_| cfg!(windows)));
    skips.extend(LOOPBACK_TESTS.iter().filter(|_| cfg!(target_os = "macos")));
    let cargo = |line: String, filters: &[&str]| {
        let mut cargo = command(&format!("cargo {line}"));
        // Whoever tests one package is about to edit it again, so it is compiled incrementally.
        let is_one = matches!(tests, Tests::Package(_) | Tests::Library(_));
        if cfg!(unix) && is_one && std::env::var_os("RUSTC_WRAPPER").is_none() {
            cargo.env("RUSTC_WRAPPER", root()?.join("xtask/launcher/incremental"));
        }
        run_command(cargo.args(filters))
    };
    let skips = skips.join(" --skip ");
    let test = |line: String| cargo(format!("{line} --locked -- --skip {skips}"), filters);
    let build = |targets: &str| cargo(format!("build --locked {targets}"), &[]);
    let packages = tests.packages();
    let targets = tests.targets();
    if tests == Tests::Package("manual") {
        // The tests of the manual run these binaries of other packages.
        build("--workspace --bin=clusterkit --bin=kv --example=notes")?;
    }
    if has_integration {
        // The tests run the examples.
        build(&format!("{packages} {targets} --examples"))?;
    }
    if works("cargo nextest --version") {
        // Many tests wait for timeouts, so one test per core would leave cores idle.
        let threads = std::thread::available_parallelism()?.get() * 3 / 2;
        let mut line = format!("nextest run {packages} {targets} --test-threads {threads}");
        if !has_etcd {
            line += &format!(" -E !(package({ETCD_PACKAGE})&kind(test))");
        }
        test(line)?;
    } else {
        test(match tests {
            Tests::Integration if !has_etcd => {
                format!("test {packages} --exclude {ETCD_PACKAGE} {targets}")
            }
            Tests::Package(ETCD_PACKAGE) if !has_etcd => format!("test {packages} --lib"),
            _ => format!("test {packages} {targets}"),
        })?;
    }
    Ok(missing)
}

/// Returns the servers that some tests need, and that are not installed.
fn missing_servers() -> Vec<&'static str> {
    let mut missing = Vec::new();
    // The tests control both servers with signals, which Windows lacks.
    if cfg!(windows) || !(works("etcd --version") && works("etcdctl version")) {
        missing.push("etcd");
    }
    if cfg!(windows) || !works("nginx -v") {
        missing.push("nginx");
    }
    missing
}
