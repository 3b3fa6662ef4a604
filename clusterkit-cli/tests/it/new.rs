//! `clusterkit new`, and the service that it writes. The module `template` runs that service's own
//! test.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use clusterkit::client::http::{HttpClient, HttpRequest};
use serde_json::Value;

use crate::dev::{Dev, example, program};
use crate::guide::check_sample;

/// Runs `clusterkit new` in `dir`, checks its exit code, and returns what it printed.
fn new(program: impl AsRef<Path>, dir: &Path, args: &[&str], code: i32) -> String {
    let mut command = Command::new(program.as_ref());
    let output = command.arg("new").args(args).current_dir(dir).output();
    let output = output.unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {printed}");
    printed
}

/// Returns the name of the package in `dir`, and its dependency on `clusterkit-replica`, as Cargo
/// reads them.
fn package(dir: &Path) -> (Value, Value) {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .current_dir(dir)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.is_empty(), "{errors}");
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let package = &metadata["packages"][0];
    let mut dependencies = package["dependencies"].as_array().unwrap().iter();
    let replica = dependencies.find(|dependency| dependency["name"] == "clusterkit-replica");
    (package["name"].clone(), replica.unwrap().clone())
}

#[test]
fn a_new_package_depends_on_the_clone_or_the_url_that_it_is_given() {
    let dir = tempfile::tempdir().unwrap();
    // The package must not count as a member of this workspace.
    fs::write(dir.path().join("Cargo.toml"), "[workspace]\n").unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let root = root.canonicalize().unwrap();
    fs::create_dir(dir.path().join("empty")).unwrap();
    new(program(), dir.path(), &[" My_Service "], 0);
    new(
        program(),
        dir.path(),
        &["a b/c", "--path", root.to_str().unwrap()],
        0,
    );
    new(program(), &dir.path().join("empty"), &["."], 0);
    for (directory, expected) in [
        ("My_Service", "My_Service"),
        ("a b/c", "c"),
        ("empty", "empty"),
    ] {
        let (name, replica) = package(&dir.path().join(directory));
        assert_eq!(name, expected);
        assert_eq!(
            replica["path"],
            root.join("clusterkit-replica").to_str().unwrap()
        );
    }

    let url = "file:///path/to/clusterkit";
    let printed = new(program(), dir.path(), &["my-service", "--git", url], 0);
    check_sample("Created my-service", &printed);
    let created = dir.path().join("my-service");
    assert_eq!(package(&created).1["source"], format!("git+{url}"));
    let main = fs::read_to_string(created.join("src/main.rs")).unwrap();
    assert_eq!(main, include_str!("../../src/commands/new/template.rs"));

    new(program(), dir.path(), &["shelf", "--sqlite"], 0);
    assert_eq!(package(&dir.path().join("shelf")).0, "shelf");
    let read = |file: &str| fs::read_to_string(dir.path().join("shelf").join(file)).unwrap();
    assert_eq!(
        read("src/main.rs"),
        include_str!("../../src/commands/new/sqlite.rs")
    );
    let rust = format!("\nrust-version = \"{}\"\n", env!("CARGO_PKG_RUST_VERSION"));
    assert!(read("Cargo.toml").contains(&rust));
    assert!(read("Cargo.toml").contains("\nclusterkit-sqlite = { path = "));
}

/// Returns the dependency on `clusterkit-replica` that `clusterkit new` writes if `cargo install`
/// has fetched the command from `source`.
fn dependency_when_installed_from(source: &str) -> Value {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let installed = root.path().join("bin/clusterkit");
    fs::create_dir(root.path().join("bin")).unwrap();
    fs::hard_link(program(), &installed).unwrap();
    let record = format!(
        r#"[v1]
"another 1.0.0 (git+file:///another#1111111)" = ["another"]
"clusterkit-cli 0.1.3 ({source})" = ["clusterkit"]
"#
    );
    fs::write(root.path().join(".crates.toml"), record).unwrap();
    new(installed, root.path(), &["service"], 0);
    package(&root.path().join("service")).1
}

#[test]
fn a_command_that_was_installed_from_git_names_its_own_commit() {
    let replica = dependency_when_installed_from("git+file:///clusterkit?branch=main#0a1b2c3");
    assert_eq!(replica["source"], "git+file:///clusterkit?rev=0a1b2c3");
}

#[test]
fn only_a_command_from_crates_io_names_a_version_there() {
    let crates_io = "registry+https://github.com/rust-lang/crates.io-index";
    let replica = dependency_when_installed_from(crates_io);
    assert_eq!(replica["source"], crates_io);
    assert_eq!(replica["req"], concat!("^", env!("CARGO_PKG_VERSION")));

    let replica = dependency_when_installed_from("registry+https://example.com/index");
    assert!(replica["path"].is_string(), "{replica}");
}

#[test]
fn bad_names_and_used_directories_are_refused_and_nothing_is_written() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("used")).unwrap();
    fs::write(dir.path().join("used/file"), "mine").unwrap();
    let long = "a".repeat(65);
    let cases: [(&[&str], i32, &str); 13] = [
        (&["used"], 1, "`used` exists and is not an empty directory"),
        (&["used/file"], 1, "is not an empty directory"),
        (
            &["used/file/service"],
            1,
            "cannot write `used/file/service`",
        ),
        (&[" "], 2, "a path"),
        (&[".."], 2, "NAME is `..`, must begin with an ASCII letter"),
        (
            &["1st"],
            2,
            "NAME is `1st`, must begin with an ASCII letter",
        ),
        (&["my service"], 2, "must have only ASCII letters, digits"),
        (&["a\u{1b}[2J"], 2, "must have only ASCII letters, digits"),
        (&[&long], 2, "must have at most 64 characters"),
        (&["build"], 2, "must differ from Cargo's directories"),
        (&["clusterkit_core"], 2, "the package's dependencies"),
        (
            &["a", "--path", "used"],
            2,
            "--path is `used`, must be a clone",
        ),
        (&["a", "--git", "../clusterkit"], 2, "must be a URL"),
    ];
    for (args, code, expected) in cases {
        let printed = new(program(), dir.path(), args, code);
        assert!(printed.contains(expected), "{args:?}: {printed}");
        assert!(!printed.contains('\u{1b}'), "{printed:?}");
    }
    let count = |path: &str| fs::read_dir(dir.path().join(path)).unwrap().count();
    assert_eq!((count("."), count("used")), (1, 1));
}

#[tokio::test]
async fn dev_runs_the_service() {
    let template = example("template");
    let dev = Dev::run_program(10, 3, &[], None, &[template.to_str().unwrap()]);
    let addresses = ["node-1", "node-2"].map(|node| {
        let line = dev.hear(node);
        let mut words = line.split_whitespace();
        words
            .find_map(|word| word.strip_prefix("http://"))
            .unwrap()
            .to_owned()
    });
    dev.hear("healthy");
    let http = HttpClient::default();
    let send = async |address: &str, request: HttpRequest| loop {
        let response = http.send(address, request.clone()).await;
        if let Ok(response) = response.and_then(|response| response.require_success(address)) {
            break response.into_body();
        }
    };
    let requests = async {
        let add = HttpRequest::post("/v1/calls/add").body(r#"{"list":"shopping","item":"milk"}"#);
        send(&addresses[0], add).await;
        let show = HttpRequest::post("/v1/calls/show").body(r#"{"list":"shopping"}"#);
        send(&addresses[1], show).await
    };
    let list = tokio::time::timeout(Duration::from_secs(60), requests).await;
    assert_eq!(list.unwrap(), r#"["milk"]"#);
}
