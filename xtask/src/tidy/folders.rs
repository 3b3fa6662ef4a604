//! Checks that the modules of core, Raft, the node and the replica are layers: no module imports
//! from a higher one. `uses` finds the imports.

use std::collections::BTreeMap;

use super::finding::Finding;
use super::uses;

/// Each crate with the modules at its root, lowest first, as in `docs/source.md`.
const LAYERS: [(&str, &str); 4] = [
    (
        "clusterkit-core/src/",
        "bytes collections planted level time row text limits id model alarm notice merge hash \
         config pause intent health store placement node departure event topology partition \
         command state security copying hooks adjust voting lease detector platform coordinator \
         slowness operation load explain status control member schema lib",
    ),
    (
        "clusterkit-raft/src/",
        "options runtime types messages frames storage log rpc member membership observer \
         recovery supervise handler control_plane channel testing lib",
    ),
    (
        "clusterkit/src/",
        "error telemetry rt hooks config member security ownership discovery peers planning node \
         admin driver endpoints service lifecycle testing lib",
    ),
    (
        "clusterkit-replica/src/",
        "rt position ack timers store check error protocol machine metrics host net persist \
         on_disk partitions compaction feed monitor replication backup engine idempotency typed \
         replica states locks testing fuzzing lib",
    ),
];

/// Checks the imports of all layered crates. `sources` has the content of each Rust file.
pub(super) fn check(sources: &BTreeMap<String, String>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let roots = LAYERS.iter().map(|(src, _)| format!("{src}lib.rs"));
    for (file, used) in roots.flat_map(|root| uses::read(&root, sources)) {
        let Some(own) = layer(&file) else {
            let message = "is in no layer: add it to `tidy/folders.rs` and `docs/source.md`";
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
    LAYERS.iter().find_map(|(src, layers)| {
        let module = file.strip_prefix(*src)?.split(['/', '.']).next()?;
        layers.split(' ').position(|layer| layer == module)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn an_upward_import_and_a_folder_without_a_layer_are_refused() {
        for (src, layers) in LAYERS {
            let layers = Vec::from_iter(layers.split(' '));
            let low = layers[0];
            let high = layers[1];
            let files = [
                (
                    "lib".to_owned(),
                    format!("mod misc; mod {low}; mod {high}; pub use {high}::Node;"),
                ),
                ("misc".to_owned(), String::new()),
                (
                    format!("{high}/mod"),
                    format!("use crate::{low}::Task; pub struct Node;"),
                ),
                (
                    format!("{low}/mod"),
                    "use crate::Node; pub struct Task;".to_owned(),
                ),
            ];
            let sources = files.map(|(name, code)| (format!("{src}{name}.rs"), code));
            let findings = check(&sources.into());
            let places: BTreeSet<_> = findings
                .iter()
                .map(|finding| &finding.place[src.len()..])
                .collect();
            assert_eq!(places, ["misc.rs", &format!("{low}/mod.rs:1")].into());
        }
    }
}
