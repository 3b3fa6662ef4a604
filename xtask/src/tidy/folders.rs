//! The folders of `clusterkit` are layers: none imports from a higher one. `uses` finds the imports.

use std::collections::BTreeMap;

use super::finding::Finding;
use super::uses;

const SRC: &str = "clusterkit/src/";

/// The modules at the root of the crate, lowest first, as in `ARCHITECTURE.md`.
const LAYERS: &str = "error telemetry rt hooks config member security ownership discovery node \
                      admin driver service lifecycle testing deprecated lib";

/// `sources` has the content of each Rust file.
pub(super) fn check(sources: &BTreeMap<String, String>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, used) in uses::read(&format!("{SRC}lib.rs"), sources) {
        let Some(own) = layer(&file) else {
            let message = "is in no layer: add it to `tidy/folders.rs` and `ARCHITECTURE.md`";
            findings.push(Finding::error(file, "folders", message));
            continue;
        };
        for (home, found) in used.iter().filter(|(home, _)| layer(home) > Some(own)) {
            let place = format!("{file}:{}", found.line);
            let message = format!("`{}` is in a higher layer: {home}", found.path.join("::"));
            findings.push(Finding::error(place, "folders", message));
        }
    }
    findings
}

fn layer(file: &str) -> Option<usize> {
    let module = file.strip_prefix(SRC)?.split(['/', '.']).next()?;
    LAYERS.split(' ').position(|layer| layer == module)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upward_import_and_a_folder_without_a_layer_are_refused() {
        let files = [
            ("lib.rs", "mod misc; mod node; mod rt; pub use node::Node;"),
            ("misc.rs", ""),
            ("node/mod.rs", "use crate::rt::Task; pub struct Node;"),
            ("rt/mod.rs", "use crate::Node; pub struct Task;"),
        ];
        let sources = files.map(|(name, code)| (format!("{SRC}{name}"), code.to_owned()));
        let findings = check(&sources.into());
        let places: Vec<_> = findings.iter().map(|it| &it.place[SRC.len()..]).collect();
        assert_eq!(places, ["misc.rs", "rt/mod.rs:1"]);
    }
}
