//! `cargo xtask compat`: checks that applications written against a release still compile and run.
//!
//! `listing` compares today's public interface with the checked-in one; `rust` and `external` collect
//! it. `programs` freezes the programs of a release in the package `compat`, which is compiled here.

mod external;
mod listing;
mod programs;
mod rust;

use anyhow::Context;

use crate::workspace::{AS_IN_TESTS, root, run_cargo};
pub(crate) use programs::freeze;

/// The checked-in listing, relative to the root of the workspace.
const LISTING: &str = "compat/interface.txt";

/// Compiles the frozen programs and compares the interface with the listing. Additions are written
/// to the listing.
pub(crate) fn run() -> anyhow::Result<()> {
    let root = root()?;
    let check = ["check", "--workspace", "--lib", "--locked"];
    let compiled = run_cargo(&[&check[..], &AS_IN_TESTS].concat(), &[]);
    let mut current = rust::items(&root)?;
    current.extend(external::items(&root)?);
    listing::update(&root.join(LISTING), &current)?;
    compiled.context("a program of a release does not compile any more")
}
