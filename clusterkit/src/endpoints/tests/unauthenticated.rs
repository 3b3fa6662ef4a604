//! Tests what unauthenticated callers can do to a node.

use std::sync::atomic::Ordering;

use super::fixture::Cluster;
use super::raw::talk;

#[tokio::test]
async fn a_web_page_of_another_site_changes_nothing() {
    let served = Cluster::default().serve().await;
    let address = served.server.local_addr();
    let ask = async |method: &str, origin: &str, host: &str| {
        let origin = match origin {
            "" => String::new(),
            origin => format!("origin: {origin}\r\n"),
        };
        let request = format!(
            "{method} /v1/config HTTP/1.1\r\nhost: {host}\r\n{origin}content-length: 2\r\n\r\n{{}}"
        );
        let answer = talk(address, request.as_bytes()).await;
        answer.split(' ').nth(1).unwrap_or_default().to_owned()
    };
    let own = address.to_string();
    assert_eq!(ask("POST", "http://evil.example", &own).await, "403");
    assert_eq!(ask("POST", "null", &own).await, "403");
    // DNS rebinding: the page's own name now resolves to this node.
    let rebound = ask("POST", "http://evil.example:80", "evil.example:80");
    assert_eq!(rebound.await, "403");
    for origin in ["", &format!("http://{own}")] {
        assert_ne!(ask("POST", origin, &own).await, "403", "{origin}");
    }
    assert_eq!(ask("GET", "http://evil.example", &own).await, "200");
}

#[tokio::test]
async fn a_request_of_a_foreign_cluster_is_refused_before_its_body_is_sent() {
    let served = Cluster::default().serve().await;
    let head = "POST /peer/v1/snapshot HTTP/1.1\r\nhost: x\r\nx-clusterkit-wire: \
                1\r\nx-clusterkit-cluster: 00000000000000000000000000000000\r\ncontent-length: \
                900000000\r\n\r\n";
    let answer = talk(served.server.local_addr(), head.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 409"), "{answer}");
    assert!(answer.contains("wrong_cluster"), "{answer}");
    assert_eq!(served.node.peers.0.load(Ordering::SeqCst), 0);
}
