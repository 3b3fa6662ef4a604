//! Tests of the readiness of one node and of the whole cluster when nodes die.

use std::time::Duration;

use clusterkit::{ClusterKit, Options};
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::support::{LIMIT, Nodes, options, wait_until};

/// Returns the response of `node` to `path`.
async fn get(node: &ClusterKit, path: &str) -> (u16, String) {
    let request = HttpRequest::get(path).timeout(LIMIT);
    let answer = HttpClient::default().send(node.address(), request).await;
    let answer = answer.unwrap();
    let status = answer.status();
    (
        status,
        String::from_utf8(answer.into_body().to_vec()).unwrap(),
    )
}

/// Checks that `node` responds to `path` with `status`, and with each of `words`.
pub(crate) async fn check(node: &ClusterKit, path: &str, status: u16, words: &[&str]) {
    let (given, body) = get(node, path).await;
    assert_eq!(given, status, "{path}: {body}");
    for word in words {
        assert!(
            body.contains(word),
            "{path} does not contain {word}: {body}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survivor_of_two_dead_nodes_is_not_ready_and_says_why() {
    let mut cluster = Nodes::form(3, 8).await;
    let alone = cluster.nodes.remove(2);
    check(&alone, "/health/detailed", 200, &["\"healthy\":true"]).await;
    tokio::join!(cluster.nodes[0].shutdown(), cluster.nodes[1].shutdown());
    wait_until("its lease has expired", || !alone.is_ready()).await;
    let why = "this node may not accept writes: ";
    check(&alone, "/ready", 503, &["\"ready\":false", why]).await;
    let unhealthy = ["\"healthy\":false", why];
    check(&alone, "/health/detailed", 200, &unhealthy).await;
    check(&alone, "/v1/settled", 503, &["\"settled\":false", why]).await;
    check(&alone, "/health", 200, &["\"success\":true"]).await;
    let waited = alone.wait_ready(Duration::from_millis(10)).await;
    let error = waited.unwrap_err().to_string();
    assert!(error.contains(&format!("ready ({why}")), "{error}");
    alone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_20_a_partition_without_a_primary_does_not_make_other_nodes_unready() {
    let mut cluster = Nodes::none();
    for id in ["node-1", "node-2", "node-3"] {
        let options = |options: Options| options.partitions(9).replication_factor(1);
        cluster.add(id, options).await.unwrap();
    }
    cluster.settled().await;
    let dead = cluster.nodes.remove(2);
    dead.shutdown().await;
    let living = &cluster.nodes[..];
    wait_until("its partitions have no primary", || {
        let lost = |node: &ClusterKit| {
            assert!(node.is_ready(), "{node:?} can serve what it holds");
            let topology = node.topology();
            let lost = topology
                .partitions()
                .filter(|&partition| topology.primary(partition).is_none());
            lost.count() == 3
        };
        living.iter().all(lost)
    })
    .await;
    for node in living {
        check(
            node,
            "/ready",
            200,
            &["\"ready\":true", "\"valid_partitions\":6"],
        )
        .await;
        check(node, "/health/detailed", 200, &["\"healthy\":true"]).await;
        check(node, "/v1/settled", 503, &["3 partitions have no primary"]).await;
    }
    let waited = living[0].wait_settled(Duration::from_millis(10)).await;
    let error = waited.unwrap_err().to_string();
    assert!(error.contains("3 partitions have no primary"), "{error}");

    let again = options("node-3", cluster.dir(2));
    let again = ClusterKit::start(again).await.unwrap();
    for node in [&again, &living[0], &living[1]] {
        node.wait_settled(LIMIT).await.unwrap();
        check(node, "/v1/settled", 200, &["\"settled\":true"]).await;
    }
    again.shutdown().await;
    cluster.stop().await;
}
