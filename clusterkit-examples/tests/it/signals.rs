//! SIGTERM at the first moment at which a process says that it is ready.

use std::process::{Command, Stdio};

use clusterkit::testing::ReservedPort;
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::LIMIT;
use crate::child_process::ChildProcess;

/// `kv` has `Options::catch_signals`; `hooks` only calls `run_until_signal`.
#[tokio::test]
async fn sigterm_right_after_ready_is_a_graceful_shutdown() {
    for program in [env!("CARGO_BIN_EXE_kv"), env!("CARGO_BIN_EXE_hooks")] {
        let dir = tempfile::tempdir().unwrap();
        let port = ReservedPort::any();
        for _ in 0..5 {
            let mut command = Command::new(program);
            command
                .env_clear()
                .envs([
                    ("NODE_ID", "a"),
                    ("HTTP_ADDR", &port.address()),
                    ("KV_PORT", "0"),
                ])
                .env("CLUSTERKIT_PARTITIONS", "4096")
                .env("DATA_DIR", dir.path())
                .stderr(Stdio::null());
            let mut node = ChildProcess::spawn(&mut command);
            // The shell is running already, so it sends the signal as soon as its input ends.
            let script = format!("read line; kill {}", node.id());
            let mut shell = Command::new("sh");
            let mut shell = ChildProcess::spawn(shell.args(["-c", &script]).stdin(Stdio::piped()));
            let client = HttpClient::default();
            let address = port.address();
            let ready = async {
                let probe = || client.send(&address, HttpRequest::get("/v1/ready"));
                while !probe().await.is_ok_and(|response| response.status() == 200) {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(LIMIT, ready).await.unwrap();
            assert!(shell.wait().unwrap().success());
            let status = node.wait().unwrap();
            assert!(status.success(), "{program}: {status}");
        }
    }
}
