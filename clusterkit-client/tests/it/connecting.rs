//! Tests of connecting: dead seeds, hanging seeds, no seeds, an unknown hash algorithm.

use std::assert_matches;
use std::time::Duration;

use clusterkit_client::{Client, ConnectError, HttpSource, HttpSourceTimeouts};
use clusterkit_core::id::Epoch;
use clusterkit_http::api::TopologyDocument;

use crate::node::{Cluster, FakeNode, Manner, dead_address, soon};

async fn one_node() -> (FakeNode, Cluster) {
    let node = FakeNode::start(Manner::Streams).await;
    let cluster = Cluster::of(&[&node]);
    node.publish(&cluster.topology());
    (node, cluster)
}

#[tokio::test]
async fn a_dead_and_a_hanging_seed_do_not_delay_a_live_one() {
    let (node, _) = one_node().await;
    let hanging = FakeNode::start(Manner::Hangs).await;
    let seeds = [
        dead_address(),
        hanging.address.clone(),
        node.address.clone(),
    ];
    // A client that waited for the hanging seed would not connect within the test.
    let patient = HttpSourceTimeouts {
        request: Duration::from_secs(3_600),
        ..HttpSourceTimeouts::default()
    };
    let builder = Client::builder(seeds).source(HttpSource::new(patient));
    let client = soon(builder.connect()).await.unwrap();
    assert_eq!(client.topology().epoch(), Epoch(1));
    assert_eq!(client.topology().partition_count(), 16);
}

#[tokio::test]
async fn when_no_seed_answers_each_is_named_with_its_cause() {
    let dead = dead_address();
    let not_ready = FakeNode::start(Manner::Streams).await;
    let error = soon(Client::connect([dead.clone(), not_ready.address.clone()]))
        .await
        .unwrap_err();
    let ConnectError::NoSeedAnswered { failures } = &error else {
        panic!("{error:?}");
    };
    assert_eq!(failures.len(), 2);
    assert_eq!(failures[0].address, dead);
    assert_eq!(failures[1].address, not_ready.address);
    let text = error.to_string();
    assert!(text.contains(&dead) && text.contains("refused"), "{text}");
    assert!(
        text.contains(&not_ready.address) && text.contains("not a member yet"),
        "{text}"
    );
}

#[tokio::test]
async fn a_client_started_before_the_cluster_waits_for_it_when_told_to() {
    let node = FakeNode::start(Manner::Streams).await;
    let cluster = Cluster::of(&[&node]);
    let connecting = Client::builder([node.address.as_str()])
        .wait_for_seeds(Duration::from_secs(10))
        .connect();
    let becoming_ready = async {
        node.until_asked(|asked| asked.fetches >= 2).await;
        node.publish(&cluster.topology());
    };
    let (client, ()) = soon(async { tokio::join!(connecting, becoming_ready) }).await;
    assert_eq!(client.unwrap().topology().epoch(), Epoch(1));
}

#[tokio::test]
async fn malformed_seeds_are_refused_before_any_node_is_asked() {
    let check = async |seeds: Vec<&str>, expected: &str| {
        let error = soon(Client::connect(seeds)).await.unwrap_err();
        assert_matches!(error, ConnectError::Config(_));
        assert_eq!(error.to_string(), expected);
    };
    check(vec![], "seeds is `0`, must be 1 to 256 addresses").await;
    check(vec!["localhost"], "seeds is `localhost`, must be host:port").await;
    check(vec!["h:1", "h:0"], "seeds is `h:0`, must be host:port").await;
    check(vec!["h:99999"], "seeds is `h:99999`, must be host:port").await;
}

#[tokio::test]
async fn an_unknown_hash_algorithm_is_refused_and_named() {
    let (node, cluster) = one_node().await;
    let mut document = TopologyDocument::from(&cluster.topology());
    document.hash.algorithm = "murmur3".to_owned();
    node.publish_text(serde_json::to_string(&document).unwrap());
    let error = soon(Client::connect([node.address.as_str()]))
        .await
        .unwrap_err();
    let ConnectError::Incompatible { source } = &error else {
        panic!("{error:?}");
    };
    let cause = std::error::Error::source(source).unwrap().to_string();
    assert_eq!(
        cause,
        "hash.algorithm is `murmur3`, must be one of xxh3_64, md5, fnv1a_32, sha256"
    );
}

#[tokio::test]
async fn a_seed_that_returns_no_topology_counts_as_no_answer() {
    let node = FakeNode::start(Manner::Streams).await;
    node.publish_text("{\"hello\":1}".to_owned());
    let error = soon(Client::connect([node.address.as_str()]))
        .await
        .unwrap_err();
    assert_matches!(error, ConnectError::NoSeedAnswered { .. });
}
