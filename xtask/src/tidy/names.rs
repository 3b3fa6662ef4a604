//! Checks that no two public types of the workspace have the same name.

use std::collections::BTreeMap;

use super::finding::Finding;

/// Checks `sources`, the text of each Rust file by its path. `pub` means reachable, as in `surface`.
pub(super) fn check(sources: &BTreeMap<String, String>) -> Vec<Finding> {
    let (mut homes, mut findings) = (BTreeMap::new(), Vec::new());
    // A released name stays, even if another type has it, too.
    let is_ours = |path: &str| {
        path.starts_with("clusterkit")
            && path.contains("/src/")
            && !path.ends_with("/deprecated.rs")
    };
    for (path, content) in sources.iter().filter(|(path, _)| is_ours(path)) {
        for name in content.lines().filter_map(public_type) {
            if let Some(other) = homes.insert(name, path) {
                let message = format!("{other} has a public type `{name}`, too: rename one");
                findings.push(Finding::error(path, "names", message));
            }
        }
    }
    findings
}

/// Returns the name of the public type whose definition begins in `line`.
fn public_type(line: &str) -> Option<&str> {
    let (kind, rest) = line.trim_start().strip_prefix("pub ")?.split_once(' ')?;
    let name = rest.split(|it: char| !it.is_alphanumeric()).next()?;
    (["struct", "enum", "trait", "type"].contains(&kind) && !name.is_empty()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_public_types_of_one_name_are_refused() {
        let found = |second: &str| {
            let files = [
                ("clusterkit/src/a.rs", "pub struct Role<N>(N);"),
                ("clusterkit-core/src/b.rs", second),
            ];
            check(&files.map(|(path, text)| (path.into(), text.into())).into()).len()
        };
        assert_eq!(found("pub enum Role {}"), 1);
        assert_eq!(found("pub(crate) enum Role {}\npub enum Roles {}"), 0);
    }
}
