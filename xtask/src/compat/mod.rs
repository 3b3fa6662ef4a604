//! `cargo xtask compat`: checks that what the manual of the previous release shows works with this
//! build.
//!
//! `names` finds the variables, flags, routes and metrics that are gone, and `programs` runs the
//! programs and templates. A breaking change passes only if the changelog has an upgrade step for
//! it. `steps` reads these steps.

mod files;
mod flags;
mod names;
mod programs;
mod source;
mod steps;

use std::fs;

use anyhow::anyhow;
use xtask::harness::{PREVIOUS_RELEASE, check_out};
use xtask::workspace::root;

use steps::UpgradeSteps;

/// The pages for those who change ClusterKit. They promise nothing to users.
const INTERNAL_PAGES: [&str; 2] = ["docs/develop.md", "docs/source.md"];

pub(crate) fn run() -> anyhow::Result<()> {
    let root = root()?;
    // The error is replaced by a new one, because `Skipped` would let a clone without the git
    // history pass.
    let release = check_out(&root, PREVIOUS_RELEASE)
        .map_err(|error| anyhow!("the compatibility check needs the git history: {error:#}"))?;
    let changelog = fs::read_to_string(root.join("CHANGELOG.md"))?;
    let steps = UpgradeSteps::parse(&changelog, env!("CARGO_PKG_VERSION"));
    let manual = files::read(&release, is_in_manual)?;

    let mut promised = names::defined(&release)?;
    promised.retain(|name| manual.values().any(|page| name.is_shown_in(page)));
    names::check(&promised, &names::defined(&root)?, &steps)?;
    println!(
        "the {} variables, flags, routes and metrics of release {PREVIOUS_RELEASE} exist, or have \
         an upgrade step",
        promised.len()
    );
    programs::run(&root, &release, manual, &steps)
}

fn is_in_manual(path: &str) -> bool {
    let is_page = path.starts_with("docs/") && path.ends_with(".md");
    is_page && !INTERNAL_PAGES.contains(&path)
        || ["README.md", "clients/python/README.md", "docs/openapi.json"].contains(&path)
}
