//! The command in scripts: pipes, JSON and large input.

use serde_json::{Value, json};

use crate::dev::Dev;

#[test]
fn a_closed_pipe_changes_no_exit_code_and_json_is_always_json() {
    let dev = Dev::start(13, 1, &[], None);
    dev.hear("healthy");
    let file = tempfile::NamedTempFile::new().unwrap();
    for (value, expected) in [
        (&b"on"[..], json!("on")),
        (b"", json!("")),
        (br#"{"limit": 3}"#, json!({"limit": 3})),
        (b"\xff", json!({"base64": "/w=="})),
    ] {
        std::fs::write(&file, value).unwrap();
        dev.ask(
            0,
            &["data", "set", "k", "--file", file.path().to_str().unwrap()],
        );
        let printed = dev.run(&["data", "get", "k", "--format", "json"]).stdout;
        assert_eq!(serde_json::from_slice::<Value>(&printed).unwrap(), expected);
    }
    for args in [
        ["token", "generate"],
        ["completions", "bash"],
        ["may-stop", "node-1"],
    ] {
        let printed = dev.command(&args).arg("--format=json").output().unwrap();
        assert!(
            serde_json::from_slice::<Value>(&printed.stdout)
                .unwrap()
                .is_object()
        );
    }
    for (args, code) in [
        (&["may-stop", "node-1"][..], 10),
        (&["data", "get", "k"], 0),
        (&["watch"], 0),
        (&["load", "--watch"], 0),
        (&["events", "--follow"], 0),
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let ended = dev.command(args).stdout(writer).output().unwrap();
        assert_eq!(ended.status.code(), Some(code), "{args:?}: {ended:?}");
    }
}

#[test]
fn endless_input_is_refused_with_its_limit() {
    let dev = Dev::start(12, 1, &[], None);
    dev.hear("healthy");
    for (args, code, limit) in [
        (&["data", "set", "k"][..], 1, "1048576"),
        (&["data", "set", "k", "--file", "/dev/zero"], 1, "1048576"),
        (&["locate", "--stdin"], 1, "268435456"),
        (&["status", "--token-file", "/dev/zero"], 2, "65536"),
        (&["data", "get", &"k".repeat(100_000)], 2, "65534"),
    ] {
        let zeros = std::fs::File::open("/dev/zero").unwrap();
        let ended = dev.command(args).stdin(zeros).output().unwrap();
        let error = String::from_utf8(ended.stderr).unwrap();
        assert!(error.contains(&format!("at most {limit} bytes")), "{error}");
        assert_eq!(ended.status.code(), Some(code), "{error}");
    }
}
