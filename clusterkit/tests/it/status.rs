//! A node gives one consistent account of its cluster, and never presents an old state as the
//! current one.

use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::event::HealthStatus;
use clusterkit::status::{Health, Verdict};
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use clusterkit_http::headers::STALE;
use tokio::time::timeout;

use crate::support::{LIMIT, Nodes, wait_until};

async fn get(node: &ClusterKit, path: &str) -> HttpResponse {
    let request = HttpRequest::get(path).header("accept", "application/json");
    let http = HttpClient::default();
    http.send(node.address(), request.timeout(LIMIT))
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_every_answer_says_so_and_streams_end() {
    let mut cluster = Nodes::form(3, 32).await;
    let node = cluster.nodes[0].clone();
    let http = HttpClient::default();
    node.set_data("colour", *b"red").await.unwrap();
    wait_until("health", || node.health().status == HealthStatus::Healthy).await;
    let mut streams = Vec::new();
    for path in ["/v1/watch", "/v1/events"] {
        let stream = http.events(node.address(), HttpRequest::get(path), LIMIT * 2);
        streams.push(stream.await.unwrap());
    }

    let mut status = node.status();
    for other in &cluster.nodes[1..] {
        other.shutdown().await;
    }
    while status
        .findings
        .iter()
        .all(|finding| finding.code != "no_quorum")
    {
        status = timeout(LIMIT, node.status_changed(&status)).await.unwrap();
    }
    assert_eq!(status.verdict, Verdict::Unavailable);
    assert_eq!(node.health().status, HealthStatus::Critical);
    for mut stream in streams {
        let end = async { while let Ok(Some(_)) = stream.next().await {} };
        timeout(LIMIT, end).await.unwrap();
    }
    assert_eq!(get(&node, "/v1/watch").await.status(), 503);
    let value = get(&node, "/v1/data/colour").await;
    assert_eq!((value.status(), value.header(STALE)), (200, Some("1")));
    let metrics = http
        .send(node.address(), HttpRequest::get("/metrics"))
        .await;
    let metrics = String::from_utf8_lossy(metrics.unwrap().body()).into_owned();
    assert!(metrics.contains(r#"clusterkit_findings{code="no_quorum"} 1"#));
    assert!(metrics.contains(r#"clusterkit_findings{code="data_loss"} 0"#));

    // A process that has never reached a leader may have an older state than its predecessor had.
    node.shutdown().await;
    let node = cluster.restart(0).await;
    assert_eq!(get(&node, "/v1/data/colour").await.status(), 503);
    cluster.restart(1).await;
    node.wait_ready(LIMIT).await.unwrap();
    assert_eq!(&get(&node, "/v1/data/colour").await.body()[..], b"red");
    assert_eq!(get(&node, "/v1/watch").await.status(), 200);
    cluster.stop().await;
}

#[tokio::test]
async fn a_cursor_of_another_cluster_gets_the_present_topology_or_410() {
    let cluster = Nodes::form(1, 4).await;
    let node = &cluster.nodes[0];
    assert_eq!(get(node, "/v1/watch?after=4100").await.status(), 200);
    assert_eq!(get(node, "/v1/events?after=4100").await.status(), 410);
    let from_now_on = format!("/v1/events?after={}", u64::MAX);
    assert_eq!(get(node, &from_now_on).await.status(), 200);
    let http = HttpClient::default();
    let watch = HttpRequest::get("/v1/watch?after=4100");
    let mut stream = http.events(node.address(), watch, LIMIT).await.unwrap();
    let first = timeout(LIMIT, stream.next()).await.unwrap();
    assert_eq!(first.unwrap().unwrap().kind, "topology");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_reports_itself_as_down_keeps_its_watchers() {
    let cluster = Nodes::form(3, 32).await;
    let node = &cluster.nodes[2];
    node.set_health(Health::Down, "warming up").unwrap();
    wait_until("its lease has long expired", || {
        let since = node
            .status()
            .findings
            .into_iter()
            .find(|finding| finding.code == "application_down");
        let since = since.and_then(|finding| finding.since);
        since.is_some_and(|since| node.wall() > since + Duration::from_secs(7))
    })
    .await;
    assert_eq!(get(node, "/v1/watch").await.status(), 200);
    cluster.stop().await;
}
