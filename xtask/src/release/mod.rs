//! `cargo xtask release`: freezes the checked-out commit as a release, which every later build is
//! tested against.
//!
//! `data` records the release's data directories. `compat` takes the release's manual from git.

mod data;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use xtask::workspace::root;

pub(crate) fn run() -> anyhow::Result<()> {
    let root = root()?;
    let changes = git(&root, &["status", "--porcelain", "--untracked-files=no"])?;
    ensure!(
        changes.is_empty(),
        "a release is named after its commit, but these changes are not committed:\n{changes}"
    );
    let commit = git(&root, &["rev-parse", "--short=8", "HEAD"])?;
    data::record(&root, &commit)?;
    println!("release {commit} is recorded: commit the new files, and never change them");
    println!("follow the other steps of \"Recording a release\" in docs/develop.md");
    Ok(())
}

fn git(root: &Path, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("git").args(args).current_dir(root).output();
    let output = output.context("cannot run git")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "git {}: {errors}", args.join(" "));
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}
