//! The section `footprint`: what the library adds to an application's binary and to its build.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::bench::programs::{Program, Programs};
use crate::bench::row::{Missing, Outcome, Row};
use crate::harness::installed;
use crate::workspace::{cargo, root};

pub(crate) fn rows(programs: &Programs) -> Vec<Row> {
    let row = |what: &str, program| Row::new(what, size(programs, program));
    let mut rows = vec![
        row("`embed` optimised for size, stripped, MB", Program::Embed).at_most(13.0),
        row("`hooks` optimised for speed, stripped, MB", Program::Hooks),
    ];
    for package in ["clusterkit", "clusterkit-replica", "clusterkit-client"] {
        let count = crates(package).map_err(Missing::from);
        rows.push(Row::new(format!("crates compiled for `{package}`"), count));
    }
    rows
}

fn size(programs: &Programs, program: Program) -> Outcome<f64> {
    let strip = installed("strip", "binutils").map_err(Missing::skipped)?;
    Ok(stripped_megabytes(&strip, programs.path(program)?)?)
}

fn stripped_megabytes(strip: &Path, binary: &Path) -> anyhow::Result<f64> {
    let directory = tempfile::tempdir()?;
    let copy = directory.path().join("stripped");
    output(Command::new(strip).arg("-o").arg(&copy).arg(binary))?;
    Ok(std::fs::metadata(copy)?.len() as f64 / 1e6)
}

/// Counts `package` and all that its default features need on this platform, with macros and build dependencies.
fn crates(package: &str) -> anyhow::Result<f64> {
    let mut tree = cargo();
    tree.args(["tree", "--locked", "--edges=normal,build", "--prefix=none"]);
    // A configuration of cargo may add the features that other members of the workspace need.
    tree.env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected");
    let tree = output(tree.args(["--package", package]).current_dir(root()?))?;
    let names = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(BTreeSet::from_iter(names).len() as f64)
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", errors.trim());
    Ok(String::from_utf8(output.stdout)?)
}
