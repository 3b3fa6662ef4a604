//! A client that behaves like the Go library's, and uses no code of ours to find a key.

use clusterkit::Options;
use clusterkit::options::HashAlgorithm;
use clusterkit_examples::kv::{KvNode, Medium};
use clusterkit_http::client::{HttpClient, HttpRequest};
use serde_json::{Value, json};

use crate::{LIMIT, settled};

/// Keys with the first four bytes of their MD5, as the Go library computes them.
const KEYS: [(&str, u64); 3] = [
    ("user:1", 3_182_550_288),
    ("user:123", 2_430_271_536),
    ("a", 214_005_177),
];

/// Sends `request` on a connection of its own. `port` has the form `:9080`.
async fn ask(port: &Value, request: HttpRequest) -> Value {
    let address = format!("localhost{}", port.as_str().unwrap());
    let client = HttpClient::default();
    client.json(&address, request.timeout(LIMIT)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_earlier_releases_finds_the_primary_and_writes_to_every_copy() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes: Vec<KvNode> = Vec::new();
    for id in ["node-1", "node-2", "node-3"] {
        let mut options = Options::new(id, "127.0.0.1:0")
            .data_dir(dir.path().join(id))
            .partitions(64)
            .hash(HashAlgorithm::Md5)
            .legacy_addresses(true);
        if let Some(seed) = nodes.first() {
            options = options.join(seed.cluster().address());
        }
        let node = KvNode::start(options, "127.0.0.1:0", None, Medium::Memory);
        nodes.push(node.await.unwrap());
    }
    let seed = nodes[0].cluster();
    settled(&nodes[0], 3).await;
    seed.wait_settled(LIMIT).await.unwrap();

    let port = json!(seed.address().trim_start_matches("127.0.0.1"));
    let found = ask(&port, HttpRequest::get("/cluster")).await;
    let cluster = &found["cluster"];
    let hash = &found["hash_config"];
    assert_eq!(hash["algorithm"], "md5");
    for (key, md5) in KEYS {
        let number = md5 % hash["modulo"].as_u64().unwrap();
        let name = hash["format"]
            .as_str()
            .unwrap()
            .replace("%d", &number.to_string());
        let partition = &cluster["partition_map"]["partitions"][name];
        let primary = &partition["primary_node"];
        let replicas = partition["replica_nodes"].as_array().unwrap();
        assert_eq!(replicas.len(), 2);
        for id in replicas.iter().chain([primary]) {
            let mut all = cluster["nodes"].as_array().unwrap().iter();
            let port = &all.find(|node| node["id"] == *id).unwrap()["services"]["kv"];
            let record = json!({"key": key, "value": id});
            let written = ask(port, HttpRequest::post("/kv/set").json_body(&record)).await;
            assert_eq!(written["partition"], number);
            assert_eq!(written["node_id"], *primary);
            let read = ask(port, HttpRequest::get(format!("/kv/get?key={key}"))).await;
            assert_eq!(read, record);
        }
    }
    for node in nodes {
        node.shutdown().await;
    }
}
