//! Damaged requests and documents: none of them breaks a node or a client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use clusterkit_base::testing::damaged;
use clusterkit_http::api::v1::EventsDocument;
use clusterkit_http::api::{Problem, TopologyDocument};
use clusterkit_http::client::{HttpClient, HttpRequest};

use super::fixture::Cluster;
use super::raw::talk;

/// Requests with their bodies. None of them makes its handler wait.
const REQUESTS: [(&str, &str); 19] = [
    ("GET /v1/topology?epoch=3", ""),
    ("GET /v1/events?after=1&limit=2", ""),
    ("GET /v1/explain?partition=1&node=node-2", ""),
    ("GET /v1/locate?key=user%3A123&key=100%", ""),
    ("GET /v1/may-stop?node=node-1&node=node-2", ""),
    ("GET /v1/nodes/node-2", ""),
    ("PUT /v1/data/app%2Flimits?consistent=1", "{\"a\":1}"),
    ("DELETE /v1/data/app%2Flimits", ""),
    ("POST /v1/config?dry_run=true", "{\"replication_factor\":2}"),
    ("PUT /v1/pauses/balance?reason=peak%20hours", ""),
    (
        "POST /v1/nodes/node-2/drain?dry_run=true",
        "{\"leave\":true}",
    ),
    (
        "POST /v1/nodes/node-2/restart-intent?dry_run=true",
        "{\"ttl_ms\":1000}",
    ),
    (
        "POST /join",
        "{\"node_id\":\"node-9\",\"http_addr\":\"127.0.0.1:1\"}",
    ),
    (
        "POST /v1/tokens",
        "{\"name\":\"ada\",\"grant\":\"read\",\"uses\":2}",
    ),
    ("POST /v1/authority/rotate", "{\"overlap_s\":20}"),
    ("POST /v1/recovery?dry_run=true", "{\"lost\":[\"node-2\"]}"),
    ("GET /partitions/key?key=user:123", ""),
    ("GET /nodes?offset=1&limit=2", ""),
    ("POST /peer/v1/identify", "\u{2}\u{1}"),
];

#[tokio::test]
async fn no_damaged_request_breaks_a_node() {
    let panics = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&panics);
    let before = std::panic::take_hook();
    // The server runs on this thread. Other tests of the process panic on purpose.
    let own = std::thread::current().id();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().id() == own {
            counted.fetch_add(1, Ordering::SeqCst);
        }
        before(panic);
    }));
    let served = Cluster::default().serve().await;
    let mut answered = 0;
    for (line, body) in REQUESTS {
        let both = format!("{line}\n{body}");
        for both in damaged(both.as_bytes()) {
            let mut parts = both.splitn(2, |byte| *byte == b'\n');
            let line = parts.next().unwrap();
            let body = parts.next().unwrap_or_default();
            let head = format!(
                " HTTP/1.1\r\nhost: {}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                served.address,
                body.len()
            );
            let request = [line, head.as_bytes(), body].concat();
            let answer = talk(served.server.local_addr(), &request).await;
            let shown = String::from_utf8_lossy(&request);
            assert!(!answer.starts_with("HTTP/1.1 500"), "{shown}\n{answer}");
            assert_eq!(panics.load(Ordering::SeqCst), 0, "{shown}");
            answered += usize::from(answer.starts_with("HTTP/1.1 2"));
        }
    }
    assert!(answered > REQUESTS.len(), "{answered}");
    let health = HttpRequest::get("/health");
    let health = HttpClient::default().send(&served.address, health).await;
    assert_eq!(health.unwrap().status(), 200);
}

#[test]
fn no_damaged_document_breaks_a_client() {
    let body = |file: &'static str| file.split_once('\n').unwrap().1.as_bytes();
    let topology = body(include_str!("golden/topology.json"));
    let mut read = 0;
    for document in damaged(topology) {
        let Ok(document) = serde_json::from_slice::<TopologyDocument>(&document) else {
            continue;
        };
        let Ok(topology) = document.to_topology() else {
            continue;
        };
        read += 1;
        for partition in topology.partitions() {
            let _ = topology.primary(partition);
            let _ = topology.members(partition).count();
        }
        let _ = topology.partition(b"key");
    }
    assert!(read > 0);
    for document in damaged(body(include_str!("golden/events.json"))) {
        let _ = serde_json::from_slice::<EventsDocument>(&document);
    }
    let problem = br#"{"code":"stale_route","error":"another node","epoch":7,"owner":"node-2"}"#;
    for document in damaged(problem) {
        let _ = serde_json::from_slice::<Problem>(&document);
    }
}
