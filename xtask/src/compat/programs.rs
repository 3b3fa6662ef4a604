//! Runs the programs and templates of the previous release against this build, with the edits of
//! the upgrade steps.
//!
//! The tests that run the current manual do the work. The variable `RELEASED_MANUAL` makes them run
//! the manual of the previous release instead.

use std::path::Path;

use anyhow::Context;
use xtask::harness::ProgramArgs;
use xtask::skipped::needs;
use xtask::workspace::{PYTEST, run_command};
use xtask_launcher::command;
use xtask_launcher::suite::FEATURES;

use super::files::{Files, mirror, read};
use super::steps::{HEADING, UpgradeSteps};

const VARIABLE: &str = "RELEASED_MANUAL";
/// The folder with the sources that `clusterkit new` writes.
const TEMPLATES: &str = "clusterkit-cli/src/commands/new";
const PYTHON_TESTS: [&str; 2] = [
    "clusterkit-agent/tests/test_manual.py",
    "clients/python/tests/test_cluster.py::test_the_example_of_the_readme_runs",
];

/// Runs the programs in `manual`, and the templates in the checkout `release`.
pub(super) fn run(
    root: &Path,
    release: &Path,
    mut manual: Files,
    steps: &UpgradeSteps,
) -> anyhow::Result<()> {
    for (path, text) in read(&release.join(TEMPLATES), |_| true)? {
        // The other files are the source of the command `clusterkit new` itself, not templates.
        if path.starts_with("python/") || text.contains("fn main(") {
            manual.insert(format!("templates/{path}"), text);
        }
    }
    let edited = manual.into_iter();
    let edited = edited.map(|(path, text)| (path, steps.apply(text)));
    let folder = root.join("target/compat");
    mirror(&folder, &edited.collect())?;
    let advice = || {
        format!(
            "a program of the previous release, in {}, fails with this build. If that is \
             deliberate, add the edit that it needs as a `diff` block under `{HEADING}` in \
             CHANGELOG.md",
            folder.display()
        )
    };

    let build = |name| ProgramArgs::of(false, None).prepare_program(name);
    let binaries = [
        ("CLI", build("clusterkit")?),
        ("CLUSTERKIT_KV", build("kv")?),
        ("AGENT", build("clusterkit-agent")?),
    ];
    let mut rust = command(&format!(
        "cargo test --locked -p manual -p {FEATURES} --test it printed::"
    ));
    run_command(rust.env(VARIABLE, &folder)).with_context(advice)?;

    needs("python3 -m pip show gunicorn")?;
    for tests in PYTHON_TESTS {
        let mut python = command(&format!("{PYTEST} {tests}"));
        // An installed package may be older than this build.
        python.env("PYTHONPATH", root.join("clients/python/src"));
        python.envs(binaries.clone()).env(VARIABLE, &folder);
        run_command(&mut python).with_context(advice)?;
    }
    Ok(())
}
