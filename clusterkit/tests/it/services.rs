//! Tests of announced services, as other nodes and clients of the Go releases see them.

use clusterkit::{ClusterKit, Options};
use clusterkit_http::api::ProblemCode;
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};

use crate::support::{LIMIT, Nodes, free_port, wait_until};

fn services(options: Options) -> Options {
    let options = options.partitions(8).legacy_addresses(true);
    let options = options.service("port", ":9080").service("v4", "0.0.0.0:1");
    options
        .service("v6", "[::]:2")
        .service("named", "10.0.0.9:3")
}

/// Returns the services of `id` as `node` knows them, once it knows `id`.
async fn told(node: &ClusterKit, id: &str) -> Vec<String> {
    wait_until("the node is known", || node.topology().node(id).is_some()).await;
    let topology = node.topology();
    let known = topology.node(id).unwrap();
    let services = known.services.keys().filter_map(|name| known.service(name));
    services.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_announced_as_a_port_has_the_host_of_its_node() {
    let mut cluster = Nodes::none();
    cluster.add("node-1", services).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let second = Options::new("node-2", format!(":{port}"))
        .insecure_network()
        .advertise(format!("localhost:{port}"))
        .data_dir(dir.path())
        .join(cluster.nodes[0].address());
    let second = ClusterKit::start(services(second)).await.unwrap();
    assert_eq!(
        told(&second, "node-1").await,
        ["10.0.0.9:3", "127.0.0.1:9080", "127.0.0.1:1", "127.0.0.1:2"]
    );
    assert_eq!(
        told(&cluster.nodes[0], "node-2").await,
        ["10.0.0.9:3", "localhost:9080", "localhost:1", "localhost:2"]
    );
    // Clients of the Go releases still receive only the ports.
    let http = HttpClient::default();
    let asked = http.send(second.address(), HttpRequest::get("/nodes").timeout(LIMIT));
    let shown = asked.await.unwrap().into_body();
    let expected = r#""services":{"named":":3","port":":9080","v4":":1","v6":":2"}"#;
    let shown = String::from_utf8_lossy(&shown).into_owned();
    assert_eq!(shown.matches(expected).count(), 2, "{shown}");
    second.shutdown().await;
    cluster.stop().await;
}

/// Starts the node `id`, which finds no cluster by itself, and announces it to `leader` in a
/// document of earlier releases. Passes the response to `check` while that node still runs.
async fn announce(leader: &ClusterKit, id: &str, check: impl AsyncFnOnce(HttpResponse)) {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    // While the node waits, it responds to `Identify` requests.
    let lost = Options::new(id, format!("127.0.0.1:{port}"))
        .data_dir(dir.path())
        .join("127.0.0.1:1")
        .join_timeout(LIMIT);
    let http = HttpClient::default();
    let joining = async {
        let body = format!(
            r#"{{"node":{{"id":"{id}","name":"x","ip":":{port}","port":0,"status":"active","services":{{"kv":":9081"}}}}}}"#
        );
        loop {
            let request = HttpRequest::post("/join").body(body.clone()).timeout(LIMIT);
            let answer = http.send(leader.address(), request).await.unwrap();
            let code = answer.problem().map(|problem| problem.code);
            if !matches!(
                code,
                Some(ProblemCode::AddressUnverified | ProblemCode::NotReady)
            ) {
                return check(answer).await;
            }
        }
    };
    tokio::select! {
        started = ClusterKit::start(lost) => panic!("it has no seed that answers: {started:?}"),
        () = joining => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_with_a_document_of_earlier_releases_has_a_host() {
    let cluster = Nodes::form(1, 8).await;
    let leader = &cluster.nodes[0];
    announce(leader, "node-2", async |answer| {
        let id = leader.cluster().id;
        let expected = format!(
            r#"{{"success":true,"message":"Node joined successfully","data":{{"cluster_id":"{id}","node_count":2,"node_id":"node-2"}}}}"#
        );
        assert_eq!(answer.body(), &expected);
        assert_eq!(told(leader, "node-2").await, ["127.0.0.1:9081"]);
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_document_with_the_id_of_a_live_member_is_refused() {
    let cluster = Nodes::form(1, 8).await;
    announce(&cluster.nodes[0], "node-1", async |answer| {
        let problem = answer.problem().unwrap();
        assert_eq!(problem.code, ProblemCode::NodeIdTaken, "{problem}");
    })
    .await;
    cluster.stop().await;
}
