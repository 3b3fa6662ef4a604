//! `/kv/watch` as browsers and proxies use it.

use std::path::Path;

use clusterkit::Options;
use clusterkit_examples::kv::{KvLimits, KvNode, Medium};
use clusterkit_http::client::{HttpClient, HttpRequest, ServerEvent, ServerEvents};

use crate::{LIMIT, eventually, send, set};

const FEED_BYTES: usize = 64 << 10;

fn options(dir: &Path) -> Options {
    Options::new("node", "127.0.0.1:0")
        .data_dir(dir)
        .partitions(4)
}

async fn start(options: Options) -> KvNode {
    let mut limits = KvLimits::default();
    limits.feed_bytes = FEED_BYTES;
    let node = KvNode::start_with(options, "127.0.0.1:0", None, Medium::Memory, limits);
    let node = node.await.unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    node
}

fn request(cursor: &str) -> HttpRequest {
    HttpRequest::get(format!("/kv/watch?prefix=a&cursor={cursor}")).timeout(LIMIT)
}

/// Connects as an `EventSource` does. Also returns the first event.
async fn open(node: &KvNode, request: HttpRequest) -> (ServerEvents, ServerEvent) {
    eventually(LIMIT, "a stream", async || {
        let http = HttpClient::default();
        let mut events = http
            .events(node.address(), request.clone(), LIMIT)
            .await
            .unwrap();
        let first = events.next().await.unwrap()?;
        Some((events, first))
    })
    .await
}

async fn write(node: &KvNode, key: &str, bytes: usize) {
    let written = async || (set(node, key, &"x".repeat(bytes)).await.status() == 200).then_some(());
    eventually(LIMIT, "a write", written).await;
}

async fn next_change(events: &mut ServerEvents) -> ServerEvent {
    loop {
        let event = events.next().await.unwrap().unwrap();
        if event.kind != "cursor" {
            return event;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_resumes_by_a_short_id_and_sees_an_expiry() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(options(dir.path()).partitions(2_048)).await;
    let first = open(&node, request("")).await.1;
    assert_eq!(
        (&*first.kind, &*first.data),
        ("reset", r#"{"reason":"start"}"#)
    );
    let id = first.id.unwrap();
    assert!(id.len() <= 1_024, "{id}");

    write(&node, "a1", 1).await;
    let change = next_change(&mut open(&node, request(&id)).await.0).await;
    assert!(change.data.contains("a1"), "{change:?}");
    write(&node, "a2", 1).await;
    let reconnect = request(&id).header("last-event-id", change.id.unwrap());
    let change = next_change(&mut open(&node, reconnect).await.0).await;
    assert!(change.data.contains("a2"), "{change:?}");

    write(&node, "b", FEED_BYTES).await;
    assert_eq!(send(&node, request(&id)).await.status(), 410);
    let (mut events, first) = open(&node, request(&id)).await;
    assert_eq!(
        (&*first.kind, &*first.data),
        ("reset", r#"{"reason":"expired"}"#)
    );
    write(&node, "a3", 1).await;
    assert!(next_change(&mut events).await.data.contains("a3"));
    assert!(
        send(&node, request("7"))
            .await
            .body()
            .starts_with(b"cursor is ")
    );
    node.shutdown().await;
}

#[tokio::test]
async fn a_quiet_stream_sends_its_cursor_by_volume_and_at_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(options(dir.path())).await;
    let (mut events, _) = open(&node, request("")).await;
    // By heartbeats alone, this would take 100 s.
    let following = async {
        for _ in 0..20 {
            write(&node, "b", FEED_BYTES / 8).await;
            assert_eq!(events.next().await.unwrap().unwrap().kind, "cursor");
        }
    };
    tokio::time::timeout(2 * LIMIT, following).await.unwrap();
    node.cluster().shutdown().await;
    assert_eq!(events.next().await.unwrap().unwrap().kind, "cursor");
    node.shutdown().await;
}

#[tokio::test]
async fn an_event_source_gets_status_200_from_a_node_that_cannot_serve_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(options(dir.path())).await;
    node.cluster().shutdown().await;
    assert_eq!(send(&node, request("")).await.status(), 503);
    let response = send(&node, request("").header("accept", "text/event-stream")).await;
    let text = String::from_utf8_lossy(response.body());
    assert_eq!(response.status(), 200);
    assert_eq!(response.header("x-accel-buffering"), Some("no"));
    assert!(
        text.contains("has stopped") && text.contains("\nretry: "),
        "{text}"
    );
    node.shutdown().await;
}
