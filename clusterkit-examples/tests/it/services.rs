//! The routes for increments, expiry, the change feed and locks, on each store and through any
//! node.

use std::time::Duration;

use clusterkit_client::Client;
use clusterkit_client::lock::LockError;
use clusterkit_examples::kv::{KvNode, Medium};
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse, ServerEvents};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{LIMIT, eventually, get, send, start};

/// Repeats `request` while it has no effect.
async fn serve(node: &KvNode, request: HttpRequest) -> HttpResponse {
    let serving = async {
        loop {
            let response = send(node, request.clone()).await;
            if response.status() != 503 {
                return response;
            }
        }
    };
    timeout(LIMIT, serving).await.unwrap()
}

async fn post(node: &KvNode, target: &str, id: &str, body: &'static str) -> (u16, Value) {
    let request = HttpRequest::post(target).header("idempotency-key", id);
    let response = serve(node, request.body(body)).await;
    (response.status(), response.json("").unwrap_or_default())
}

async fn watch(node: &KvNode, last_id: &str) -> ServerEvents {
    let request = HttpRequest::get("/kv/watch?prefix=a%2F").header("last-event-id", last_id);
    let http = HttpClient::default();
    http.events(node.address(), request, LIMIT).await.unwrap()
}

/// Returns the id of the next event, and its operation, key and value.
async fn next(events: &mut ServerEvents) -> (String, Value) {
    let event = timeout(LIMIT, events.next()).await.unwrap();
    let event = event.unwrap().unwrap();
    let data: Value = serde_json::from_str(&event.data).unwrap();
    (
        event.id.unwrap(),
        json!([data["op"], data["key"], data["value"]]),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_happen_once_keys_expire_and_a_watch_resumes_on_another_node() {
    for store in [Medium::Memory, Medium::Disk, Medium::Database] {
        let dir = tempfile::tempdir().unwrap();
        let first = start(1, None, dir.path(), store).await;
        let second = start(2, Some(&first), dir.path(), store).await;
        let mut events = watch(&first, "").await;
        for (id, value) in [("one", 1), ("one", 1), ("two", 2), ("one", 1)] {
            let answer = post(&second, "/kv/incr?key=a/n", id, "").await;
            assert_eq!(answer, (200, json!({"value": value})));
        }
        assert_eq!(post(&first, "/kv/delete?key=a/n", "one", "").await.0, 422);
        let set = post(&first, "/kv/set?key=a/n", "set", "text").await.1;
        assert_eq!(post(&first, "/kv/incr?key=a/n", "three", "").await.0, 409);
        post(&first, "/kv/set?key=b&ttl_ms=600000", "other", "kept").await;
        let document = r#"{"key": "a/n", "value": "brief"}"#;
        post(&first, "/kv/set?ttl_ms=50", "brief", document).await;
        let again = post(&second, "/kv/set?key=a/n", "set", "text").await.1;
        assert_eq!(again["version"], set["version"]);

        let (id, event) = next(&mut events).await;
        assert_eq!(event, json!(["incr", "a/n", "1"]));
        let mut events = watch(&second, &id).await;
        for (op, value) in [
            ("incr", Some("2")),
            ("set", Some("text")),
            ("set", Some("brief")),
            ("expire", None),
        ] {
            assert_eq!(next(&mut events).await.1, json!([op, "a/n", value]));
        }
        assert_eq!(get(&first, "a/n").await, None);
        assert_eq!(get(&first, "b").await.as_deref(), Some("kept"));
        tokio::join!(first.shutdown(), second.shutdown());
    }
}

#[tokio::test]
async fn a_malformed_id_cursor_or_time_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, dir.path(), Medium::Memory).await;
    let with_id = |id: &str| HttpRequest::post("/kv/incr?key=a").header("idempotency-key", id);
    let with_cursor = |id: &str| HttpRequest::get("/kv/watch").header("last-event-id", id);
    let with_ttl = |ttl| HttpRequest::post(format!("/kv/set?key=a&ttl_ms={ttl}"));
    let lock = |query| HttpRequest::post(format!("/locks/acquire?{query}"));
    for (field, request) in [
        ("Idempotency-Key", with_id("")),
        ("Idempotency-Key", with_id(&"x".repeat(256))),
        (
            "Idempotency-Key",
            with_id("a").header("idempotency-key", "b"),
        ),
        ("Last-Event-ID", with_cursor("7")),
        ("Last-Event-ID", with_cursor(&"A".repeat(30_000))),
        ("ttl_ms", with_ttl("0")),
        ("ttl_ms", with_ttl("-1")),
        ("ttl_ms", with_ttl("")),
        ("ttl_ms", with_ttl("99999999999999999999")),
        (
            "ttl_ms",
            HttpRequest::post("/kv/set").body(r#"{"key":"a","value":"","ttl_ms":0}"#),
        ),
        ("name", lock("holder=a&ttl_ms=100")),
        ("ttl_ms", lock("name=a&holder=a&ttl_ms=99")),
        ("wait_ms", lock("name=a&holder=a&ttl_ms=100&wait_ms=soon")),
    ] {
        let response = serve(&node, request).await;
        let text = String::from_utf8_lossy(response.body());
        assert_eq!(response.status(), 400, "{text}");
        assert!(text.starts_with(&format!("{field} is ")), "{text}");
    }
    assert_eq!(get(&node, "a").await, None);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_renews_its_lock_and_tells_when_it_may_be_lost() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, dir.path(), Medium::Disk).await;
    let client = Client::connect([node.cluster().address()]).await.unwrap();
    let http = HttpClient::default();
    let ttl = Duration::from_secs(3);
    let lock = || client.lock("a b/ä").ttl(ttl).wait(LIMIT);

    let abandoned = "/locks/acquire?name=a%20b/%C3%A4&holder=gone&ttl_ms=200";
    let gone = post(&node, abandoned, "ignored", "").await.1["token"].as_u64();
    let first = lock().acquire(&http).await.unwrap();
    assert!(first.token() > gone.unwrap());
    let refused = lock().wait(ttl + ttl / 3).acquire(&http).await;
    assert!(matches!(refused, Err(LockError::Held)) && first.is_held());

    let token = first.token();
    let (second, ()) = tokio::join!(lock().service("kv").acquire(&http), first.release());
    let second = second.unwrap();
    assert!(second.token() > token);
    node.shutdown().await;
    timeout(LIMIT, second.lost()).await.unwrap();
    assert!(!second.is_held());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_takes_at_most_three_entries_however_many_clients_wait() {
    const WAITERS: u64 = 30;
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, dir.path(), Medium::Disk).await;
    // The key is in the partition of the lock.
    let last_seq = async |id| {
        let written = post(&node, "/kv/set?key=a", id, "").await.1;
        let (_, seq) = written["version"]
            .as_str()
            .unwrap()
            .split_once('.')
            .unwrap();
        seq.parse::<u64>().unwrap()
    };
    let before = last_seq("before").await;
    join_all((0..WAITERS).map(async |holder| {
        let acquire = format!("/locks/acquire?name=a&holder={holder}&ttl_ms=60000&wait_ms=1000");
        let grant = async || post(&node, &acquire, "ignored", "").await.1["token"].as_u64();
        let token = eventually(LIMIT, "a grant", grant).await;
        let release = format!("/locks/release?name=a&token={token}");
        assert_eq!(post(&node, &release, "ignored", "").await.0, 200);
    }))
    .await;
    let entries = last_seq("after").await - before;
    assert!(entries <= 3 * WAITERS, "{entries}");
    node.shutdown().await;
}
