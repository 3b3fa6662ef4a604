//! Runs the unit and integration tests, of the workspace or of one package.

use std::io;

use crate::{command, root, run_command, works};

/// The tests that compile the manual's programs in other packages. They run cargo, and so belong to a step of their own.
pub const OUTSIDE: &str = "outside::";
/// The same for the tests that convert format 1.
pub const MIGRATED: &str = "after_its_migration";
/// The package whose selection gives every crate the features that it has in the whole workspace.
pub const FEATURES: &str = "workspace-features";

/// The tests that need etcd are those of modules with this name, and the integration tests of [`ETCD_PACKAGE`].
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

/// The tests that listen on other loopback addresses than 127.0.0.1, which macOS lacks.
const LOOPBACK_TESTS: [&str; 3] = [
    "dns::new_connections_use",
    "dns::a_node_whose_name",
    "rule_21_one_host_name",
];

/// Runs the tests of `package`, or of all, whose names contain one of `filters`. Leaves out those whose server is not installed.
pub fn run(package: Option<&str>, filters: &[&str]) -> io::Result<()> {
    let mut skips = vec![OUTSIDE, MIGRATED];
    let missing = missing_servers();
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
            "skipping the tests that need Linux, or on Windows a shell and signals: see docs/reference/platforms.md"
        );
    }
    skips.extend(UNIX_TESTS.iter().filter(|_| cfg!(windows)));
    skips.extend(LOOPBACK_TESTS.iter().filter(|_| cfg!(target_os = "macos")));
    let cargo = |line: String, filters: &[&str]| {
        let mut cargo = command(&format!("cargo {line}"));
        // Whoever tests one package is about to edit it again.
        if cfg!(unix) && package.is_some() && std::env::var_os("RUSTC_WRAPPER").is_none() {
            cargo.env("RUSTC_WRAPPER", root()?.join("xtask/launcher/incremental"));
        }
        run_command(cargo.args(filters))
    };
    let skips = skips.join(" --skip ");
    let test = |line: String| cargo(format!("{line} --locked -- --skip {skips}"), filters);
    let build = |targets: &str| cargo(format!("build --locked {targets}"), &[]);
    let only = |package| format!("-p {package} -p {FEATURES}");
    let packages = package.map_or_else(|| String::from("--workspace"), only);
    if package == Some("manual") {
        // It runs these binaries of other packages.
        build("--workspace --bin=clusterkit --bin=kv --example=notes")?;
    }
    if works("cargo nextest --version") {
        // Many tests wait for timeouts, so one test per core would leave cores idle.
        let threads = std::thread::available_parallelism()?.get() * 3 / 2;
        let mut line = format!("nextest run {packages} --test-threads {threads}");
        if !has_etcd {
            line += &format!(" -E !(package({ETCD_PACKAGE})&kind(test))");
        }
        return test(line);
    }
    // Tests run the examples, which `--tests` does not build.
    build(&format!("{packages} --tests --examples"))?;
    if has_etcd || package.is_some_and(|package| package != ETCD_PACKAGE) {
        return test(format!("test {packages} --tests"));
    }
    if package.is_none() {
        test(format!("test --workspace --exclude {ETCD_PACKAGE} --tests"))?;
    }
    test(format!("test {} --lib", only(ETCD_PACKAGE)))
}

/// Returns the servers that some tests need, and that are not installed.
pub fn missing_servers() -> Vec<&'static str> {
    let mut missing = Vec::new();
    // The tests control both with signals.
    if cfg!(windows) || !(works("etcd --version") && works("etcdctl version")) {
        missing.push("etcd");
    }
    if cfg!(windows) || !works("nginx -v") {
        missing.push("nginx");
    }
    missing
}
