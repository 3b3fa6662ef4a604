//! Tests argument parsing and output escaping against an in-process node.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use clusterkit::{ClusterKit, Options};

use crate::dev::program;

async fn start(dir: &Path, change: impl FnOnce(Options) -> Options) -> ClusterKit {
    let options = Options::new("a", "127.0.0.1:0").data_dir(dir).partitions(4);
    let node = ClusterKit::start(change(options)).await.unwrap();
    node.wait_settled(Duration::from_secs(60)).await.unwrap();
    node
}

/// Runs the command with `args`, which `|` separates. Checks its exit code, and that it prints
/// `expected`.
fn check(node: &ClusterKit, variables: &[(&str, &str)], args: &str, code: i32, expected: &str) {
    let output = Command::new(program())
        .args(args.split('|'))
        .env("CLUSTERKIT_CONNECT", node.address())
        .envs(variables.iter().copied())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {printed}");
    assert!(printed.contains(expected), "{args:?}: {printed}");
    let is_raw = |c: char| c.is_control() && c != '\n';
    assert!(!printed.contains(is_raw), "{args:?}: {printed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn arguments_are_read_as_typed() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), |options| options).await;
    // This port accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap();
    let address = node.address();
    let second = format!("pauses|--timeout|2.5s|--connect|{silent}, HTTP://{address}/,");
    let blank = [
        ("CLUSTERKIT_CLI_TOKEN_FILE", ""),
        ("CLUSTERKIT_OPERATOR", "\r"),
    ];
    for (args, code, expected) in [
        (&*second, 0, "Nothing is paused"),
        (
            "set|a\r|--zone|'east' |--weight| 2|--operator|José",
            0,
            "a is updated",
        ),
        (
            "events|--since|1d|--type|Node_Changed, node_left,",
            0,
            "zone east now (José)",
        ),
        ("events|--type|node_join", 2, "node_joined"),
        ("events|--since|5\r5", 2, "a duration with a unit"),
        (
            "nodes|--status|Active|--zone|east\r|--format|WIDE",
            0,
            "east",
        ),
        ("nodes|--status|up", 2, "active"),
        ("pause|Repair", 0, "repair is paused"),
    ] {
        check(&node, &blank, args, code, expected);
    }
    check(
        &node,
        &[("CLUSTERKIT_OPERATER", "ada")],
        "pauses",
        0,
        "did you mean CLUSTERKIT_OPERATOR?",
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_file_is_read_as_saved() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), Options::secure).await;
    let token = std::fs::read_to_string(dir.path().join("operator")).unwrap();
    let saved = format!("\u{feff}{}\r\n", token.trim());
    let utf16 = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let home = [("HOME", dir.path().to_str().unwrap())];
    for (content, code, expected) in [
        (saved.into_bytes(), 0, "Nothing is paused"),
        (utf16, 0, "Nothing is paused"),
        (b"\xe4".to_vec(), 2, "saved: the file must be text in UTF-8"),
        (b"\n".to_vec(), 2, "saved: the file is empty"),
    ] {
        std::fs::write(dir.path().join("saved"), content).unwrap();
        check(&node, &home, "pauses|--token-file=~/saved", code, expected);
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_characters_in_the_text_of_users_are_escaped() {
    let text = "x\x1b[2J\ny";
    let shown = r"x\u{1b}[2J\ny";
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), |options| {
        options.zone(text).service(text, "127.0.0.1:1")
    })
    .await;
    for (args, code) in [
        ("pause|repair|--reason|_", 0),
        ("pauses", 0),
        ("events", 0),
        ("nodes|--format|wide", 0),
        ("locate|k", 0),
        ("locate|_", 0),
        ("data|set|_|v", 0),
        ("data|list", 0),
        ("data|delete|_", 0),
        ("data|get|_", 1),
    ] {
        let expected = if args.starts_with("pause|") {
            "is paused"
        } else {
            shown
        };
        check(&node, &[], &args.replace('_', text), code, expected);
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_says_what_it_has_and_a_restore_what_it_refuses() {
    let dir = tempfile::tempdir().unwrap();
    let old = start(&dir.path().join("old"), |options| options).await;
    let new = start(&dir.path().join("new"), |options| options).await;
    old.set_data("motd", &b"old"[..]).await.unwrap();
    new.set_data("other\n", &b"new"[..]).await.unwrap();
    let path = dir.path().join("a backup");
    let [backup, restore] =
        ["backup", "restore"].map(|command| format!("{command}|{}", path.display()));
    let overwrite = format!("{restore}|--overwrite|--format|json");
    let cluster_only = format!("{backup}|--cluster-only");
    for (node, args, code, expected) in [
        (&new, &restore, 1, "cannot access"),
        (&old, &backup, 1, "add --cluster-only"),
        (&old, &cluster_only, 0, "its own data is not included"),
        (&old, &cluster_only, 1, "each backup needs a new directory"),
        (&new, &restore, 1, "data with --overwrite"),
        (&new, &overwrite, 0, r#""data_keys":1"#),
        (&new, &restore, 0, "is restored"),
    ] {
        check(node, &[], args, code, expected);
    }
    assert_eq!(new.list_data("").len(), 1);
    assert_eq!(&*new.get_data("motd").unwrap().value, b"old");
    tokio::join!(old.shutdown(), new.shutdown());
    check(&new, &[], &restore, 3, "cannot be reached");
}
