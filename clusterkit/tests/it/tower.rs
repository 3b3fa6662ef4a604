//! A service on three nodes with `OwnerLayer`, over real sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Path};
use axum::http::request::Parts;
use axum::routing::{get, post};
use clusterkit::routing::{OwnedKey, OwnerLayer};
use clusterkit::{ClusterKit, Options};
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_http::server::{Server, ServerLimits};
use clusterkit_http::tower::TowerHandler;
use futures_util::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::ServingStatus;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus as Answered;
use tonic_health::pb::health_client::HealthClient;
use tower_layer::Layer;

const LIMIT: Duration = Duration::from_secs(30);
const KEYS: usize = 40;

/// What all nodes have counted. For each key, it has the nodes that served it and the number of its
/// requests.
type Seen = Arc<Mutex<BTreeMap<String, (BTreeSet<String>, usize)>>>;

async fn start(
    id: usize,
    seed: Option<&ClusterKit>,
    seen: &Seen,
    dir: &std::path::Path,
) -> ClusterKit {
    let mut options = Options::new(format!("node-{id}"), "127.0.0.1:0")
        .data_dir(dir.join(id.to_string()))
        .partitions(16);
    if let Some(seed) = seed {
        options = options.join(seed.address());
    }
    let node = ClusterKit::start(options).await.unwrap();
    let seen = Arc::clone(seen);
    let me = node.node_id().to_string();
    let count =
        move |Path(key): Path<String>, Extension(owned): Extension<OwnedKey>, body: String| {
            let mut seen = seen.lock().unwrap();
            let (nodes, count) = seen.entry(key).or_default();
            nodes.insert(me.clone());
            *count += 1;
            std::future::ready(format!("{body} {count} {}", owned.partition()))
        };
    let app = Router::new()
        .route("/count/{key}", post(count))
        .layer(OwnerLayer::by_segment(&node, 1))
        .route("/", get(|| async { "hello" }));
    node.serve(app);
    node.wait_ready(LIMIT).await.unwrap();
    node
}

/// Escapes every byte, even those that need no escaping. The key stays the same.
fn escape_all(key: &str) -> String {
    key.bytes().map(|byte| format!("%{byte:02x}")).collect()
}

async fn send(node: &ClusterKit, request: HttpRequest) -> (u16, String) {
    let client = HttpClient::default();
    let answer = client.send(node.address(), request.timeout(LIMIT));
    let answer = answer.await.unwrap();
    let body = String::from_utf8(answer.body().to_vec()).unwrap();
    (answer.status(), body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_answers_and_only_the_owner_handles() {
    let dir = tempfile::tempdir().unwrap();
    let seen = Seen::default();
    let one = start(1, None, &seen, dir.path()).await;
    let two = start(2, Some(&one), &seen, dir.path()).await;
    let three = start(3, Some(&one), &seen, dir.path()).await;
    one.wait_settled(LIMIT).await.unwrap();
    let nodes = [&one, &two, &three];
    assert_eq!(
        send(&two, HttpRequest::get("/")).await,
        (200, "hello".into())
    );
    assert_eq!(send(&two, HttpRequest::get("/health")).await.0, 200);
    assert_eq!(send(&two, HttpRequest::get("/v1/nothing")).await.0, 404);
    for round in 1..=3 {
        for key in 0..KEYS {
            let node = nodes[(key + round) % 3];
            // The key is the same even if it is escaped.
            let path = match round {
                2 => format!("/count/{}", escape_all(&key.to_string())),
                _ => format!("/count/{key}?x=1"),
            };
            let (status, answer) = send(node, HttpRequest::post(path).body("counted")).await;
            let partition = node.partition(key.to_string().as_bytes());
            assert_eq!(
                (status, answer),
                (200, format!("counted {round} {partition}"))
            );
        }
    }
    {
        let seen = seen.lock().unwrap();
        let nodes: BTreeSet<&String> = seen.values().flat_map(|(nodes, _)| nodes).collect();
        assert_eq!((seen.len(), nodes.len()), (KEYS, 3), "all nodes own keys");
        assert!(seen.values().all(|(nodes, _)| nodes.len() == 1), "{seen:?}");
    }
    // While a node stops, its requests go to the next owner.
    let asking = async {
        for key in 0..KEYS {
            let node = [&one, &three][key % 2];
            let request = HttpRequest::post(format!("/count/{key}")).body("still");
            let (status, answer) = send(node, request).await;
            assert_eq!(status, 200, "{answer}");
            assert!(answer.starts_with("still 4 "), "{answer}");
        }
    };
    tokio::join!(two.shutdown(), asking);
    one.shutdown().await;
    three.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_was_passed_on_gets_the_route() {
    let dir = tempfile::tempdir().unwrap();
    let seen = Seen::default();
    let one = start(1, None, &seen, dir.path()).await;
    let two = start(2, Some(&one), &seen, dir.path()).await;
    one.wait_settled(LIMIT).await.unwrap();
    let mut keys = (0..).map(|key: u32| key.to_string());
    let owned_by_two =
        |key: &String| one.primary(one.partition(key.as_bytes())).unwrap().id == "node-2";
    let key = keys.find(owned_by_two).unwrap();
    let request = || HttpRequest::post(format!("/count/{key}"));
    let client = HttpClient::default();
    let passed_on = request().header("x-clusterkit-forwarded", "node-3");
    let answer = client.send(one.address(), passed_on).await.unwrap();
    assert_eq!(answer.status(), 421);
    assert_eq!(answer.header("x-clusterkit-owner"), Some(two.address()));
    let grpc = request().header("content-type", "application/grpc+proto");
    let grpc = grpc.header("x-clusterkit-forwarded", "node-3");
    let answer = client.send(one.address(), grpc).await.unwrap();
    assert_eq!(
        (answer.status(), answer.header("grpc-status")),
        (200, Some("14"))
    );
    assert_eq!(answer.header("x-clusterkit-owner"), Some(two.address()));
    assert!(seen.lock().unwrap().is_empty());
    one.shutdown().await;
    two.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_calls_reach_the_owner_of_their_key() {
    let dir = tempfile::tempdir().unwrap();
    let seen = Seen::default();
    let one = start(1, None, &seen, dir.path()).await;
    let two = start(2, Some(&one), &seen, dir.path()).await;
    one.wait_settled(LIMIT).await.unwrap();
    for node in [&one, &two] {
        // Each node knows only the service with its own name.
        let (reporter, health) = tonic_health::server::health_reporter();
        let me = node.node_id().to_string();
        reporter
            .set_service_status(me, ServingStatus::Serving)
            .await;
        let by_metadata = |request: &Parts| Some(request.headers.get("key")?.as_bytes().to_vec());
        node.serve(OwnerLayer::by(node, by_metadata).layer(health));
    }
    let channel = Channel::from_shared(format!("http://{}", one.address())).unwrap();
    let client = HealthClient::new(channel.connect().await.unwrap());
    let request = |key: &str, service: &str| {
        let service = service.to_owned();
        let mut request = tonic::Request::new(HealthCheckRequest { service });
        request.metadata_mut().insert("key", key.parse().unwrap());
        request
    };
    let mut owners = BTreeSet::new();
    for key in (0..KEYS).map(|key| key.to_string()) {
        let owner = one
            .primary(one.partition(key.as_bytes()))
            .unwrap()
            .id
            .to_string();
        let answer = client.clone().check(request(&key, &owner)).await.unwrap();
        assert_eq!(answer.into_inner().status(), Answered::Serving);
        // An error, too, comes back as the owner has sent it.
        let error = client
            .clone()
            .check(request(&key, "nothing"))
            .await
            .unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::NotFound, "service not registered")
        );
        owners.insert(owner);
    }
    assert_eq!(owners.len(), 2, "both nodes own keys");
    // The first message of a stream arrives while the stream goes on.
    let mut keys = (0..).map(|key: u32| key.to_string());
    let owned = |key: &String| one.primary(one.partition(key.as_bytes())).unwrap().id == "node-1";
    let mut client = client;
    let watch = client.watch(request(&keys.find(owned).unwrap(), "node-1"));
    let mut news = watch.await.unwrap().into_inner();
    let first = news.message().await.unwrap().unwrap();
    assert_eq!(first.status(), Answered::Serving);
    one.shutdown().await;
    two.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_the_program_ends_while_its_node_stops() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    let node = ClusterKit::start(options).await.unwrap();
    let began = Arc::new(Notify::new());
    let begins = Arc::clone(&began);
    let slow = move || async move {
        begins.notify_one();
        // This takes longer than requests to the cluster's own endpoints may take during a
        // shutdown.
        let mut steps = tokio::time::interval(Duration::from_millis(100));
        for _ in 0..7 {
            steps.tick().await;
        }
        "done"
    };
    node.serve(Router::new().route("/", post(slow)));
    let stopping = async {
        began.notified().await;
        node.shutdown().await;
    };
    let (answer, ()) = tokio::join!(send(&node, HttpRequest::post("/")), stopping);
    assert_eq!(answer, (200, String::from("done")));
}

#[tokio::test]
async fn an_answer_is_sent_to_its_end_while_the_server_stops() {
    let began = Arc::new(Notify::new());
    let go = Arc::new(Notify::new());
    let begins = Arc::clone(&began);
    let goes = Arc::clone(&go);
    let slow = move || async move {
        begins.notify_one();
        goes.notified().await;
        "the whole answer"
    };
    let handler = TowerHandler::new(Router::new().route("/", get(slow)), 1_024);
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().to_string();
    let server = server.serve(Arc::new(handler), ServerLimits::default());
    let client = HttpClient::default();
    let asking = client.send(&address, HttpRequest::get("/").timeout(LIMIT));
    let stopping = async {
        began.notified().await;
        tokio::join!(server.shutdown(LIMIT), async { go.notify_one() }).0
    };
    let (answer, in_time) = tokio::join!(asking, stopping);
    assert_eq!(&answer.unwrap().body()[..], b"the whole answer");
    assert!(in_time);
}

/// Neither an endless response nor an unresponsive client blocks the shutdown of a server.
#[tokio::test]
async fn a_server_stops_although_streams_and_clients_do_not_end() {
    let endless = || async {
        let first = futures_util::stream::iter([Ok::<_, std::io::Error>("first")]);
        Body::from_stream(first.chain(futures_util::stream::pending()))
    };
    let handler = TowerHandler::new(Router::new().route("/", get(endless)), 1_024);
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr();
    let server = server.serve(Arc::new(handler), ServerLimits::default());
    let mut reader = TcpStream::connect(address).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    reader.write_all(request).await.unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"first\r\n") {
        assert_ne!(reader.read_buf(&mut answer).await.unwrap(), 0);
    }
    // A client that begins with HTTP/2, sends its settings, and reads nothing.
    let mut silent = TcpStream::connect(address).await.unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    silent.write_all(preface).await.unwrap();
    silent.readable().await.unwrap();
    assert!(server.shutdown(LIMIT).await, "the limit was not needed");
    let mut rest = Vec::new();
    // The reader can tell that the response is truncated.
    let _ = reader.read_to_end(&mut rest).await;
    assert!(!rest.ends_with(b"0\r\n\r\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_endpoints_can_stand_in_a_server_of_the_program() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, &Seen::default(), dir.path()).await;
    let app = Router::new()
        .route("/", get(|| async { "mine" }))
        .nest_service("/cluster", node.endpoints());
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().to_string();
    let handler = Arc::new(TowerHandler::new(app, 1 << 20));
    let server = server.serve(handler, ServerLimits::default());
    let client = HttpClient::default();
    let status = async |request| client.send(&address, request).await.unwrap().status();
    assert_eq!(status(HttpRequest::get("/")).await, 200);
    assert_eq!(status(HttpRequest::get("/cluster/v1/topology")).await, 200);
    assert_eq!(status(HttpRequest::get("/cluster/metrics")).await, 200);
    let put = HttpRequest::new(Method::Put, "/cluster/v1/data/colour").body("blue");
    assert_eq!(status(put).await, 200);
    assert_eq!(&*node.get_data("colour").unwrap().value, b"blue");
    // These endpoints include neither the paths for other nodes nor the application's paths.
    assert_eq!(
        status(HttpRequest::post("/cluster/peer/v1/vote")).await,
        404
    );
    for path in ["/cluster/join", "/cluster/join/"] {
        assert_eq!(status(HttpRequest::post(path)).await, 404, "{path}");
    }
    assert_eq!(status(HttpRequest::post("/cluster/count/a")).await, 404);
    server.shutdown(LIMIT).await;
    node.shutdown().await;
}

#[tokio::test]
async fn the_service_of_the_options_answers_until_another_one_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let says = |text: &'static str| Router::new().fallback(move || async move { text });
    let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    let node = ClusterKit::start(options.serve(says("first")))
        .await
        .unwrap();
    assert_eq!(send(&node, HttpRequest::get("/any")).await.1, "first");
    let (_, topology) = send(&node, HttpRequest::get("/v1/topology")).await;
    assert!(topology.contains("node-1"), "{topology}");
    node.serve(says("second"));
    assert_eq!(send(&node, HttpRequest::get("/any")).await.1, "second");
    node.shutdown().await;
}

#[cfg(feature = "axum")]
#[tokio::test]
async fn a_handler_that_needs_the_ownership_does_not_run_without_the_layer() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(1, None, &Seen::default(), dir.path()).await;
    node.serve(Router::new().fallback(|_: OwnedKey| async { "written" }));
    let (status, text) = send(&node, HttpRequest::post("/count/a")).await;
    assert_eq!(status, 500);
    assert!(text.contains("`OwnerLayer`"), "{text}");
    node.shutdown().await;
}
