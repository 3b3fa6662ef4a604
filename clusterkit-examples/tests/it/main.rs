//! Tests of the key-value service over real embedded nodes in one process: form, write, lose a
//! node, grow, leave. `cargo xtask cluster-test` tests several processes and `kill -9`.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod accidents;
mod chat;
#[path = "../../../tests/child_process.rs"]
mod child_process;
mod earlier;
#[cfg(unix)]
#[path = "../../../tests/etcd_server.rs"]
mod etcd_server;
#[path = "../../../tests/few_files.rs"]
mod few_files;
#[path = "../../../tests/fleet.rs"]
mod fleet;
mod load;
mod process;
mod queue;
mod releases;
mod services;
#[cfg(unix)]
mod signals;
mod stores;
mod watch;

use std::path::Path;
use std::time::Duration;

use clusterkit::Options;
use clusterkit::cluster::NodeStatus;
use clusterkit::id::Epoch;
use clusterkit::policy::{AckMode, WritePolicy};
use clusterkit_examples::kv::{KvNode, Medium, VALUE_MAX_BYTES};
use clusterkit_http::Method;
use clusterkit_http::api::v1::StatusDocument;
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use tokio::time::interval;

const LIMIT: Duration = Duration::from_secs(30);
const PARTITIONS: u32 = 16;

async fn eventually<T>(limit: Duration, what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let polling = async {
        let mut ticks = interval(Duration::from_millis(50));
        loop {
            ticks.tick().await;
            if let Some(found) = attempt().await {
                return found;
            }
        }
    };
    let found = tokio::time::timeout(limit, polling).await;
    found.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

async fn start(id: u64, seed: Option<&KvNode>, dir: &Path, store: Medium) -> KvNode {
    let mut options = Options::new(format!("node-{id}"), "127.0.0.1:0")
        .data_dir(dir.join(format!("node-{id}")))
        .partitions(PARTITIONS)
        .leave_timeout(LIMIT);
    if let Some(seed) = seed {
        options = options.join(seed.cluster().address());
    }
    let node = KvNode::start(options, "127.0.0.1:0", None, store)
        .await
        .unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    node
}

async fn set(node: &KvNode, key: &str, value: &str) -> HttpResponse {
    let document = serde_json::json!({"key": key, "value": value});
    let request = HttpRequest::post("/kv/set").json_body(&document);
    send(node, request).await
}

async fn get(node: &KvNode, key: &str) -> Option<String> {
    let answer = send(node, HttpRequest::get(format!("/kv/get?key={key}"))).await;
    if answer.status() == 404 {
        return None;
    }
    let document: serde_json::Value = answer.json("").unwrap();
    let text = document["value"].as_str();
    Some(
        text.unwrap_or_else(|| panic!("no value of {key}: {document}"))
            .to_owned(),
    )
}

async fn send(node: &KvNode, request: HttpRequest) -> HttpResponse {
    let client = HttpClient::default();
    client
        .send(node.address(), request.timeout(LIMIT))
        .await
        .unwrap()
}

/// Writes through every node in turn. Repeats each write until it is acknowledged.
async fn load(nodes: &[&KvNode], prefix: &str, count: usize) {
    for i in 0..count {
        let node = nodes[i % nodes.len()];
        let written = async {
            while set(node, &format!("{prefix}{i}"), &value(prefix, i))
                .await
                .status()
                != 200
            {}
        };
        tokio::time::timeout(LIMIT, written).await.unwrap();
    }
}

fn value(prefix: &str, i: usize) -> String {
    format!("value of {prefix}{i} \u{e9}\n")
}

/// Checks that every record of `prefix` can be read through every node.
async fn verify(nodes: &[&KvNode], prefix: &str, count: usize) {
    for i in 0..count {
        for node in nodes {
            let found = get(node, &format!("{prefix}{i}")).await;
            assert_eq!(
                found.as_deref(),
                Some(value(prefix, i).as_str()),
                "{prefix}{i}"
            );
        }
    }
}

/// Waits until `node` sees `count` active members, and every partition has three in-sync copies (or
/// one on each node, if there are fewer) and does not move.
async fn settled(node: &KvNode, count: usize) {
    let copies = count.min(3);
    let waiting = async {
        let mut known = Epoch::default();
        loop {
            let topology = node.cluster().changed(known).await;
            known = topology.epoch();
            let serving = topology.nodes().iter();
            let serving = serving
                .filter(|node| node.status == NodeStatus::Active)
                .count();
            let whole = topology.partitions().all(|partition| {
                topology.joining(partition).count() == 0
                    && topology
                        .in_sync(partition)
                        .filter(|node| node.status.is_live())
                        .count()
                        == copies
            });
            if serving == count && whole {
                return;
            }
        }
    };
    let waited = tokio::time::timeout(LIMIT, waiting).await;
    waited.unwrap_or_else(|_| {
        panic!(
            "{count} nodes did not settle: {:?}",
            node.cluster().cluster()
        )
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_keeps_its_records_over_a_restart() {
    restart_alone(Medium::Disk).await;
    restart_alone(Medium::Database).await;
}

async fn restart_alone(store: Medium) {
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, dir.path(), store).await;
    load(&[&node], "k", 20).await;
    assert_eq!(get(&node, "none").await, None);
    let deleted = send(&node, HttpRequest::post("/kv/delete?key=k0")).await;
    assert_eq!(deleted.status(), 200);
    node.shutdown().await;
    let node = start(1, None, dir.path(), store).await;
    assert_eq!(get(&node, "k0").await, None);
    load(&[&node], "k", 1).await;
    verify(&[&node], "k", 20).await;
    let stats: serde_json::Value = send(&node, HttpRequest::get("/kv/stats"))
        .await
        .json("")
        .unwrap();
    assert_eq!(
        (&stats["node_id"], &stats["keys"]),
        (&"node-1".into(), &20.into())
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_answers_have_the_shapes_of_earlier_releases() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, dir.path(), Medium::Memory).await;
    let get = async |path: &str| {
        let answer = send(&node, HttpRequest::get(path)).await;
        let text = String::from_utf8_lossy(answer.body()).into_owned();
        (answer.status(), text)
    };
    let fields = |answer: (u16, String), expected: serde_json::Value| {
        let document: serde_json::Value = serde_json::from_str(&answer.1).unwrap();
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!((answer.0, &document[name]), (200, value), "{}", answer.1);
        }
    };
    let written = set(&node, "user:1", "Jane").await;
    let written = String::from_utf8_lossy(written.body()).into_owned();
    let ok = serde_json::json!({"status": "ok", "node_id": "node-1", "node": "node-1",
        "role": "primary"});
    fields((200, written), ok);
    let found = serde_json::json!({"key": "user:1", "value": "Jane"});
    fields(get("/kv/get?key=user:1").await, found);
    let stats = serde_json::json!({"node_id": "node-1", "keys": 1, "mode": "sync-all"});
    let local = serde_json::json!({"value": "Jane", "role": "primary", "node_id": "node-1"});
    fields(get("/kv/get?key=user:1&local=1").await, local);
    let partitions = serde_json::json!({"stored": 1, "primary": PARTITIONS, "replica": 0});
    let sizes = serde_json::json!({"bytes": 10, "deleted": 0, "partitions": partitions});
    fields(get("/kv/stats").await, sizes);
    let before = node.cluster().topology().epoch().value();
    let response = send(&node, HttpRequest::get("/kv/stats")).await;
    let epochs = before..=node.cluster().topology().epoch().value();
    let document: serde_json::Value = response.json("").unwrap();
    assert!(epochs.contains(&document["epoch"].as_u64().unwrap()));
    assert!(
        epochs.contains(
            &response
                .header("x-clusterkit-epoch")
                .unwrap()
                .parse()
                .unwrap()
        )
    );
    fields(get("/kv/stats").await, stats);
    let mut policy = WritePolicy::default();
    policy.ack = Some(AckMode::Quorum);
    let admin = node.cluster().admin();
    admin.set_write_policy(policy).await.unwrap();
    node.cluster().read_barrier().await.unwrap();
    let quorum = serde_json::json!({"mode": "sync-quorum"});
    fields(get("/kv/stats").await, quorum);
    let partition = format!("partition-{}", node.cluster().partition(b"user:1"));
    let copy =
        serde_json::json!({"partition_id": partition, "count": 1, "keys": {"user:1": "Jane"}});
    fields(
        get(&format!("/kv/migrate?partition={partition}")).await,
        copy,
    );
    let deleted = serde_json::json!({"status": "deleted"});
    assert_eq!(get("/kv/delete?key=user:1").await.0, 405);
    for path in ["/kv/delete?key=user:1", "/kv/delete?key=user:1&local=1"] {
        let response = send(&node, HttpRequest::post(path)).await;
        let text = String::from_utf8_lossy(response.body()).into_owned();
        fields((response.status(), text), deleted.clone());
    }
    let text = |text: &str| text.to_owned();
    assert_eq!(
        get("/kv/get?key=user:1").await,
        (404, text("key not found\n"))
    );
    for path in ["/kv/get", "/kv/get?key=&local=1"] {
        assert_eq!(get(path).await, (400, text("key required\n")), "{path}");
    }
    for path in ["/kv/get", "/kv/set", "/kv/delete"] {
        let method = if path == "/kv/get" {
            Method::Get
        } else {
            Method::Post
        };
        let latin1 = HttpRequest::new(method, format!("{path}?key=M%FCller"));
        assert_eq!(send(&node, latin1).await.status(), 400, "{path}");
    }
    let with_bom = HttpRequest::post("/kv/set").body("\u{feff}{\"key\": \"k\", \"value\": \"v\"}");
    let refused = send(&node, with_bom).await;
    assert_eq!(refused.status(), 400);
    assert!(String::from_utf8_lossy(refused.body()).contains("byte order mark"));
    assert_eq!(set(&node, "", "Jane").await.status(), 400);
    assert_eq!(set(&node, &"k".repeat(4_097), "Jane").await.status(), 400);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_other_sites_are_refused_on_both_ports() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, dir.path(), Medium::Memory).await;
    load(&[&node], "k", 1).await;
    let requests = [
        HttpRequest::post("/kv/set?key=k0").header("origin", "http://other.example"),
        HttpRequest::post("/kv/delete?key=k0").header("origin", "null"),
        HttpRequest::get("/kv/get?key=k0").header("sec-fetch-site", "cross-site"),
    ];
    let client = HttpClient::default();
    for address in [node.address(), node.cluster().address()] {
        for request in &requests {
            let response = client.send(address, request.clone()).await.unwrap();
            assert_eq!(response.status(), 403, "{request:?}");
        }
        let own = HttpRequest::get("/kv/get?key=k0").header("origin", format!("http://{address}"));
        assert_eq!(client.send(address, own).await.unwrap().status(), 200);
    }
    verify(&[&node], "k", 1).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_survive_the_loss_the_return_and_the_leave_of_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let one = start(1, None, dir.path(), Medium::Memory).await;
    load(&[&one], "alone-", 10).await;
    let two = start(2, Some(&one), dir.path(), Medium::Memory).await;
    let three = start(3, Some(&one), dir.path(), Medium::Memory).await;
    settled(&one, 3).await;
    load(&[&one, &two, &three], "three-", 30).await;
    verify(&[&two, &three], "alone-", 10).await;

    // The first node formed the cluster and is most likely the leader.
    one.shutdown().await;
    load(&[&two, &three], "two-", 20).await;
    verify(&[&two, &three], "three-", 30).await;

    // The memory of the node is empty, so it has to copy everything before it is in sync.
    let one = start(1, None, dir.path(), Medium::Memory).await;
    settled(&two, 3).await;
    let four = start(4, Some(&two), dir.path(), Medium::Memory).await;
    settled(&one, 4).await;
    two.cluster().leave().await.unwrap();
    two.shutdown().await;
    settled(&four, 3).await;
    load(&[&one, &three, &four], "last-", 20).await;
    for (prefix, count) in [("alone-", 10), ("three-", 30), ("two-", 20), ("last-", 20)] {
        verify(&[&one, &three, &four], prefix, count).await;
    }
    for node in [one, three, four] {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_of_8_mib_is_forwarded_replicated_and_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let one = start(1, None, dir.path(), Medium::Disk).await;
    let two = start(2, Some(&one), dir.path(), Medium::Disk).await;
    settled(&one, 2).await;
    one.cluster().wait_settled(LIMIT).await.unwrap();
    let mut keys = (0..1_000).map(|number| format!("key-{number}"));
    let topology = one.cluster().topology();
    let key = keys.find(|key| topology.is_replica(topology.partition(key.as_bytes())));
    let key = key.unwrap();
    // Encoded as JSON, this value exceeds the size limit of a forwarded body.
    let value = "\"".repeat(VALUE_MAX_BYTES);
    let until_ok = async |node: &KvNode, request: HttpRequest| {
        let retrying = async {
            loop {
                let response = send(node, request.clone()).await;
                if response.status() < 500 && response.status() != 421 {
                    assert_eq!(response.status(), 200);
                    return response.into_body();
                }
            }
        };
        tokio::time::timeout(LIMIT, retrying).await.unwrap()
    };
    let write = HttpRequest::post(format!("/kv/set?key={key}"));
    let too_large = write.clone().body(vec![0; VALUE_MAX_BYTES + 1]);
    assert_eq!(send(&one, too_large).await.status(), 413);
    until_ok(&one, write.body(value.clone())).await;
    let read = HttpRequest::get(format!("/kv/get?key={key}"));
    let document = until_ok(&one, read.clone()).await;
    let envelope = format!(r#"{{"key":"{key}","value":""}}"#);
    assert_eq!(document.len(), 2 * VALUE_MAX_BYTES + envelope.len());

    // The replica becomes the only node.
    two.cluster().leave().await.unwrap();
    two.shutdown().await;
    let alone = async {
        while one.cluster().wait_settled(LIMIT).await.is_err() || voters(&one).await > 1 {}
    };
    tokio::time::timeout(LIMIT, alone).await.unwrap();
    one.shutdown().await;
    let one = start(1, None, dir.path(), Medium::Disk).await;
    let raw = until_ok(&one, read.header("accept", "application/octet-stream")).await;
    assert!(raw == value, "{} bytes", raw.len());
    one.shutdown().await;
}

async fn voters(node: &KvNode) -> usize {
    let client = HttpClient::default();
    let request = HttpRequest::get("/v1/status").timeout(LIMIT);
    let status: StatusDocument = client
        .json(node.cluster().address(), request)
        .await
        .unwrap();
    status.quorum.voters.len()
}

/// Stops three nodes one after another, or all at once, with writes up to the end. Starts them
/// again and checks all acknowledged records.
async fn stopped_and_started(at_once: bool) {
    let dir = tempfile::tempdir().unwrap();
    let one = start(1, None, dir.path(), Medium::Disk).await;
    let two = start(2, Some(&one), dir.path(), Medium::Disk).await;
    let three = start(3, Some(&one), dir.path(), Medium::Disk).await;
    settled(&one, 3).await;
    load(&[&one, &two, &three], "all-", 30).await;
    let cluster = one.cluster().cluster().id;
    let addresses = [&one, &two, &three].map(|node| node.cluster().address().to_owned());
    if at_once {
        tokio::join!(one.shutdown(), two.shutdown(), three.shutdown());
    } else {
        one.shutdown().await;
        load(&[&two, &three], "two-", 20).await;
        two.shutdown().await;
        three.shutdown().await;
    }
    let again = (1..).zip(&addresses).map(|(id, address)| {
        let options = Options::new(format!("node-{id}"), address.as_str())
            .data_dir(dir.path().join(format!("node-{id}")));
        KvNode::start(options, "127.0.0.1:0", None, Medium::Disk)
    });
    let nodes = futures_util::future::try_join_all(again).await.unwrap();
    settled(&nodes[0], 3).await;
    let all: Vec<&KvNode> = nodes.iter().collect();
    assert!(
        all.iter()
            .all(|node| node.cluster().cluster().id == cluster)
    );
    verify(&all, "all-", 30).await;
    if !at_once {
        verify(&all, "two-", 20).await;
    }
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_record_is_there_after_all_nodes_were_stopped_one_after_another() {
    Box::pin(stopped_and_started(false)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_record_is_there_after_all_nodes_were_stopped_at_once() {
    Box::pin(stopped_and_started(true)).await;
}
