//! A node with more clients than its open-file limit allows.

use std::sync::Arc;

use clusterkit::Options;
use clusterkit::options::Environment;
use clusterkit_http::client::{HttpClient, HttpRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::few_files::{FewFiles, OPEN_FILES};
use crate::support::{LIMIT, Nodes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_and_probes_get_in_while_clients_hold_all_connections_that_the_file_limit_allows() {
    let mut cluster = Nodes::none();
    let mut environment = Environment::default();
    environment.network = Arc::new(FewFiles::default());
    let limited = |options: Options| options.partitions(4).environment(environment);
    cluster.add("node-1", limited).await.unwrap();
    let address = cluster.nodes[0].address().to_owned();

    // The watchers have the same address as the peer and the probe.
    let mut watchers = Vec::new();
    let mut refused = 0;
    for _ in 0..OPEN_FILES {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        let request =
            b"GET /v1/watch HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        match &status {
            b"HTTP/1.1 200" => watchers.push(stream),
            b"HTTP/1.1 503" => refused += 1,
            other => panic!("{}", String::from_utf8_lossy(other)),
        }
    }
    assert!(
        (1..=OPEN_FILES / 4).contains(&watchers.len()),
        "{refused} refused"
    );

    let probe = HttpRequest::get("/v1/live").timeout(LIMIT);
    let response = HttpClient::default().send(&address, probe).await;
    assert_eq!(response.unwrap().status(), 200);
    let scrape = HttpRequest::get("/metrics")
        .header("accept", "text/plain")
        .timeout(LIMIT);
    let metrics = HttpClient::default().send(&address, scrape).await.unwrap();
    let metrics = String::from_utf8_lossy(metrics.body());
    let series = r#"clusterkit_limit_reached_total{limit="connections"} "#;
    let count = metrics.lines().find_map(|line| line.strip_prefix(series));
    assert!(count.unwrap().parse::<usize>().unwrap() >= refused);
    cluster.add("node-2", |options| options).await.unwrap();
    cluster.settled().await;
    cluster.stop().await;
}
