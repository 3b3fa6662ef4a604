//! The step `features` of `cargo xtask test`: lints each published crate alone, without features
//! and with each single feature.
//!
//! A build of the workspace unifies the features of all members, so it accepts code that uses a
//! feature without its `cfg`.

use anyhow::ensure;
use serde_json::Value;
use xtask::workspace::{cargo, metadata};

use crate::clippy_build::deny_warnings;

pub(crate) fn check() -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for selection in selections(&metadata()?) {
        let mut clippy = cargo();
        clippy.args(["clippy", "--locked", "--no-default-features"]);
        clippy.args(selection.split(' '));
        if deny_warnings(&mut clippy).is_err() {
            failed.push(selection);
        }
    }
    ensure!(failed.is_empty(), "clippy fails with {}", failed.join(", "));
    Ok(())
}

/// Returns cargo's options for each build. `default` counts as a feature, and `planted` is only for
/// the simulator.
fn selections(metadata: &Value) -> Vec<String> {
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let mut selections = Vec::new();
    for package in packages.filter(|package| package["publish"].is_null()) {
        let alone = format!("-p {}", package["name"].as_str().unwrap_or_default());
        let features = package["features"].as_object().into_iter().flatten();
        let features = features.filter(|(name, _)| *name != "planted");
        selections.push(alone.clone());
        selections.extend(features.map(|(name, _)| format!("{alone} -F {name}")));
    }
    selections
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_published_crate_is_built_bare_and_with_each_feature() {
        let metadata = json!({"packages": [
            {"name": "node", "publish": null,
                "features": {"default": ["tower"], "planted": [], "tower": []}},
            {"name": "xtask", "publish": [], "features": {}},
        ]});
        assert_eq!(
            selections(&metadata),
            ["-p node", "-p node -F default", "-p node -F tower"]
        );
    }
}
