//! `cargo xtask weight`: compares what our libraries cost their users with the budgets in
//! `xtask/budgets.txt`.
//!
//! No figure depends on the speed of the machine. `weight/features.rs` measures each Cargo feature
//! for the manual.

mod features;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail, ensure};
use clap::Args;
use xtask::harness::{build_example, installed};
use xtask::skipped::Skipped;
use xtask::workspace::{cargo, metadata, output_of, root};

const BUDGETS: &str = "xtask/budgets.txt";

/// The platform of all figures.
const TARGET: &str = "x86_64-unknown-linux-gnu";

/// The compiler whose code is measured.
const RUST: &str = env!("CARGO_PKG_RUST_VERSION");

/// The name of the budget for the README's program, which is the example `readme` of the package
/// `manual`.
const PROGRAM: &str = "readme-code-kb";

/// Our libraries, each with the crates that it must not compile.
const ABSENT: &[(&str, &[&str])] = &[
    ("clusterkit-base", &["tokio"]),
    ("clusterkit-tls", &["hyper", "openraft", "redb"]),
    ("clusterkit-http", &["openraft", "redb"]),
    ("clusterkit-client", &["openraft", "redb"]),
    ("clusterkit-etcd", &["openraft", "redb"]),
];

/// Options of `cargo xtask weight`.
#[derive(Args)]
pub(crate) struct WeightArgs {
    /// Print the costs of each feature instead, as in `docs/install.md`. This builds the libraries
    /// many times.
    #[arg(long)]
    features: bool,
}

pub(crate) fn run(args: &WeightArgs) -> anyhow::Result<()> {
    if args.features {
        features::print()
    } else {
        check()
    }
}

/// Prints each figure beside its budget, and fails if one is higher.
pub(crate) fn check() -> anyhow::Result<()> {
    let budgets = std::fs::read_to_string(root()?.join(BUDGETS))?;
    let mut figures = Vec::new();
    for library in libraries()? {
        let crates = crates_of(&library, &[])?;
        check_absent(&library, &crates)?;
        figures.push((library, crates.len() as u64));
    }
    compare(&budgets, &figures)?;
    let rustc = output_of(Command::new("rustc").args(["--version", "--verbose"]))?;
    ensure!(
        rustc.starts_with(&format!("rustc {RUST}.")) && rustc.contains(TARGET),
        Skipped(format!(
            "the budget for code is that of Rust {RUST} on {TARGET}"
        ))
    );
    let bytes = code_bytes(&[build_example("readme", &[])?])?;
    compare(&budgets, &[(PROGRAM.to_owned(), bytes.div_ceil(1_000))])
}

fn check_absent(library: &str, crates: &BTreeSet<String>) -> anyhow::Result<()> {
    let rules = ABSENT.iter().filter(|(name, _)| *name == library);
    for absent in rules.flat_map(|(_, absent)| *absent) {
        let is_compiled = crates
            .iter()
            .any(|line| line.split(' ').next() == Some(absent));
        ensure!(
            !is_compiled,
            "{library} compiles {absent}, which its users must not need"
        );
    }
    Ok(())
}

fn compare(budgets: &str, figures: &[(String, u64)]) -> anyhow::Result<()> {
    let mut exceeded = Vec::new();
    for (name, figure) in figures {
        let line = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse());
        let Some(Ok(budget)) = budgets.lines().find_map(line) else {
            bail!("{BUDGETS} needs a line such as `{name} {figure}`");
        };
        println!("{name:<20} {figure:>6} of {budget}");
        if *figure > budget {
            exceeded.push(format!("{name} is {figure}, the budget is {budget}"));
        }
    }
    ensure!(
        exceeded.is_empty(),
        "{}. Remove the weight, or raise the budget in {BUDGETS}, with the reason in the commit",
        exceeded.join("; ")
    );
    Ok(())
}

/// Returns the published packages that have a library.
fn libraries() -> anyhow::Result<Vec<String>> {
    let metadata = metadata()?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let libraries = packages.filter(|package| {
        let mut targets = package["targets"].as_array().into_iter().flatten();
        package["publish"].is_null() && targets.any(|target| target["kind"][0] == "lib")
    });
    let names = libraries.filter_map(|package| package["name"].as_str());
    Ok(names.map(str::to_owned).collect())
}

/// Returns the names and versions of `package` and of all crates that it needs, including macros
/// and build dependencies. `options` are the options of cargo that choose its features.
fn crates_of(package: &str, options: &[&str]) -> anyhow::Result<BTreeSet<String>> {
    let mut tree = cargo();
    tree.args(["tree", "--locked", "--edges=normal,build", "--prefix=none"]);
    tree.args(["--target", TARGET, "--package", package])
        .args(options);
    // Without this, a configuration of cargo could add the features that other members of the
    // workspace need.
    tree.env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected");
    let tree = output_of(tree.current_dir(root()?))?;
    let names = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(names.map(str::to_owned).collect())
}

/// Returns the size of the machine code and the constants in `files`, which are binaries or
/// libraries.
fn code_bytes(files: &[impl AsRef<Path>]) -> anyhow::Result<u64> {
    let size = installed("size", "binutils").map_err(|missing| Skipped(missing.to_string()))?;
    let mut size = Command::new(size);
    let table = output_of(size.arg("--totals").args(files.iter().map(AsRef::as_ref)))?;
    let total = table
        .lines()
        .last()
        .and_then(|totals| totals.split_whitespace().next()?.parse().ok());
    total.context("`size` printed no total")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_that_compiles_a_forbidden_crate_fails() {
        let check = |library, line: &str| check_absent(library, &[line.to_owned()].into());
        check("clusterkit-tls", "hyper v1.12.0").unwrap_err();
        check("clusterkit-tls", "hyperloglog v1.0.0").unwrap();
        check("clusterkit-http", "hyper v1.12.0").unwrap();
    }

    #[test]
    fn a_figure_above_its_budget_or_without_one_fails() {
        let budgets = "# Crates.\nnode-core  3\nnode 10\n";
        let check = |name: &str, figure| compare(budgets, &[(name.to_owned(), figure)]);
        check("node", 10).unwrap();
        let error = check("node-core", 4).unwrap_err().to_string();
        assert!(error.contains("node-core is 4, the budget is 3"), "{error}");
        let error = check("client", 1).unwrap_err().to_string();
        assert!(error.contains("`client 1`"), "{error}");
    }
}
