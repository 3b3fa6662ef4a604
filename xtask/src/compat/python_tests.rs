//! The Python tests of earlier releases, which run unchanged against the installed package and the current binaries.
//!
//! They run in a checkout of their release, so the applications and examples that they start are that release's too.

use anyhow::ensure;
use xtask_launcher::command;

use crate::harness::{LOCKS_RELEASE, OBJECTS_RELEASE, ProgramArgs, RELEASES, check_out};
use crate::ui::headline;
use crate::workspace::{root, run_command};

const SUITES: [&str; 2] = ["clients/python/tests", "clusterkit-agent/tests"];

/// A test of private internals, or of a result that was corrected on purpose.
struct Exclusion {
    release: &'static str,
    /// The test's id in pytest, from the root of the repository.
    test: &'static str,
    reason: &'static str,
}

const EXCLUSIONS: &[Exclusion] = &[Exclusion {
    release: OBJECTS_RELEASE,
    test: "clusterkit-agent/tests/test_proxy.py::test_the_status_warns_of_hooks_that_are_not_found",
    reason: "it expects a node's status to omit the warnings of other nodes",
}];

/// Runs every suite with the command line `pytest`, also after one has failed.
pub(crate) fn run(pytest: &str) -> anyhow::Result<()> {
    let build = |name| ProgramArgs::of(false, None).prepare_program(name);
    let binaries = [
        ("CLUSTERKIT_KV", build("kv")?),
        ("AGENT", build("clusterkit-agent")?),
        ("CLI", build("clusterkit")?),
    ];
    let mut failed = Vec::new();
    for &release in RELEASES
        .iter()
        .skip_while(|release| **release != LOCKS_RELEASE)
    {
        let checkout = check_out(&root()?, release)?;
        for suite in SUITES {
            let title = format!("{suite} of {release}");
            headline(&title);
            let mut tests = command(pytest);
            tests.envs(binaries.clone()).arg(checkout.join(suite));
            tests.arg("--rootdir").arg(&checkout);
            for exclusion in EXCLUSIONS {
                if exclusion.release == release && exclusion.test.starts_with(suite) {
                    println!("left out: {}: {}", exclusion.test, exclusion.reason);
                    tests.args(["--deselect", exclusion.test]);
                }
            }
            if let Err(error) = run_command(&mut tests) {
                failed.push(format!("{title}: {error:#}"));
            }
        }
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}
