//! Checks the dependencies between our crates, and which crates may use certain foreign crates.
//!
//! It reads `cargo metadata --no-deps`. Cargo itself decides whether an optional dependency is
//! enabled, so the client is also built alone (`cargo xtask test --step clippy-client`).

use serde_json::Value;

use super::finding::Finding;

/// Our crates share internal items, so Cargo must not combine two versions of them.
const EXACT_VERSION: &str = concat!("=", env!("CARGO_PKG_VERSION"));

/// Our crates, each with the list of our other crates that it may depend on, also for tests. The
/// names in the lists lack the prefix `clusterkit-`.
const LAYERS: &[(&str, &str)] = &[
    ("clusterkit-core", ""),
    ("clusterkit-base", "core"),
    ("clusterkit-raft", "core base"),
    ("clusterkit-http", "core base"),
    ("clusterkit-tls", "core base http"),
    ("clusterkit-client", "core base http tls"),
    ("clusterkit-etcd", "core base http tls client"),
    ("clusterkit", "core base raft http tls client etcd"),
    ("clusterkit-replica", "core base http clusterkit"),
    ("clusterkit-sqlite", "base clusterkit replica"),
    ("clusterkit-objects", "core base clusterkit replica"),
    ("clusterkit-sim", "core base http tls client clusterkit"),
    (
        "clusterkit-examples",
        "core base http client etcd clusterkit replica",
    ),
    // The last three are only for tests, and for the templates of `clusterkit new`.
    (
        "clusterkit-cli",
        "core base http tls client clusterkit replica sqlite",
    ),
    ("clusterkit-agent", "base clusterkit objects"),
    ("xtask", "core base http tls client xtask-launcher"),
    ("xtask-launcher", ""),
];

/// Unpublished packages above all layers, which may use every crate.
const LEAVES: [&str; 7] = [
    "benches",
    "manual",
    "sim-disk",
    "sim-lab",
    "workspace-features",
    "xtask-bench",
    "xtask-tools",
];

/// Third-party crates, each with the only crates of ours that may use it.
const WALLS: &[(&str, &[&str])] = &[
    ("openraft", &["clusterkit-raft"]),
    ("bincode", &["clusterkit-raft"]),
    ("rmp", &["clusterkit-base"]),
    // The tests of core use it too, to check that core's types suit it.
    ("rmp-serde", &["clusterkit-base"]),
    ("redb", &["clusterkit-raft", "clusterkit-replica"]),
    (
        "anyhow",
        &["clusterkit-agent", "clusterkit-examples", "xtask"],
    ),
    ("prometheus-client", &["clusterkit-http", "clusterkit"]),
    // Tests that call a node over gRPC use it too.
    (
        "prost",
        &["clusterkit-http", "clusterkit-etcd", "clusterkit"],
    ),
    ("rusqlite", &["clusterkit-sqlite"]),
    ("rustls", &["clusterkit-tls"]),
    ("ring", &["clusterkit-tls"]),
    ("rcgen", &["clusterkit-tls"]),
];

/// The third-party crates that the core may depend on. Its tests may use others too.
const CORE_MAY: &[&str] = &[
    "async-trait",
    "md-5",
    "once_cell",
    // Only for the OpenAPI document, and without the standard library.
    "schemars",
    "serde",
    "sha2",
    "thiserror",
    "xxhash-rust",
];

pub(super) fn check(metadata: &Value) -> Vec<Finding> {
    let mut findings = Vec::new();
    let packages = metadata["packages"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    for package in packages {
        let name = package["name"].as_str().unwrap_or_default();
        if LEAVES.contains(&name) {
            continue;
        }
        let Some((_, may)) = LAYERS.iter().find(|(layer, _)| *layer == name) else {
            findings.push(Finding::error(
                name,
                "layers",
                "the crate is missing in tidy's list of layers",
            ));
            continue;
        };
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            findings.extend(check_dependency(name, may, dependency));
        }
    }
    findings
}

fn check_dependency(name: &str, may: &str, dependency: &Value) -> Vec<Finding> {
    let mut findings = Vec::new();
    let target = dependency["name"].as_str().unwrap_or_default();
    let of_tests = dependency["kind"].as_str() == Some("dev");
    let ours = LAYERS.iter().any(|(layer, _)| *layer == target);
    let short_name = target.strip_prefix("clusterkit-").unwrap_or(target);
    if ours && target != name && !may.split(' ').any(|allowed| allowed == short_name) {
        let message = format!("may not depend on {target}: dependencies point down only");
        findings.push(Finding::error(name, "layers", message));
    }
    // Cargo does not resolve the dev-dependencies of a published crate for its users.
    if target.starts_with("clusterkit")
        && !of_tests
        && let Some(requirement) = dependency["req"].as_str()
        && requirement != EXACT_VERSION
    {
        let message = format!("requires {target} {requirement}, must be {EXACT_VERSION}");
        findings.push(Finding::error(name, "versions", message));
    }
    if let Some((_, inside)) = WALLS.iter().find(|(walled, _)| *walled == target)
        && !inside.contains(&name)
        && !(matches!(target, "rmp-serde" | "prost") && of_tests)
    {
        let message = format!("may not depend on {target}: only {} may", inside.join(", "));
        findings.push(Finding::error(name, "walls", message));
    }
    if name == "clusterkit-core" && !of_tests && !ours && !CORE_MAY.contains(&target) {
        let message = format!("{target} is not among the crates the pure core may use");
        findings.push(Finding::error(name, "pure-core", message));
    }
    if name == "clusterkit-client" && target == "clusterkit-http" {
        let server = dependency["features"]
            .as_array()
            .is_some_and(|features| features.iter().any(|feature| feature == "server"));
        if server || dependency["uses_default_features"].as_bool() != Some(false) {
            let message =
                "uses clusterkit-http with the feature `server`, which a client does not need";
            findings.push(Finding::error(name, "layers", message));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check_one(name: &str, dependency: &Value) -> Vec<String> {
        let metadata = json!({"packages": [{"name": name, "dependencies": [dependency]}]});
        check(&metadata).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn core_depends_on_none_of_ours() {
        let found = check_one("clusterkit-core", &json!({"name": "clusterkit-http"}));
        assert!(
            found[0].contains("may not depend on clusterkit-http"),
            "{found:?}"
        );
        assert!(check_one("clusterkit-core", &json!({"name": "serde"})).is_empty());
        assert!(check_one("clusterkit-core", &json!({"name": "tokio"}))[0].contains("pure core"));
        let of_tests = json!({"name": "criterion", "kind": "dev"});
        assert!(check_one("clusterkit-core", &of_tests).is_empty());
    }

    #[test]
    fn our_crates_require_each_others_exact_version() {
        let core = |requirement| json!({"name": "clusterkit-core", "req": requirement});
        assert!(check_one("clusterkit", &core(EXACT_VERSION)).is_empty());
        for loose in ["^0.1.5", "=0.1", "*"] {
            assert!(check_one("clusterkit", &core(loose))[0].contains("must be ="));
        }
    }

    #[test]
    fn the_client_does_not_depend_on_the_node() {
        let node = json!({"name": "clusterkit"});
        assert_eq!(check_one("clusterkit-client", &node).len(), 1);
        assert_eq!(
            check_one("clusterkit-raft", &json!({"name": "clusterkit-http"})).len(),
            1
        );
        assert!(check_one("clusterkit", &json!({"name": "clusterkit-raft"})).is_empty());
    }

    #[test]
    fn client_takes_only_the_client_half_of_http() {
        let with = |features: &[&str], default: bool| {
            json!({"name": "clusterkit-http",
            "features": features, "uses_default_features": default})
        };
        assert!(check_one("clusterkit-client", &with(&[], false)).is_empty());
        assert_eq!(
            check_one("clusterkit-client", &with(&["server"], false)).len(),
            1
        );
        assert_eq!(check_one("clusterkit-client", &with(&[], true)).len(), 1);
    }

    #[test]
    fn openraft_and_bincode_stay_behind_their_wall() {
        assert!(check_one("clusterkit-raft", &json!({"name": "openraft"})).is_empty());
        assert_eq!(
            check_one("clusterkit", &json!({"name": "openraft"})).len(),
            1
        );
        assert_eq!(
            check_one("clusterkit-http", &json!({"name": "bincode"})).len(),
            1
        );
    }

    #[test]
    fn a_crate_without_a_layer_is_reported() {
        assert!(check_one("clusterkit-util", &json!({}))[0].contains("list of layers"));
    }
}
