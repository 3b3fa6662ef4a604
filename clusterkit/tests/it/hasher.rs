//! Clusters with an application's own hash of keys.

use std::assert_matches;
use std::path::Path;

use axum::Router;
use axum::extract::Extension;
use axum::routing::get;
use clusterkit::client::http::{HttpClient, HttpError, HttpRequest};
use clusterkit::client::{Client, ClientBuilder, ConnectError};
use clusterkit::cluster::Topology;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::options::{HashAlgorithm, KeyHasher, Reduction};
use clusterkit::routing::{OwnedKey, OwnerLayer};
use clusterkit::{ClusterKit, Options};
use serde_json::Value;

use crate::support::{LIMIT, Nodes, options, wait_until};

const PARTITIONS: u8 = 8;

/// Hashes a key to its first byte plus `offset`.
#[derive(Debug)]
struct FirstByte {
    name: &'static str,
    offset: u64,
}

impl KeyHasher for FirstByte {
    fn name(&self) -> &str {
        self.name
    }

    fn hash(&self, key: &[u8]) -> u64 {
        key.first().copied().map_or(0, u64::from) + self.offset
    }

    fn reduction(&self) -> Reduction {
        Reduction::Modulo
    }
}

const OURS: FirstByte = FirstByte {
    name: "first_byte",
    offset: 0,
};
const NAMESAKE: FirstByte = FirstByte { offset: 1, ..OURS };
const OTHER: FirstByte = FirstByte {
    name: "other",
    ..OURS
};

/// The wrong hashers that a process may have in place of [`OURS`], each with the error that the
/// process gets.
const WRONG: [(Option<&FirstByte>, &str); 3] = [
    (
        None,
        "key_hasher is empty, must be `first_byte`, as in the cluster",
    ),
    (
        Some(&OTHER),
        "key_hasher is `other`, must be `first_byte`, as in the cluster",
    ),
    (
        Some(&NAMESAKE),
        "key_hasher is `first_byte`, must be the same function as in the cluster: it has that \
         name, but maps keys differently",
    ),
];

/// Returns a key for each partition. Only the key's group, in braces, maps it to that partition:
/// the digit 0 is the byte 48, which is a multiple of 8.
fn keys() -> impl Iterator<Item = (String, PartitionId)> {
    (0..PARTITIONS).map(|digit| (format!("cart{{{digit}}}"), PartitionId(digit.into())))
}

fn assert_maps(topology: &Topology) {
    for (key, partition) in keys() {
        let found = topology.locate(key.as_bytes()).unwrap();
        assert_eq!(found.partition, partition);
        assert_eq!(topology.partitioner().partition(key.as_bytes()), partition);
    }
}

async fn fetch(node: &ClusterKit, path: &str) -> Value {
    let http = HttpClient::default();
    let request = HttpRequest::get(path).timeout(LIMIT);
    let response = http.send(node.address(), request).await.unwrap();
    let response = response.require_success(node.address()).unwrap();
    serde_json::from_slice(response.body()).unwrap()
}

fn client_of(node: &ClusterKit, hasher: Option<&'static FirstByte>) -> ClientBuilder {
    let builder = Client::builder([node.address()]).wait_for_seeds(LIMIT);
    hasher.into_iter().fold(builder, ClientBuilder::key_hasher)
}

fn node_with(id: &str, dir: &Path, hasher: Option<&'static FirstByte>) -> Options {
    let options = options(id, dir).partitions(PARTITIONS.into());
    let options = options.key_groups(true);
    hasher.into_iter().fold(options, Options::key_hasher)
}

async fn refusal(options: Options) -> String {
    describe(&ClusterKit::start(options).await.unwrap_err())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_endpoints_and_clients_map_keys_with_the_custom_hash() {
    let ours = |options: Options| {
        let options = options.partitions(PARTITIONS.into());
        options.key_groups(true).key_hasher(&OURS)
    };
    let mut cluster = Nodes::none();
    cluster.add("node-1", ours).await.unwrap();
    cluster.settled().await;
    let first = cluster.nodes[0].clone();
    let outside = client_of(&first, Some(&OURS)).connect().await.unwrap();
    let inside = first.client().connect().await.unwrap();
    assert_maps(&outside.topology());

    // The clients get the following topologies from their watches.
    cluster.add("node-2", ours).await.unwrap();
    cluster.settled().await;
    let epoch = first.topology().epoch();
    for client in [outside, inside] {
        wait_until("the client follows", || client.topology().epoch() >= epoch).await;
        assert_maps(&client.topology());
        for (key, partition) in keys() {
            let call = client.call(key.as_bytes()).idempotent(true);
            let routed = call.send(async |target| Ok::<_, HttpError>(target.partition()));
            assert_eq!(routed.await.unwrap(), partition);
        }
    }

    for node in &cluster.nodes {
        let partition = async |Extension(key): Extension<OwnedKey>| key.partition().0.to_string();
        let app = Router::new().route("/owned/{key}", get(partition));
        node.serve(app.layer(OwnerLayer::by_segment(node, 1)));
    }
    for node in &cluster.nodes {
        assert_maps(&node.topology());
        for (key, partition) in keys() {
            assert_eq!(node.partition(key.as_bytes()), partition);
            let key = key.replace('{', "%7B").replace('}', "%7D");
            let located = fetch(node, &format!("/v1/locate?key={key}")).await;
            assert_eq!(located["partition"], partition.0);
            assert_eq!(fetch(node, &format!("/owned/{key}")).await, partition.0);
        }
    }

    let published = &fetch(&first, "/v1/topology").await["hash"];
    let name = published["algorithm"].as_str().unwrap();
    assert!(name.starts_with("custom:first_byte:modulo:"), "{name}");
    assert_eq!(fetch(&first, "/cluster").await["hash_config"], *published);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_same_hasher_nothing_joins_connects_or_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let founder = |hasher| node_with("node-1", &dir.path().join("1"), hasher);
    let node = ClusterKit::start(founder(Some(&OURS))).await.unwrap();
    for (hasher, expected) in WRONG {
        let joiner = node_with("node-2", &dir.path().join("2"), hasher);
        assert_eq!(refusal(joiner.join(node.address())).await, expected);
        let error = client_of(&node, hasher).connect().await.unwrap_err();
        assert_matches!(error, ConnectError::Incompatible { .. });
        assert!(format!("{error:?}").ends_with(expected), "{error:?}");
    }
    assert_eq!(node.nodes().len(), 1);
    node.shutdown().await;

    // No other node could refuse these starts.
    for (hasher, expected) in WRONG {
        assert_eq!(refusal(founder(hasher)).await, expected);
    }
    let node = ClusterKit::start(founder(Some(&OURS))).await.unwrap();
    node.wait_ready(LIMIT).await.unwrap();
    assert_maps(&node.topology());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hasher_is_never_ignored_in_favour_of_a_built_in_algorithm() {
    let dir = tempfile::tempdir().unwrap();
    let founder = |hasher| node_with("node-1", &dir.path().join("1"), hasher);
    assert_eq!(
        refusal(founder(Some(&OURS)).hash(HashAlgorithm::Md5)).await,
        "hash is `md5`, must be unset, because key_hasher is set"
    );
    let expected = "key_hasher is `first_byte`, must be unset: the cluster uses `xxh3_64`";
    let node = ClusterKit::start(founder(None)).await.unwrap();
    let joiner = node_with("node-2", &dir.path().join("2"), Some(&OURS));
    assert_eq!(refusal(joiner.join(node.address())).await, expected);
    let error = client_of(&node, Some(&OURS)).connect().await.unwrap_err();
    assert!(describe(&error).ends_with(expected), "{error:?}");
    node.shutdown().await;
    assert_eq!(refusal(founder(Some(&OURS))).await, expected);
}
