//! The licences of the third-party crates in a binary, which must accompany it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use serde_json::Value;
use xtask::workspace::{cargo_output, walk};

use super::target::Target;

const INTRODUCTION: &str = "These binaries contain the standard library of Rust (MIT OR \
                            Apache-2.0, Copyright The Rust Project Contributors) and the \
                            following crates. Their licence files follow the list.\n\n";

/// The prefixes of the names of files with licences and notices, in lower case.
const PREFIXES: [&str; 5] = ["license", "licence", "copying", "copyright", "notice"];

/// Returns the notices for the binaries of `packages`.
pub(super) fn collect(target: &Target, packages: &[&str]) -> anyhow::Result<String> {
    let mut tree = vec![
        "tree",
        "--locked",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
        "--target",
        &target.0,
    ];
    tree.extend(packages.iter().flat_map(|package| ["--package", package]));
    let tree = cargo_output(&tree)?;
    let linked = BTreeSet::from_iter(tree.lines().map(|line| line.trim_end_matches(" (*)")));
    let metadata = cargo_output(&[
        "metadata",
        "--locked",
        "--format-version=1",
        "--filter-platform",
        &target.0,
    ])?;
    let metadata: Value = serde_json::from_str(&metadata)?;

    let mut notices = String::from(INTRODUCTION);
    // Many crates have the same text of the Apache licence.
    let mut files_by_text = BTreeMap::<String, Vec<String>>::new();
    for package in metadata["packages"].as_array().context("no packages")? {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let name = format!("{} v{}", field("name"), field("version"));
        // This also skips our own crates, whose lines in the tree end with a path.
        if !linked.contains(name.as_str()) {
            continue;
        }
        ensure!(!field("license").is_empty(), "{name} names no licence");
        notices += &format!("{name}: {}; {}\n", field("license"), field("repository"));
        let directory = Path::new(field("manifest_path")).with_file_name("");
        let files = Vec::from_iter(
            walk(&directory)?
                .into_iter()
                .filter(|file| is_licence(file)),
        );
        if files.is_empty() {
            notices += &format!(
                "    Its package has no licence file. Authors: {}\n",
                package["authors"]
            );
        }
        for file in files {
            let text = String::from_utf8_lossy(&fs::read(directory.join(&file))?)
                .trim()
                .to_owned();
            files_by_text
                .entry(text)
                .or_default()
                .push(format!("{name}: {file}"));
        }
    }
    for (text, files) in files_by_text {
        notices += &format!("\n{}\n{}\n\n{text}\n", "=".repeat(80), files.join("\n"));
    }
    Ok(notices)
}

fn is_licence(path: &str) -> bool {
    let name = path
        .rsplit(['/', '\\'])
        .next()
        .unwrap_or(path)
        .to_ascii_lowercase();
    PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !name.ends_with(".rs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_licences_of_bundled_c_code_count_and_sources_do_not() {
        let files = [
            "LICENSE-MIT",
            "c_src/mimalloc/LICENSE",
            "Notice.txt",
            "src/notice.rs",
            "licenses/a.rs",
        ];
        assert_eq!(files.map(is_licence), [true, true, true, false, false]);
    }
}
