//! Three real processes on one local directory as the object store. Nodes are stopped and killed.

#[path = "../../../tests/child_process.rs"]
mod child_process;
#[path = "../../../tests/fleet.rs"]
mod fleet;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_http::Method;
use clusterkit_http::api::v1::LocateDocument;
use clusterkit_http::client::{HttpClient, HttpRequest};
use slatedb::object_store::local::LocalFileSystem;
use slatedb::{CloseReason, Db, ErrorKind};
use tokio::sync::watch;
use tokio::task::JoinSet;

use fleet::{Fleet, NODES, send_to_any};

/// The object store, in the directory of the fleet.
const STORE: &str = "store";
const LIMIT: Duration = Duration::from_secs(60);
/// How long one node may take to respond. A paused node does not respond.
const ATTEMPT: Duration = Duration::from_secs(3);

/// Sends requests to the nodes at these addresses.
#[derive(Clone)]
struct Asker {
    client: HttpClient,
    addresses: [String; NODES],
}

impl Asker {
    /// Sends `request` to `node`. After a temporary refusal, tries the next node.
    async fn ask(&self, node: usize, request: HttpRequest) -> (u16, String) {
        let mut addresses = self.addresses.clone();
        addresses.rotate_left(node % NODES);
        send_to_any(&self.client, &addresses, &request.timeout(ATTEMPT)).await
    }

    /// Waits until every node can take over.
    async fn settled(&self) {
        for node in 0..NODES {
            let settled = HttpRequest::get("/v1/settled");
            assert_eq!(self.ask(node, settled).await.0, 200);
        }
    }

    async fn put(&self, node: usize, name: &str, value: String) {
        let request = HttpRequest::new(Method::Put, format!("/items/{name}"));
        let answer = self.ask(node, request.body(value)).await;
        assert_eq!(answer, (200, String::new()));
    }

    async fn get(&self, node: usize, name: &str) -> (u16, String) {
        let request = HttpRequest::get(format!("/items/{name}"));
        self.ask(node, request).await
    }

    /// Finds the partition of an item, and the node that owns it.
    async fn locate(&self, name: &str) -> LocateDocument {
        let request = HttpRequest::get(format!("/v1/locate?key={name}"));
        let (_, found) = self.ask(0, request).await;
        serde_json::from_str(&found).unwrap()
    }
}

fn start() -> (Fleet, Asker) {
    let fleet = Fleet::start(env!("CARGO_BIN_EXE_bucket"), |bucket, _, dir| {
        bucket.env("BUCKET", format!("file://{}", dir.join(STORE).display()));
    });
    let asker = Asker {
        client: HttpClient::default(),
        addresses: fleet.addresses(),
    };
    (fleet, asker)
}

/// Writes one item after the other through `node`, and lists those that were acknowledged.
async fn write_items(asker: Asker, node: usize, acknowledged: watch::Sender<Vec<String>>) {
    for item in 0..u64::MAX {
        let name = format!("{node}-{item}");
        asker.put(node, &name, format!("value of {name}")).await;
        acknowledged.send_modify(|names| names.push(name));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_item_is_lost_while_nodes_stop_fail_and_pause() {
    let (mut fleet, asker) = start();
    let acknowledged = watch::Sender::new(Vec::new());
    let mut writers = JoinSet::new();
    for node in 0..NODES {
        writers.spawn(write_items(asker.clone(), node, acknowledged.clone()));
    }
    let mut acknowledged = acknowledged.subscribe();
    let rounds = std::env::var("KILLS").map_or(3, |kills| kills.parse().unwrap());
    for round in 0..rounds {
        // Each fault is injected into each node in turn.
        let node = (round + round / 3) % NODES;
        asker.settled().await;
        match round % 3 {
            0 => fleet.stop(node),
            1 => fleet.kill(node),
            _ => fleet.process(node).unwrap().signal("STOP"),
        }
        // The other nodes keep serving all partitions.
        let before = acknowledged.borrow().len();
        let goes_on = acknowledged.wait_for(|names| names.len() >= before + 50);
        let goes_on = tokio::time::timeout(LIMIT, goes_on).await;
        assert!(goes_on.is_ok_and(|names| names.is_ok()), "round {round}");
        match fleet.process(node) {
            // The paused node may still believe that it owns its partitions.
            Some(paused) => paused.signal("CONT"),
            None => fleet.run(node),
        }
    }
    writers.shutdown().await;
    let written = acknowledged.borrow().clone();
    for (at, name) in written.iter().enumerate() {
        let found = asker.get(at % NODES, name).await;
        assert_eq!(found, (200, format!("value of {name}")));
    }
    let written = written.len();
    println!("{written} items written and found, {rounds} nodes stopped, killed or paused");
}

/// Returns whether a file in `dir` contains `text`.
fn contains(dir: &Path, text: &str) -> bool {
    fs::read_dir(dir).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        match fs::read(&path) {
            Ok(file) => file.windows(text.len()).any(|part| part == text.as_bytes()),
            Err(_) => path.is_dir() && contains(&path, text),
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_serves_the_items_of_a_killed_one_although_none_has_a_copy() {
    let (mut fleet, asker) = start();
    asker.settled().await;
    asker.put(0, "ada", "first program".into()).await;
    assert!(contains(&fleet.dir.path().join(STORE), "first program"));
    for node in 0..NODES {
        assert!(!contains(&fleet.data(node), "first program"));
    }
    let owner = &asker.locate("ada").await.holders[0].node;
    let owner = (0..NODES).find(|node| *owner == *format!("node-{node}"));
    fleet.kill(owner.unwrap());
    fs::remove_dir_all(fleet.data(owner.unwrap())).unwrap();
    let found = asker.get(owner.unwrap() + 1, "ada").await;
    assert_eq!(found, (200, "first program".into()));
    let delete = HttpRequest::new(Method::Delete, "/items/ada");
    assert_eq!(asker.ask(0, delete).await.0, 200);
    assert_eq!(asker.get(0, "ada").await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_owner_cannot_write_when_its_successor_has_opened_the_database() {
    let (fleet, asker) = start();
    asker.settled().await;
    asker.put(0, "ada", "before".into()).await;
    // This test takes the part of a process that wrongly believes that it is the owner.
    let store = LocalFileSystem::new_with_prefix(fleet.dir.path().join(STORE)).unwrap();
    let partition = asker.locate("ada").await.partition.to_string();
    let old = Db::open(partition, Arc::new(store)).await.unwrap();
    assert_eq!(old.get("ada").await.unwrap().unwrap(), "before");
    // The owner opens the database again.
    asker.put(0, "ada", "after".into()).await;
    let written = async { old.put("ada", "late").await?.await_durable().await };
    let refused = written.await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Closed(CloseReason::Fenced));
    assert_eq!(asker.get(1, "ada").await, (200, "after".into()));
}
