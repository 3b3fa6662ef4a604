//! [`Fleet`]: three processes of one application, for the tests of several crates. The module that
//! includes this file defines `LIMIT`, and includes `child_process.rs`.
#![allow(dead_code, reason = "no test binary uses every method")]
#![allow(clippy::print_stderr, reason = "a failure shows the logs")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clusterkit::testing::ReservedPort;
use clusterkit_http::client::{HttpClient, HttpRequest};
use tempfile::TempDir;

use super::LIMIT;
use super::child_process::ChildProcess;

pub(crate) const NODES: usize = 3;

/// The nodes `node-0` to `node-2` on fixed addresses, running or not. A test that fails prints
/// their logs.
pub(crate) struct Fleet {
    running: [Option<ChildProcess>; NODES],
    commands: [Command; NODES],
    pub(crate) ports: [ReservedPort; NODES],
    pub(crate) dir: TempDir,
    client: HttpClient,
}

impl Fleet {
    /// Starts all nodes. `configure` gets each node's command, its number and the directory of the
    /// fleet.
    pub(crate) fn start(
        program: impl AsRef<Path>,
        configure: impl Fn(&mut Command, usize, &Path),
    ) -> Self {
        let mut fleet = Self {
            running: Default::default(),
            commands: [program.as_ref(); NODES].map(Command::new),
            ports: [(); NODES].map(|()| ReservedPort::any()),
            dir: tempfile::tempdir().unwrap(),
            client: HttpClient::default(),
        };
        let addresses = fleet.addresses();
        for (node, address) in addresses.iter().enumerate() {
            let data = fleet.data(node);
            let command = fleet.commands[node]
                .env_clear()
                .envs(std::env::var_os("RUST_LOG").map(|filter| ("RUST_LOG", filter)))
                .env("NODE_ID", format!("node-{node}"))
                .env("HTTP_ADDR", address)
                .env("JOIN_ADDR", addresses.join(","))
                .env("DATA_DIR", data);
            configure(command, node, fleet.dir.path());
        }
        fleet.run_all();
        fleet
    }

    pub(crate) fn run(&mut self, node: usize) {
        let log = self.log(node);
        self.running[node] = Some(ChildProcess::spawn_logged(&mut self.commands[node], &log));
    }

    pub(crate) fn run_all(&mut self) {
        (0..NODES).for_each(|node| self.run(node));
    }

    pub(crate) fn process(&self, node: usize) -> Option<&ChildProcess> {
        self.running[node].as_ref()
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.running[node] = None;
    }

    /// Kills all nodes at once, so that none notices the end of another.
    pub(crate) fn kill_all(&mut self) {
        for process in self.running.iter_mut().flatten() {
            process.kill().unwrap();
        }
        self.running = Default::default();
    }

    /// Stops a node as a supervisor does, and waits for its exit.
    pub(crate) fn stop(&mut self, node: usize) {
        let status = self.running[node].take().unwrap().terminate();
        assert!(status.success(), "{status}");
    }

    pub(crate) fn addresses(&self) -> [String; NODES] {
        self.ports.each_ref().map(ReservedPort::address)
    }

    pub(crate) fn data(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("node-{node}"))
    }

    fn log(&self, node: usize) -> PathBuf {
        self.data(node).with_extension("log")
    }

    pub(crate) fn logs(&self) -> String {
        let logs = (0..NODES).map(|node| fs::read_to_string(self.log(node)).unwrap_or_default());
        Vec::from_iter(logs).join("\n")
    }

    /// Sends `request` to `node`, as [`send_to_any`] does.
    pub(crate) async fn send(&self, node: usize, request: &HttpRequest) -> (u16, String) {
        let request = request.clone().timeout(LIMIT);
        send_to_any(&self.client, &[self.ports[node].address()], &request).await
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
    }
}

/// Sends `request` to the `addresses` in turn while it fails temporarily. Returns the status and
/// the body.
pub(crate) async fn send_to_any(
    client: &HttpClient,
    addresses: &[String],
    request: &HttpRequest,
) -> (u16, String) {
    let sending = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        for address in addresses.iter().cycle() {
            ticks.tick().await;
            if let Ok(response) = client.send(address, request.clone()).await
                && !matches!(response.status(), 421 | 429 | 503 | 504)
            {
                let body = String::from_utf8_lossy(response.body()).into_owned();
                return (response.status(), body);
            }
        }
        panic!("no address was given")
    };
    let response = tokio::time::timeout(LIMIT, sending).await;
    response.unwrap_or_else(|_| panic!("no response of {addresses:?} to {request:?}"))
}
