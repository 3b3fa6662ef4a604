//! Every program of the documentation compiles in a crate outside of this workspace that depends on
//! only one of our crates: the one that the program names. `clusterkit-sqlite` is always used
//! together with `clusterkit-replica`.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Our crates with the features that the documentation names.
const OURS: [(&str, &str); 4] = [
    ("clusterkit", r#""clap", "testing", "tower""#),
    ("clusterkit-client", ""),
    ("clusterkit-core", ""),
    ("clusterkit-replica", r#""axum", "redb", "testing""#),
];

const OTHERS: &str = r#"
async-trait = "0.1"
bytes = "1"
futures-util = "0.3"
axum = { version = "0.8", default-features = false, features = ["http1", "json", "tokio", "ws"] }
clap = { version = "4", default-features = false, features = ["std", "derive"] }
serde = { version = "1", features = ["derive"] }
tokio = { version = "1", features = ["macros", "net", "rt-multi-thread"] }
opentelemetry = { version = "0.33", default-features = false, features = ["trace"] }
opentelemetry_sdk = { version = "0.33", default-features = false, features = ["trace"] }
opentelemetry-stdout = { version = "0.33", default-features = false, features = ["trace"] }
tracing-opentelemetry = { version = "0.34", default-features = false }
tracing-subscriber = { version = "0.3", default-features = false, features = ["fmt", "registry"] }
"#;

/// The text with which each program begins in the file that `build.rs` writes.
const BEGINS: &str = "#[allow(clippy::all";

#[test]
fn a_program_needs_no_other_crate_of_ours_than_the_one_it_names() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let dir = tempfile::tempdir().unwrap();
    let printed = include_str!(concat!(env!("OUT_DIR"), "/printed.rs"));
    let programs: Vec<&str> = printed.split(BEGINS).skip(1).collect();
    let mut found = 0;
    for (ours, features) in OURS {
        let named = format!("{}::", ours.replace('-', "_"));
        let programs = programs.iter().filter(|program| program.contains(&named));
        let programs: Vec<String> = programs
            .map(|program| format!("{BEGINS}{program}"))
            .collect();
        assert!(!programs.is_empty(), "no program names {ours}");
        found += programs.len();
        let package = dir.path().join(format!("uses-{ours}"));
        fs::create_dir_all(package.join("src")).unwrap();
        let path = root.join(ours);
        let mut manifest = format!(
            "[package]\nname = \"uses-{ours}\"\nedition = \"2024\"\n[dependencies]\n{ours} = {{ \
             path = {path:?}, features = [{features}] }}{OTHERS}"
        );
        if programs
            .iter()
            .any(|program| program.contains("clusterkit_sqlite::"))
        {
            let path = root.join("clusterkit-sqlite");
            manifest += &format!("clusterkit-sqlite = {{ path = {path:?} }}\n");
        }
        fs::write(package.join("Cargo.toml"), manifest).unwrap();
        let main = format!("{}\nfn main() {{}}", programs.concat());
        fs::write(package.join("src/main.rs"), main).unwrap();
    }
    assert_eq!(found, programs.len(), "a program names several crates");
    let workspace = "[workspace]\nmembers = [\"uses-*\"]\nresolver = \"3\"\n";
    fs::write(dir.path().join("Cargo.toml"), workspace).unwrap();
    // Use the versions that the workspace has already downloaded.
    fs::copy(root.join("Cargo.lock"), dir.path().join("Cargo.lock")).unwrap();
    let checked = Command::new(env!("CARGO"))
        .args(["check", "--offline", "--target-dir"])
        .arg(root.join("target/outside"))
        .current_dir(&dir)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&checked.stderr);
    assert!(checked.status.success(), "{errors}");
}
