//! `cargo xtask tidy`: checks the rules of the repository that a program can check.
//!
//! Each rule is a pure function from text to [`Finding`](finding::Finding)s, with a unit test that
//! breaks it. `layers` and `features` check the dependency graph, `surface` the public API,
//! `circles` and `folders` the imports, `source` and
//! `style` each Rust file, and `links` and `text` the
//! documentation. What the compiler or clippy checks is not repeated.

mod circles;
mod features;
mod finding;
mod folders;
mod layers;
mod links;
mod source;
mod style;
mod surface;
mod text;
mod uses;

use std::collections::BTreeMap;

use anyhow::ensure;
use clusterkit_base::clock::Stopwatch;
use console::style;
use xtask::times::human;
use xtask::workspace::{Files, files, metadata, root};

/// Checks the repository. `cli` is the command line of xtask, whose commands the documentation may
/// show.
pub(crate) fn run(cli: &clap::Command) -> anyhow::Result<()> {
    let watch = Stopwatch::start();
    let root = root()?;
    let metadata = metadata()?;
    let files = files(&root, Files::NotIgnored)?;
    let mut findings = layers::check(&metadata);
    findings.extend(features::check()?);
    // What each crate re-exports.
    let mut exports = BTreeMap::new();
    let mut sources = BTreeMap::new();
    let mut pages = BTreeMap::new();
    for path in &files {
        let Ok(content) = std::fs::read(root.join(path)) else {
            continue; // deleted and not yet committed
        };
        let Ok(content) = String::from_utf8(content) else {
            continue;
        };
        findings.extend(text::check(path, &content));
        findings.extend(text::check_programs(path, &content));
        if path.ends_with(".rs") {
            findings.extend(source::check(path, &content));
            findings.extend(style::check(path, &content));
            let home = path.split_once("/src/").map_or("", |(home, _)| home);
            let reexported = exports.entry(home.to_owned()).or_insert_with(|| {
                let src = root.join(home).join("src");
                surface::reexported(|file| std::fs::read_to_string(src.join(file)).ok())
            });
            findings.extend(surface::check(path, &content, reexported));
        }
        let is_page = path == "README.md" || path.starts_with("docs/") && path.ends_with(".md");
        if is_page {
            findings.extend(text::check_commands(path, &content, cli, &metadata));
            pages.insert(path.clone(), content.clone());
        }
        if path.ends_with(".rs") {
            sources.insert(path.clone(), content);
        }
    }
    findings.extend(circles::check(&sources));
    findings.extend(folders::check(&sources));
    findings.extend(links::check(&pages, |file| root.join(file).exists()));
    for found in &findings {
        println!("{} {found}", style("broken:").red().bold());
    }
    let checked = files.len();
    let broken = findings.len();
    let took = human(watch.elapsed());
    println!("tidy: {checked} files, {broken} broken, {took}");
    ensure!(broken == 0, "{broken} rules of the repository are broken");
    Ok(())
}
