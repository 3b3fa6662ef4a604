//! Tests of settings as people type them, where the result shows only in a running node.

use std::time::Duration;

use clusterkit::admin::{Grant, Permission};
use clusterkit::client::Client;
use clusterkit::error::describe;
use clusterkit::testing::ReservedPort;
use clusterkit::{ClusterKit, Options};
use clusterkit_http::client::{HttpClient, HttpRequest};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{LIMIT, Nodes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seed_with_another_cluster_name_is_reported_with_both_names() {
    let mut cluster = Nodes::none();
    let named =
        |name: &'static str| move |options: Options| options.partitions(4).cluster_name(name);
    cluster.add("a", named("prod\n")).await.unwrap();
    cluster.add("b", named("prod")).await.unwrap();
    let other = |options| named("test")(options).join_timeout(Duration::from_secs(3));
    let refused = describe(&cluster.add("c", other).await.unwrap_err());
    assert!(
        refused.contains("cluster_name is `test`, but node `"),
        "{refused}"
    );
    assert!(refused.contains("has `prod`"), "{refused}");
    cluster.stop().await;
}

#[test]
fn a_name_with_a_comment_is_refused() {
    let options = || Options::new("node-1", "127.0.0.1:0");
    for (field, options) in [
        ("zone", options().zone("east # rack 1")),
        ("cluster_name", options().cluster_name("prod ; live")),
        ("node_id", Options::new("node-1 #first", "127.0.0.1:0")),
    ] {
        let refused = options.validate().unwrap_err().to_string();
        assert!(
            refused.starts_with(field) && refused.contains("comment"),
            "{refused}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_read_as_typed() {
    let cluster = Nodes::form(1, 4).await;
    let seed = format!(" HTTP://{}/\r", cluster.nodes[0].address());
    let client = Client::connect([seed]).await.unwrap();
    assert_eq!(client.topology().nodes().len(), 1);
    let get = |path: &str| HttpRequest::get(path);
    let change = HttpRequest::post("/v1/nodes/node-1%0D").body("{\"zone\": \"east\\r\"}");
    let post = |path: &str, body: &'static str| HttpRequest::post(path).body(body);
    for (request, status, expected) in [
        (change.header("x-clusterkit-operator", "José"), 200, ""),
        (
            post("/v1/nodes/node-1", "\u{feff}{}"),
            400,
            "without a byte order mark",
        ),
        (
            post("/v1/nodes/node-1", r#"{"zone": "“west”"}"#),
            400,
            "curly quotes",
        ),
        (
            post("/v1/config", r#"{"primary_zones": ["“west”"]}"#),
            400,
            "curly quotes",
        ),
        (
            get("/v1/may-stop?nodes=%5Bnode-1%5D"),
            400,
            "without brackets",
        ),
        (get("/v1/nodes/%22node-1%22"), 200, r#""zone":"east""#),
        (
            get("/v1/events?type=Node-Changed,+node_left,&limit=+5"),
            200,
            r#""by":"José""#,
        ),
        (get("/v1/events?type=node_join"), 400, "node_joined"),
        (get("/v1/events?limit=5%0Dx"), 400, r"`5\\rx`"),
        (get("/v1/may-stop?nodes=+node-1,"), 200, r#"["node-1"]"#),
        (
            get("/v1/watch?wait_ms=1s").header("accept", "application/json"),
            200,
            "epoch",
        ),
        (HttpRequest::post("/v1/pauses/Repair?dry_run=ON"), 200, ""),
        (get("/v1/data?prefix=M%FC"), 400, "`M%FC`, must be UTF-8"),
    ] {
        let client = HttpClient::default();
        let shown = format!("{request:?}");
        let response = client.send(cluster.nodes[0].address(), request.timeout(LIMIT));
        let response = response.await.unwrap();
        let body = String::from_utf8_lossy(response.body());
        assert!(
            response.status() == status && body.contains(expected),
            "{shown}: {body}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn may_stop_names_a_node_whose_id_has_a_comma() {
    let mut cluster = Nodes::none();
    for id in ["rack,1", "b"] {
        cluster
            .add(id, |options| options.partitions(4))
            .await
            .unwrap();
    }
    for (nodes, expected) in [
        ("rack%2C1", r#""nodes":["rack,1"]"#),
        ("b,rack,1", r#""nodes":["b","rack,1"]"#),
        ("rack", "unknown_node"),
    ] {
        let request = HttpRequest::get(format!("/v1/may-stop?nodes={nodes}"));
        let client = HttpClient::default();
        let response = client.send(cluster.nodes[1].address(), request.timeout(LIMIT));
        let response = response.await.unwrap();
        let body = String::from_utf8_lossy(response.body());
        assert!(body.contains(expected), "{nodes}: {body}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_listen_on_their_peer_addresses() {
    let mut cluster = Nodes::none();
    for id in ["a", "b"] {
        let peer = ReservedPort::any();
        let options = |options: Options| options.partitions(4).peer_address(peer.address());
        cluster.add(id, options).await.unwrap();
    }
    cluster.settled().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_address_may_belong_to_a_proxy() {
    let cluster = Nodes::form(1, 4).await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = ReservedPort::any();
    let dir = tempfile::tempdir().unwrap();
    let own = port.address();
    let options = Options::new("b", &own)
        .data_dir(dir.path())
        .peer_address(proxy.local_addr().unwrap().to_string())
        .join(cluster.nodes[0].address());
    let mut connections = tokio::task::JoinSet::new();
    let forwarding = async {
        while let Ok((mut from, _)) = proxy.accept().await {
            let mut to = TcpStream::connect(&own).await.unwrap();
            connections
                .spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    };
    let joining = async {
        let node = ClusterKit::start(options).await.unwrap();
        node.wait_ready(LIMIT).await.unwrap();
        node
    };
    let node = tokio::select! {
        node = joining => node,
        () = forwarding => panic!("the proxy has failed"),
    };
    assert_eq!(node.topology().nodes().len(), 2);
    node.shutdown().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bearer_scheme_has_any_case() {
    let mut cluster = Nodes::none();
    cluster
        .add("a", |options| options.partitions(4).secure())
        .await
        .unwrap();
    let token = std::fs::read_to_string(cluster.dir(0).join("operator")).unwrap();
    let client = clusterkit::client::secured_http(&token).unwrap();
    // The header takes precedence over the token of the connection, which may do everything.
    let admin = cluster.nodes[0].admin();
    let reader = admin
        .create_token(Grant::Use(Permission::Read), "reader")
        .await
        .unwrap();
    for scheme in ["Bearer", "bearer", "BEARER "] {
        let request = HttpRequest::post("/v1/pauses/repair").timeout(LIMIT);
        let request = request.header("authorization", format!("{scheme} {reader}"));
        let response = client
            .send(cluster.nodes[0].address(), request)
            .await
            .unwrap();
        let message = response.problem().unwrap().message;
        assert!(
            message.contains("this token has `read`"),
            "{scheme}: {message}"
        );
    }
    cluster.stop().await;
}
