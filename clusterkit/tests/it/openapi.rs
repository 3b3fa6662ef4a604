//! Real responses match `docs/openapi.json`, which `src/endpoints/tests/openapi.rs` writes.

use std::collections::BTreeSet;

use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use serde_json::{Value, json};

use crate::support::steady_cluster;

/// Requests with a JSON response: the method, the path in the document, the path and parameters of
/// the request, and the body.
const REQUESTS: [(Method, &str, &str, &str); 59] = [
    (Method::Get, "/health", "", ""),
    (Method::Get, "/health/detailed", "", ""),
    (Method::Get, "/ready", "", ""),
    (Method::Get, "/cluster", "", ""),
    (Method::Get, "/partitions", "", ""),
    (Method::Get, "/partitions/stats", "", ""),
    (Method::Get, "/partitions/key", "/partitions/key?key=a", ""),
    (Method::Get, "/nodes", "", ""),
    (Method::Get, "/consensus/leader", "", ""),
    (Method::Get, "/consensus/stats", "", ""),
    (Method::Get, "/v1/live", "", ""),
    (Method::Get, "/v1/ready", "", ""),
    (Method::Get, "/v1/settled", "", ""),
    (Method::Get, "/v1/topology", "", ""),
    (Method::Get, "/v1/status", "", ""),
    (Method::Get, "/v1/nodes", "", ""),
    (Method::Get, "/v1/nodes/{id}", "/v1/nodes/node-2", ""),
    (Method::Get, "/v1/locate", "/v1/locate?key=a", ""),
    (Method::Get, "/v1/explain", "/v1/explain?key=a", ""),
    (Method::Get, "/v1/explain", "/v1/explain?node=node-1", ""),
    (Method::Get, "/v1/plans", "", ""),
    (Method::Get, "/v1/config", "", ""),
    (
        Method::Post,
        "/v1/move",
        "/v1/move?partition=0&to=node-2&dry_run=true",
        "",
    ),
    (
        Method::Post,
        "/v1/load/balancing",
        "",
        r#"{"measure":"units"}"#,
    ),
    (Method::Get, "/v1/load/balancing", "", ""),
    (Method::Get, "/v1/load", "", ""),
    (Method::Get, "/v1/load/keys", "", ""),
    (Method::Get, "/v1/load/plan", "", ""),
    (
        Method::Get,
        "/v1/may-stop",
        "/v1/may-stop?nodes=node-1,node-2",
        "",
    ),
    (Method::Get, "/v1/tokens", "", ""),
    (Method::Get, "/v1/backup", "", ""),
    (
        Method::Post,
        "/v1/config",
        "/v1/config?dry_run=true",
        r#"{"replication_factor":2}"#,
    ),
    (
        Method::Post,
        "/v1/config",
        "",
        r#"{"replication_factor":2}"#,
    ),
    (
        Method::Post,
        "/v1/rebalance",
        "/v1/rebalance?dry_run=true",
        "",
    ),
    (
        Method::Post,
        "/v1/nodes/{id}",
        "/v1/nodes/node-2?dry_run=true",
        r#"{"weight":3}"#,
    ),
    (
        Method::Post,
        "/v1/nodes/{id}",
        "/v1/nodes/node-2",
        r#"{"zone":"b"}"#,
    ),
    (
        Method::Put,
        "/v1/pauses/{work}",
        "/v1/pauses/drain",
        r#"{"reason":"a test"}"#,
    ),
    (Method::Post, "/v1/pauses/{work}", "/v1/pauses/balance", ""),
    (Method::Get, "/v1/pauses", "", ""),
    (Method::Post, "/v1/acknowledge", "", ""),
    (Method::Post, "/v1/reset-time", "", ""),
    (Method::Post, "/v1/backup/done", "", ""),
    (
        Method::Post,
        "/v1/backup/epochs",
        "/v1/backup/epochs?above=7",
        "",
    ),
    (
        Method::Post,
        "/v1/nodes/{id}/drain",
        "/v1/nodes/node-2/drain",
        "",
    ),
    (Method::Get, "/v1/operations", "", ""),
    (
        Method::Get,
        "/v1/operations/{id}",
        "/v1/operations/drain-node-2",
        "",
    ),
    (
        Method::Delete,
        "/v1/operations/{id}",
        "/v1/operations/drain-node-2",
        "",
    ),
    (
        Method::Delete,
        "/v1/nodes/{id}/drain",
        "/v1/nodes/node-2/drain",
        "",
    ),
    (Method::Delete, "/v1/pauses/{work}", "/v1/pauses/drain", ""),
    (
        Method::Post,
        "/v1/nodes/{id}/restart-intent",
        "/v1/nodes/node-2/restart-intent?ttl_ms=60000",
        "",
    ),
    (
        Method::Delete,
        "/v1/nodes/{id}/restart-intent",
        "/v1/nodes/node-2/restart-intent",
        "",
    ),
    (
        Method::Post,
        "/v1/nodes/{id}/handover",
        "/v1/nodes/node-2/handover",
        "",
    ),
    (
        Method::Delete,
        "/v1/nodes/{id}/handover",
        "/v1/nodes/node-2/handover",
        "",
    ),
    (Method::Put, "/v1/data/{key}", "/v1/data/a", "1"),
    (Method::Get, "/v1/data", "", ""),
    (Method::Delete, "/v1/data/{key}", "/v1/data/a", ""),
    (
        Method::Post,
        "/v1/nodes/{id}/remove",
        "/v1/nodes/node-3/remove?force=true",
        "",
    ),
    (Method::Get, "/v1/events", "", ""),
    (Method::Post, "/v1/prestop", "", ""),
];

/// The endpoints that this test does not call. They do not return JSON, or they need replicated
/// partitions, a secured cluster or a cluster without a quorum. Other tests use them.
const NOT_TRIED: [(&str, &str); 17] = [
    ("get", "/metrics"),
    ("post", "/join"),
    ("get", "/v1/watch"),
    ("get", "/v1/authority"),
    ("get", "/v1/data/{key}"),
    ("get", "/v1/calls"),
    ("post", "/v1/calls/{name}"),
    ("get", "/v1/backup/data"),
    ("get", "/v1/backup/partitions/{partition}"),
    ("post", "/v1/backup/partitions/{partition}"),
    ("put", "/v1/backup/partitions/{partition}"),
    ("post", "/v1/backup/checks/{partition}"),
    ("post", "/v1/verify/{partition}"),
    ("post", "/v1/recovery"),
    ("post", "/v1/authority/rotate"),
    ("post", "/v1/tokens"),
    ("delete", "/v1/tokens/{name}"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_have_the_form_of_the_openapi_document() {
    let cluster = steady_cluster(3, |options| options).await;
    let document = include_str!("../../../docs/openapi.json");
    let document: Value = serde_json::from_str(document).unwrap();
    let http = HttpClient::default();
    let address = cluster.node(1).address();
    let mut tried = BTreeSet::from(NOT_TRIED.map(|(method, path)| (method.to_owned(), path)));
    for (method, path, target, body) in REQUESTS {
        let target = if target.is_empty() { path } else { target };
        let request = HttpRequest::new(method, target).body(body);
        let answer = http.send(address, request).await.unwrap();
        let status = answer.status();
        let read: Value = answer.json(address).unwrap();
        assert_eq!(status, 200, "{method} {target}: {read}");
        let name = method.as_str().to_lowercase();
        let operation = &document["paths"][path][&name];
        if let Ok(body) = serde_json::from_str::<Value>(body)
            && body.is_object()
        {
            check(&document, &operation["requestBody"], &body);
        }
        check(&document, &operation["responses"]["200"], &read);
        tried.insert((name, path));
    }
    let refused = http
        .send(address, HttpRequest::get("/v1/nodes/node-9"))
        .await;
    let refused: Value = refused.unwrap().json(address).unwrap();
    check(
        &document,
        &document["components"]["responses"]["Problem"],
        &refused,
    );

    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys();
        for method in methods.filter(|key| *key != "parameters") {
            let is_tried = tried.contains(&(method.clone(), path.as_str()));
            assert!(is_tried, "this test does not try {method} {path}");
        }
    }
    cluster.shutdown().await;
}

/// Fails if `answer` does not match the schema in `response`.
fn check(document: &Value, response: &Value, answer: &Value) {
    let mut schema = response["content"]["application/json"]["schema"].clone();
    assert!(schema.is_object(), "no schema: {response}");
    schema["components"] = json!({ "schemas": document["components"]["schemas"] });
    let schema = jsonschema::validator_for(&schema).unwrap();
    let wrong: Vec<_> = schema
        .iter_errors(answer)
        .map(|error| error.to_string())
        .collect();
    assert!(wrong.is_empty(), "{wrong:?}: {answer}");
}
