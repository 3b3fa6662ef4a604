//! Tests of `kv` processes that are all killed at once. When they start again, one of them finds no
//! store, or an old copy of its own. No acknowledged record may be lost.

use std::fs;
use std::path::{Path, PathBuf};

use clusterkit::testing::ReservedPort;
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::LIMIT;
use crate::fleet::{Fleet, NODES, send_to_any};

const KEYS: usize = 48;

/// Starts the nodes, and returns them with the ports on which they serve keys.
fn start() -> (Fleet, [ReservedPort; NODES]) {
    let ports = [(); NODES].map(|()| ReservedPort::any());
    let fleet = Fleet::start(env!("CARGO_BIN_EXE_kv"), |kv, node, _| {
        kv.args(["--kv-addr", &ports[node].address(), "--store", "disk"]);
        kv.args(["--partitions", "16", "--expect", "3"]);
    });
    (fleet, ports)
}

fn store(fleet: &Fleet, node: usize) -> PathBuf {
    fleet.data(node).join("replica.log")
}

async fn send(port: &ReservedPort, request: HttpRequest) -> (u16, String) {
    let request = request.timeout(LIMIT);
    send_to_any(&HttpClient::default(), &[port.address()], &request).await
}

/// Writes every key. Returns when all writes are acknowledged.
async fn write(ports: &[ReservedPort], value: &str) {
    for key in 0..KEYS {
        let request = HttpRequest::post(format!("/kv/set?key=k{key}")).body(value.to_owned());
        let (status, text) = send(&ports[key % NODES], request).await;
        assert_eq!(status, 200, "{text}");
    }
}

/// Checks that every key has this value, through another node than the one that wrote it.
async fn verify(ports: &[ReservedPort], value: &str) {
    for key in 0..KEYS {
        let request = HttpRequest::get(format!("/kv/get?key=k{key}"));
        let request = request.header("accept", "application/octet-stream");
        let found = send(&ports[(key + 1) % NODES], request).await;
        assert_eq!(found, (200, value.to_owned()), "k{key}");
    }
}

fn copy(from: &Path, to: &Path) {
    fs::copy(from, to).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_are_killed_and_one_store_file_is_missing_afterwards() {
    let (mut fleet, ports) = start();
    write(&ports, "first").await;
    for lost in 0..NODES {
        let value = format!("written before node {lost} lost its store");
        write(&ports, &value).await;
        fleet.kill_all();
        fs::remove_file(store(&fleet, lost)).unwrap();
        fleet.run_all();
        verify(&ports, &value).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_are_killed_and_one_store_file_is_an_old_copy_afterwards() {
    let (mut fleet, ports) = start();
    write(&ports, "first").await;
    let backup = fleet.dir.path().join("backup");
    for old in 0..NODES {
        let value = format!("written after the copy of node {old} was made");
        // The store is copied while the process runs that also makes the later writes. For the last
        // node, it is copied while the previous process runs.
        copy(&store(&fleet, old), &backup);
        if old + 1 == NODES {
            fleet.kill_all();
            fleet.run_all();
        }
        write(&ports, &value).await;
        fleet.kill_all();
        copy(&backup, &store(&fleet, old));
        fleet.run_all();
        verify(&ports, &value).await;
    }
}
