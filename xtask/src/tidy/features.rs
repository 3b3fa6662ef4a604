//! Checks that `workspace-features` gives its dependencies the features that they have in the tests
//! of the workspace. With different features, cargo compiles these dependencies, and every crate
//! above them, a second time.

use std::collections::BTreeSet;

use xtask::workspace::cargo_output;
use xtask_launcher::suite::FEATURES;

use super::finding::Finding;

pub(super) fn check() -> anyhow::Result<Vec<Finding>> {
    let tests = tree("--workspace")?;
    Ok(compare(&tree(&format!("--package={FEATURES}"))?, &tests))
}

/// Returns a line `package|features` for each build of a package.
fn tree(packages: &str) -> anyhow::Result<String> {
    let tree = cargo_output(&[
        "tree",
        "--locked",
        "--prefix=none",
        "--format={p}|{f}",
        packages,
    ])?;
    Ok(tree.replace(" (*)", ""))
}

fn compare(selected: &str, tests: &str) -> Vec<Finding> {
    let selected = BTreeSet::from_iter(selected.lines());
    let tests = BTreeSet::from_iter(tests.lines());
    let differing = selected.difference(&tests);
    let finding = |build: &&str| {
        let (package, own) = build.split_once('|').unwrap_or_default();
        let others = tests
            .iter()
            .filter_map(|line| line.strip_prefix(package)?.strip_prefix('|'));
        let others = Vec::from_iter(others).join("] or [");
        let message = format!("{package} has the features [{own}], in the tests [{others}]");
        Finding::error("xtask/features/Cargo.toml", "features", message)
    };
    differing.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dependency_with_fewer_features_than_in_the_tests_is_named() {
        let found = compare("a v1|std\nb v1|", "a v1|rc,std\nb v1|\nc v1|");
        let found = Vec::from_iter(found.iter().map(ToString::to_string));
        assert_eq!(found.len(), 1);
        assert!(found[0].contains("a v1 has the features [std], in the tests [rc,std]"));
    }
}
