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
    let cargo = |line: String, filters: &[&str]| {
        let mut cargo = command(&format!("cargo {line}"));
        // Whoever tests one package is about to edit it again.
        if package.is_some() && std::env::var_os("RUSTC_WRAPPER").is_none() {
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
    if !(works("etcd --version") && works("etcdctl version")) {
        missing.push("etcd");
    }
    if !works("nginx -v") {
        missing.push("nginx");
    }
    missing
}
