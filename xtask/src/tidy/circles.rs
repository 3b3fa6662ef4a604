//! Rejects dependency cycles ("circles"): more than two files of a crate that all use each other,
//! directly or through other files. Such files can only be understood, tested and moved together.
//!
//! The module `uses` finds which file uses which. To break a circle, move the item that the last
//! step of the reported chain names to a file below both, or pass a function only what it needs
//! instead of the whole value.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::finding::Finding;
use super::uses::{self, Uses};

/// Maximum number of files in a circle.
const FILES_MAX: usize = 2;

/// Checks all crates. `sources` has the content of each Rust file.
pub(super) fn check(sources: &BTreeMap<String, String>) -> Vec<Finding> {
    let roots = sources.keys().filter(|path| is_root(path));
    roots
        .flat_map(|root| check_uses(&uses::read(root, sources)))
        .collect()
}

/// Returns true if `path` is the root of a library or a program.
fn is_root(path: &str) -> bool {
    let program = path.split_once("/src/bin/");
    path.ends_with("/src/lib.rs")
        || path.ends_with("/src/main.rs")
        || program.is_some_and(|(_, name)| !name.contains('/'))
}

fn check_uses(uses: &Uses) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut seen = BTreeSet::new();
    for file in uses.keys() {
        let circle = circle(uses, file);
        if circle.len() > FILES_MAX && seen.insert(circle.clone()) {
            let files: Vec<&str> = circle.iter().copied().collect();
            let message = format!(
                "{} files use each other: {}. Shortest chain: {}",
                files.len(),
                files.join(", "),
                describe(uses, &shortest_chain(uses, &circle))
            );
            findings.push(Finding::error(files[0], "circles", message));
        }
    }
    findings
}

/// Returns `file` and all files that it uses and that use it, directly or through others.
fn circle<'a>(uses: &'a Uses, file: &'a str) -> BTreeSet<&'a str> {
    let reached = uses.keys().map(String::as_str);
    reached
        .filter(|other| {
            *other == file
                || (path(uses, file, other).is_some() && path(uses, other, file).is_some())
        })
        .collect()
}

/// Returns the shortest path from `from` to `to`, including both ends.
fn path<'a>(uses: &'a Uses, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let mut before = BTreeMap::from([(from, from)]);
    let mut open = VecDeque::from([from]);
    while let Some(file) = open.pop_front() {
        if file == to {
            let mut path = vec![file];
            while path[path.len() - 1] != from {
                path.push(before[path[path.len() - 1]]);
            }
            path.reverse();
            return Some(path);
        }
        for next in uses.get(file).into_iter().flat_map(BTreeMap::keys) {
            if !before.contains_key(next.as_str()) {
                before.insert(next, file);
                open.push_back(next);
            }
        }
    }
    None
}

/// Returns the shortest chain of uses that visits more than two files of `circle` and ends at its
/// first file.
fn shortest_chain<'a>(uses: &'a Uses, circle: &BTreeSet<&'a str>) -> Vec<&'a str> {
    let next = |file: &str| {
        uses[file]
            .keys()
            .filter(|next| circle.contains(next.as_str()))
    };
    let mut chains = Vec::new();
    for first in circle {
        for second in next(first) {
            for third in next(second).filter(|third| third != first) {
                let back = path(uses, third, first).unwrap_or_default();
                chains.push([vec![*first, second], back].concat());
            }
        }
    }
    chains.into_iter().min_by_key(Vec::len).unwrap_or_default()
}

/// Returns each step of `chain` with its line and the item that it uses.
fn describe(uses: &Uses, chain: &[&str]) -> String {
    let steps = chain.windows(2).map(|step| {
        let found = &uses[step[0]][step[1]];
        let item = found.path.join("::");
        format!("{}:{} uses `{item}` of {}", step[0], found.line, step[1])
    });
    steps.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a crate of files `a.rs`, `b.rs` and so on, with this code.
    fn findings(files: &[&str]) -> Vec<String> {
        let mut sources = BTreeMap::new();
        let mut root = String::new();
        for (name, code) in ('a'..='z').zip(files) {
            root.push_str(&format!("mod {name};"));
            sources.insert(format!("x/src/{name}.rs"), (*code).to_owned());
        }
        sources.insert("x/src/lib.rs".to_owned(), root);
        check(&sources).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn three_files_that_use_each_other_are_refused() {
        let found = findings(&[
            "use crate::b::B; pub struct A;",
            "use crate::c::C; pub struct B;",
            "pub struct C;\nfn c(_: crate::a::A) {}",
            "use crate::a::A;",
        ]);
        assert_eq!(
            found,
            [
                "x/src/a.rs: [circles] 3 files use each other: x/src/a.rs, x/src/b.rs, \
                 x/src/c.rs. Shortest chain: x/src/a.rs:1 uses `crate::b::B` of x/src/b.rs, \
                 x/src/b.rs:1 uses `crate::c::C` of x/src/c.rs, x/src/c.rs:2 uses `crate::a::A` \
                 of x/src/a.rs"
            ]
        );
    }

    #[test]
    fn two_pairs_with_a_common_file_are_one_circle() {
        let a = "pub struct A; fn a(_: crate::b::B) {}";
        let b = "use crate::{a::A, c::C}; pub struct B;";
        let found = findings(&[a, b, "use crate::b::B; pub struct C;"]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].matches(" uses ").count(), 4, "{found:?}");
        assert!(
            findings(&[a, b, "pub struct C;"]).is_empty(),
            "a pair is allowed"
        );
    }
}
