//! Tests of `kv` processes that are all killed at once. When they start again, one of them finds no
//! store, or an old copy of its own. No acknowledged record may be lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clusterkit::testing::ReservedPort;
use clusterkit_http::client::{HttpClient, HttpRequest};
use tempfile::TempDir;

use crate::LIMIT;
use crate::child_process::ChildProcess;

const NODES: usize = 3;
const KEYS: usize = 48;

/// Three nodes on fixed addresses, running or not.
struct Fleet {
    dir: TempDir,
    http: Vec<String>,
    kv: Vec<String>,
    running: Vec<ChildProcess>,
    client: HttpClient,
    _ports: Vec<ReservedPort>,
}

impl Fleet {
    fn new() -> Self {
        let ports: Vec<_> = (0..NODES * 2).map(|_| ReservedPort::any()).collect();
        let addresses = ports.iter().map(ReservedPort::address);
        let mut http: Vec<String> = addresses.collect();
        let kv = http.split_off(NODES);
        Self {
            dir: tempfile::tempdir().unwrap(),
            http,
            kv,
            running: Vec::new(),
            client: HttpClient::default(),
            _ports: ports,
        }
    }

    fn start_all(&mut self) {
        for node in 0..NODES {
            let home = self.dir.path().join(node.to_string());
            fs::create_dir_all(&home).unwrap();
            let mut command = Command::new(env!("CARGO_BIN_EXE_kv"));
            command
                .args(["--node-id", &format!("node-{}", node + 1)])
                .args(["--http-addr", &self.http[node]])
                .args(["--kv-addr", &self.kv[node]])
                .args(["--data-dir", home.to_str().unwrap()])
                .args(["--store", "disk"])
                .args(["--partitions", "16", "--expect", "3"]);
            if node > 0 {
                command.args(["--join-addr", &self.http[0]]);
            }
            let process = ChildProcess::spawn_logged(&mut command, &home.join("log"));
            self.running.push(process);
        }
    }

    fn kill_all(&mut self) {
        // All at once: no node may notice that another one has ended.
        for process in &mut self.running {
            process.kill().unwrap();
        }
        self.running.clear();
    }

    fn store(&self, node: usize) -> PathBuf {
        self.dir.path().join(node.to_string()).join("replica.log")
    }

    /// Sends `request` to `node` until the answer is not a temporary refusal.
    async fn ask(&self, node: usize, request: HttpRequest) -> (u16, String) {
        let asking = async {
            let mut tries = tokio::time::interval(Duration::from_millis(20));
            loop {
                tries.tick().await;
                let request = request.clone().within(LIMIT);
                match self.client.send(&self.kv[node], request).await {
                    Ok(answer) if !matches!(answer.status(), 421 | 429 | 503 | 504) => {
                        let text = String::from_utf8_lossy(answer.body()).into_owned();
                        return (answer.status(), text);
                    }
                    Ok(_) | Err(_) => {}
                }
            }
        };
        let answered = tokio::time::timeout(LIMIT, asking).await;
        answered.unwrap_or_else(|_| panic!("no answer of node {node}:\n{}", self.logs()))
    }

    /// Writes every key. Returns when all writes are acknowledged.
    async fn write(&self, value: &str) {
        for key in 0..KEYS {
            let request = HttpRequest::post(format!("/kv/set?key=k{key}"));
            let request = request.body(value.to_owned());
            let (status, text) = self.ask(key % NODES, request).await;
            assert_eq!(status, 200, "{text}");
        }
    }

    /// Checks that every key has this value, through another node than the one that wrote it.
    async fn verify(&self, value: &str) {
        let mut wrong = Vec::new();
        for key in 0..KEYS {
            let node = (key + 1) % NODES;
            let request = HttpRequest::get(format!("/kv/get?key=k{key}"));
            let request = request.header("accept", "application/octet-stream");
            let found = self.ask(node, request).await;
            if found != (200, value.to_owned()) {
                wrong.push((key, node, found));
            }
        }
        assert!(
            wrong.is_empty(),
            "{} of {}: {wrong:?}\n{}",
            wrong.len(),
            KEYS,
            self.logs()
        );
    }

    fn logs(&self) -> String {
        let log = |node: usize| {
            let path = self.dir.path().join(node.to_string()).join("log");
            fs::read_to_string(path).unwrap_or_default()
        };
        (0..NODES).map(log).collect()
    }
}

fn copy(from: &Path, to: &Path) {
    fs::copy(from, to).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_are_killed_and_one_store_file_is_missing_afterwards() {
    let mut fleet = Fleet::new();
    fleet.start_all();
    fleet.write("first").await;
    for lost in 0..NODES {
        let value = format!("written before node {lost} lost its store");
        fleet.write(&value).await;
        fleet.kill_all();
        fs::remove_file(fleet.store(lost)).unwrap();
        fleet.start_all();
        fleet.verify(&value).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_are_killed_and_one_store_file_is_an_old_copy_afterwards() {
    let mut fleet = Fleet::new();
    fleet.start_all();
    fleet.write("first").await;
    let backup = fleet.dir.path().join("backup");
    for old in 0..NODES {
        let value = format!("written after the copy of node {old} was made");
        // The copy is made from the process that also makes the later writes. For the last node, it
        // is made from the process before that one.
        copy(&fleet.store(old), &backup);
        if old + 1 == NODES {
            fleet.kill_all();
            fleet.start_all();
        }
        fleet.write(&value).await;
        fleet.kill_all();
        copy(&backup, &fleet.store(old));
        fleet.start_all();
        fleet.verify(&value).await;
    }
}
