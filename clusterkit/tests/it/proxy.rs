//! `OwnerLayer` as a reverse proxy: streams, upgrades, the fidelity of requests, and the end of
//! streams with the ownership. The client writes HTTP/1.1 itself, so that the tests see and stall
//! every byte.

mod any_node;

use std::collections::BTreeSet;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ws::{Message, WebSocketUpgrade};
use axum::extract::{DefaultBodyLimit, Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use bytes::Bytes;
use clusterkit::admin::{Grant, Permission};
use clusterkit::net::{BoxStream, Destination, Expect, Network, TcpNetwork};
use clusterkit::options::Profile;
use clusterkit::routing::{OwnedKey, OwnerLayer, StreamedBody};
use clusterkit::{ClusterKit, Options};
use clusterkit_base::net::Caller;
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_http::http2::Http2Connection;
use clusterkit_http::server::{Server, ServerLimits};
use clusterkit_http::tower::TowerHandler;
use clusterkit_tls::TlsNetwork;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::{Barrier, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tower_layer::Layer;
use tower_service::Service;

use crate::support::{LIMIT, Nodes, wait_until};

static CHUNK: [u8; 1 << 16] = [7; 1 << 16];

/// The size of a large body.
const LARGE: usize = 64 << 20;

/// The maximum number of bytes that may be in flight to a reader that stalls. Most of them are in
/// the socket buffers of the two connections.
const IN_FLIGHT_MAX: usize = 32 << 20;

const CONCURRENT: usize = 8;

const UPGRADE: &str = "connection: keep-alive, Upgrade\r\nupgrade: \
                       websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: \
                       AAAAAAAAAAAAAAAAAAAAAA==\r\n";

/// What the handlers share with the test.
struct Probe {
    /// Each upload waits for a permit before it reads.
    may_read: Semaphore,
    /// The bytes of large bodies that their senders have produced.
    produced: AtomicUsize,
    /// How many handlers have seen `lost`.
    lost: AtomicUsize,
    /// How many long polls have begun.
    polls: AtomicUsize,
    /// How many long polls have returned, or were dropped.
    ended_polls: AtomicUsize,
    concurrent: Barrier,
}

/// Two nodes. The first one owns `key`.
struct Pair {
    cluster: Nodes,
    key: String,
    probe: Arc<Probe>,
    network: Arc<dyn Network>,
    /// The application's own port of each node, on axum's server.
    own_ports: Vec<String>,
    _servers: JoinSet<io::Result<()>>,
}

impl Pair {
    async fn start(is_secured: bool) -> Self {
        let mut cluster = Nodes::none();
        let steady = |options: Options| {
            options
                .profile(Profile::Wan)
                .allow_origin("http://shop.example")
                .partitions(4)
                .handover_deadline(4 * LIMIT)
        };
        let first = |options| {
            if is_secured {
                steady(options).secure()
            } else {
                steady(options)
            }
        };
        cluster.add("node-1", first).await.unwrap();
        let token = is_secured.then(|| cluster.nodes[0].join_token().unwrap());
        let second = |options| {
            token
                .iter()
                .fold(steady(options), |options, token| options.token(token))
        };
        cluster.add("node-2", second).await.unwrap();
        cluster.settled().await;
        let owner = &cluster.nodes[0];
        let mut keys = (0..).map(|key: u32| key.to_string());
        let is_owned =
            |key: &String| owner.primary(owner.partition(key.as_bytes())).unwrap().id == "node-1";
        let key = keys.find(is_owned).unwrap();

        let mut network = TcpNetwork::shared();
        if is_secured {
            let grant = Grant::Use(Permission::Data);
            let token = owner.admin().create_token(grant, "test").await.unwrap();
            cluster.nodes[1].read_barrier().await.unwrap();
            network = Arc::new(TlsNetwork::with_token(network, &token).unwrap());
        }
        let probe = Arc::new(Probe {
            may_read: Semaphore::new(0),
            produced: AtomicUsize::new(0),
            lost: AtomicUsize::new(0),
            polls: AtomicUsize::new(0),
            ended_polls: AtomicUsize::new(0),
            concurrent: Barrier::new(CONCURRENT),
        });
        let mut own_ports = Vec::new();
        let mut servers = JoinSet::new();
        for node in &cluster.nodes {
            let app = application(node, &probe);
            node.serve_streaming(app.clone());
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            own_ports.push(listener.local_addr().unwrap().to_string());
            let app = app.into_make_service_with_connect_info::<SocketAddr>();
            servers.spawn(axum::serve(listener, app).into_future());
        }
        Self {
            cluster,
            key,
            probe,
            network,
            own_ports,
            _servers: servers,
        }
    }

    fn cluster_ports(&self) -> [&str; 2] {
        [0, 1].map(|node| self.cluster.nodes[node].address())
    }

    /// Sends the head of a request such as `GET echo` to `address`.
    async fn open(&self, address: &str, request: &str, headers: &str) -> Wire {
        let (method, path) = request.split_once(' ').unwrap();
        let (stream, _) = self.network.connect(&destination(address)).await.unwrap();
        let mut wire = Wire(BufReader::new(stream));
        let key = &self.key;
        let head =
            format!("{method} /api/{key}/{path} HTTP/1.1\r\nhost: shop.example\r\n{headers}\r\n");
        wire.write(head.as_bytes()).await;
        wire
    }

    /// Waits until the sender of a large body is blocked, and checks how much it has sent.
    async fn assert_back_pressure(&self) {
        let mut last = 0;
        let mut unchanged = 0;
        wait_until("the sender is blocked", || {
            let produced = self.probe.produced.load(Ordering::SeqCst);
            assert!(produced < IN_FLIGHT_MAX, "{produced} bytes are in flight");
            unchanged = if produced == last { unchanged + 1 } else { 0 };
            last = produced;
            produced > 0 && unchanged > 40
        })
        .await;
    }

    /// Starts a gRPC call that echoes each chunk, over HTTP/2.
    async fn call(&self, address: &str) -> (Http2Connection, mpsc::Sender<Bytes>, Body) {
        let to = destination(address);
        let mut connection = Http2Connection::open(&*self.network, &to).await.unwrap();
        let (sender, mut chunks) = mpsc::channel::<Bytes>(1);
        let chunks = stream::poll_fn(move |context| chunks.poll_recv(context));
        let request = Request::post(format!("/api/{}/call", self.key))
            .header("content-type", "application/grpc")
            .body(Body::from_stream(chunks.map(Ok::<_, !>)));
        let response = connection.call(request.unwrap()).await.unwrap();
        (connection, sender, Body::new(response.into_body()))
    }
}

fn destination(address: &str) -> Destination<'_> {
    let (host, port) = address.split_once(':').unwrap();
    let port = port.parse().unwrap();
    let expect = Expect::Any;
    Destination { host, port, expect }
}

fn application(node: &ClusterKit, probe: &Arc<Probe>) -> Router {
    let layer = OwnerLayer::by_segment(node, 0).keep_prefix();
    let small = post(|_: Bytes| async {}).layer(DefaultBodyLimit::max(1_000));
    let routes = Router::new()
        .route("/{key}/echo", any(echo))
        .route("/{key}/length", get("twelve bytes"))
        .route("/{key}/busy", get(StatusCode::SERVICE_UNAVAILABLE))
        .route(
            "/{key}/headers",
            any(async |headers: HeaderMap| format!("{headers:?}")),
        )
        .route("/{key}/port", get(port))
        .route(
            "/{key}/relayed",
            get(([("x-clusterkit-unseen", "1")], "relayed")),
        )
        .route("/{key}/poll", any(poll))
        .route("/{key}/small", small)
        .route("/{key}/upload", post(upload))
        .route("/{key}/download", get(download))
        .route("/{key}/events", get(events))
        .route("/{key}/socket", any(socket))
        .route("/{key}/call", post(call))
        .layer(layer.clone())
        .route(
            "/{key}/rewritten",
            any(echo).layer((map_request(rewrite), layer.clone())),
        )
        .route_service("/{key}/plain", layer.layer(Plain))
        .route("/{key}/redirected", get("here").layer(layer.redirect()));
    Router::new()
        .nest("/api", routes)
        .with_state(Arc::clone(probe))
}

/// A middleware that moves a header into the query.
async fn rewrite(mut request: Request) -> Request {
    if let Some(query) = request.headers_mut().remove("x-query") {
        let target = format!("{}?{}", request.uri().path(), query.to_str().unwrap());
        *request.uri_mut() = target.parse().unwrap();
    }
    request
}

/// Describes the request. The response body has the parts that must be the same on every node, and
/// the response headers have the parts that a proxy changes.
async fn echo(mut head: Parts, body: Body) -> Response {
    let mut headers = HeaderMap::new();
    for name in ["forwarded", "x-hop", "keep-alive"] {
        let values = head.headers.get_all(name).iter();
        let values: Vec<_> = values.map(|value| value.to_str().unwrap()).collect();
        let seen = format!("seen-{name}").parse::<HeaderName>();
        headers.insert(seen.unwrap(), values.join(", ").parse().unwrap());
        head.headers.remove(name);
    }
    let lines = head.headers.iter().filter(|(name, _)| {
        !["connection", "x-clusterkit-forwarded", "traceparent"].contains(&name.as_str())
    });
    let mut lines: Vec<_> = lines.collect();
    lines.sort_by_key(|(name, _)| name.as_str());
    for cookie in ["a=1", "b=2"] {
        headers.append("set-cookie", HeaderValue::from_static(cookie));
    }
    let body = to_bytes(body, 1 << 20).await.unwrap();
    let text = format!("{} {} {lines:?} {body:?}", head.method, head.uri);
    (headers, text).into_response()
}

/// Names the connection on which the request has arrived, once [`CONCURRENT`] requests are in
/// flight.
async fn port(State(probe): State<Arc<Probe>>, Extension(caller): Extension<Caller>) -> String {
    probe.concurrent.wait().await;
    format!("{} is the port\n", caller.address.port())
}

/// Waits for a permit, like an upload.
async fn poll(State(probe): State<Arc<Probe>>) {
    struct Running<'a>(&'a Probe);
    impl Drop for Running<'_> {
        fn drop(&mut self) {
            self.0.ended_polls.fetch_add(1, Ordering::SeqCst);
        }
    }
    let _running = Running(&probe);
    probe.polls.fetch_add(1, Ordering::SeqCst);
    probe.may_read.acquire().await.unwrap().forget();
}

async fn upload(State(probe): State<Arc<Probe>>, body: Body) -> String {
    probe.may_read.acquire().await.unwrap().forget();
    let lengths = body.into_data_stream().map(|chunk| chunk.unwrap().len());
    let length = lengths.fold(0, |sum, length| ready(sum + length)).await;
    length.to_string()
}

async fn download(State(probe): State<Arc<Probe>>) -> Body {
    Body::from_stream(stream::iter(0..LARGE / CHUNK.len()).map(move |_| {
        probe.produced.fetch_add(CHUNK.len(), Ordering::SeqCst);
        Ok::<_, !>(&CHUNK[..])
    }))
}

/// A stream that says goodbye when the key is being released, but never ends.
async fn events(key: OwnedKey) -> Body {
    let goodbye = stream::once(key.releasing()).map(|()| "goodbye\n");
    let lines = stream::iter(["hello\n"])
        .chain(goodbye)
        .chain(stream::pending());
    Body::from_stream(lines.map(Ok::<_, !>))
}

/// Echoes one message, and keeps the socket open after the ownership has ended.
async fn socket(
    State(probe): State<Arc<Probe>>,
    key: OwnedKey,
    upgrade: WebSocketUpgrade,
) -> Response {
    upgrade.on_upgrade(async move |mut socket| {
        let message = socket.recv().await.unwrap().unwrap();
        socket.send(message).await.unwrap();
        key.releasing().await;
        // Some clients have left.
        let _ = socket.send(Message::text("goodbye\n")).await;
        key.lost().await;
        probe.lost.fetch_add(1, Ordering::SeqCst);
        std::future::pending().await
    })
}

/// Echoes a stream, and ends with trailers that it has not announced, as gRPC does.
async fn call(body: Body) -> Response {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    trailers.insert("note", HeaderValue::from_static("a=b&c %"));
    let body = Body::from_stream(body.into_data_stream()).with_trailers(ready(Some(Ok(trailers))));
    ([("content-type", "application/grpc")], Body::new(body)).into_response()
}

/// A service with an endless response whose body is not axum's.
#[derive(Clone)]
struct Plain;

impl Service<Request> for Plain {
    type Response = Response<StreamedBody>;
    type Error = !;
    type Future = Ready<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request) -> Self::Future {
        let lines = stream::iter([Ok::<_, !>("hello\n")]).chain(stream::pending());
        let body = Body::from_stream(lines).map_err(io::Error::other);
        ready(Ok(Response::new(body.boxed_unsync())))
    }
}

/// The client's end of a connection.
struct Wire(BufReader<BoxStream>);

impl Wire {
    async fn write(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
        self.0.flush().await.unwrap();
    }

    /// Reads lines until one ends with `end`.
    async fn read_until(&mut self, end: &str) -> String {
        let mut text = Vec::new();
        while !text.ends_with(end.as_bytes()) {
            let read = timeout(LIMIT, self.0.read_until(b'\n', &mut text)).await;
            assert_ne!(read.unwrap().unwrap(), 0, "{}", text.escape_ascii());
        }
        String::from_utf8_lossy_owned(text)
    }

    async fn head(&mut self) -> String {
        self.read_until("\r\n\r\n").await
    }

    /// Reads until the connection closes or breaks.
    async fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        let _ = timeout(LIMIT, self.0.read_to_end(&mut rest)).await.unwrap();
        String::from_utf8_lossy_owned(rest)
    }

    /// Completes a WebSocket handshake, and has a message echoed.
    async fn greet(&mut self) {
        let head = self.head().await;
        assert!(head.starts_with("HTTP/1.1 101"), "{head}");
        self.write(b"\x81\x86\0\0\0\0hello\n").await;
        self.read_until("hello\n").await;
    }
}

async fn trailers(body: &mut Body) -> HeaderMap {
    let collected = timeout(LIMIT, body.collect()).await.unwrap().unwrap();
    collected.trailers().unwrap().clone()
}

/// Uses each kind of stream through `address`.
async fn check_streams(pair: &Pair, address: &str) {
    pair.open(address, "GET socket", UPGRADE)
        .await
        .greet()
        .await;
    let mut events = pair.open(address, "GET events", "").await;
    events.read_until("hello\n").await;

    let (_connection, sender, mut echoed) = pair.call(address).await;
    for text in ["ping", "pong"] {
        sender.send(Bytes::from(text)).await.unwrap();
        let frame = timeout(LIMIT, echoed.frame()).await.unwrap();
        assert_eq!(frame.unwrap().unwrap().into_data().unwrap(), text);
    }
    drop(sender);
    let trailers = trailers(&mut echoed).await;
    assert_eq!(
        (trailers.len(), &trailers["note"]),
        (2, &HeaderValue::from_static("a=b&c %"))
    );

    pair.probe.produced.store(0, Ordering::SeqCst);
    let headers = format!("content-length: {LARGE}\r\nconnection: close\r\n");
    let mut upload = pair.open(address, "POST upload", &headers).await;
    let sending = async {
        for _ in 0..LARGE / CHUNK.len() {
            upload.write(&CHUNK).await;
            pair.probe.produced.fetch_add(CHUNK.len(), Ordering::SeqCst);
        }
    };
    let stalling = async {
        pair.assert_back_pressure().await;
        pair.probe.may_read.add_permits(1);
    };
    tokio::join!(sending, stalling);
    let response = upload.rest().await;
    assert!(response.ends_with(&format!("\r\n{LARGE}")), "{response}");

    pair.probe.produced.store(0, Ordering::SeqCst);
    let mut download = pair
        .open(address, "GET download", "connection: close\r\n")
        .await;
    pair.assert_back_pressure().await;
    let received = tokio::io::copy_buf(&mut download.0, &mut tokio::io::sink()).await;
    assert!(received.unwrap() > LARGE as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_upgrades_are_forwarded_with_back_pressure() {
    let pair = Pair::start(false).await;
    check_streams(&pair, pair.cluster_ports()[1]).await;

    // The application's limit ends an upload that is still being sent.
    let headers = format!("content-length: {LARGE}\r\n");
    let upload = pair.open(&pair.own_ports[1], "POST small", &headers).await;
    let (reader, mut writer) = tokio::io::split(upload.0);
    let mut status = String::new();
    let sending = async { while writer.write_all(&CHUNK).await.is_ok() {} };
    let mut reader = BufReader::new(reader);
    tokio::join!(sending, reader.read_line(&mut status))
        .1
        .unwrap();
    assert!(status.starts_with("HTTP/1.1 413"), "{status}");

    let [owner, other] = pair.cluster_ports();
    let head = pair
        .open(other, "GET redirected?a=ä", "")
        .await
        .head()
        .await;
    let location = format!(
        "location: http://{owner}/api/{}/redirected?a=ä\r\n",
        pair.key
    );
    assert!(
        head.starts_with("HTTP/1.1 307") && head.contains(&location),
        "{head}"
    );
    let head = pair.open(owner, "GET redirected", "").await.head().await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");

    // The call uses a key that the other node owns, as it would with an outdated topology.
    let other = &pair.cluster.nodes[1];
    let is_its = |key: &String| other.topology().is_primary(other.partition(key.as_bytes()));
    let key = (0..)
        .map(|number: u32| number.to_string())
        .find(is_its)
        .unwrap();
    let client = other.client().connect().await.unwrap();
    let http = HttpClient::default();
    let request = HttpRequest::get(format!("/api/{}/redirected", pair.key));
    let call = client.call(key.as_bytes()).deadline(LIMIT);
    let response = call.send_http(&http, request.timeout(LIMIT)).await;
    assert_eq!(response.unwrap().body(), "here");
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_upgrades_are_forwarded_under_tls() {
    let pair = Pair::start(true).await;
    check_streams(&pair, pair.cluster_ports()[1]).await;
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_forwarded_under_tls_while_requests_are_multiplexed() {
    let pair = Pair::start(true).await;
    let address = pair.cluster_ports()[1];
    let port = async |_| {
        let mut wire = pair.open(address, "GET port", "").await;
        wire.head().await;
        wire.read_until("is the port\n").await
    };
    let multiplexing =
        async { while BTreeSet::from_iter(join_all((0..CONCURRENT).map(port)).await).len() > 1 {} };
    timeout(LIMIT, multiplexing).await.unwrap();
    check_streams(&pair, address).await;
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_handler_and_the_client_see_the_same_on_every_node() {
    let pair = Pair::start(false).await;
    let chunked = format!("{:x}\r\n{}\r\n0\r\n\r\n", 100_000, "x".repeat(100_000));
    let table = [
        (200, "GET echo?a=%2F&a=+", "", ""),
        (
            200,
            "GET echo",
            "cookie: a\r\ncookie: b\r\nx-name: Zoë\r\n",
            "",
        ),
        (200, "GET echo", "content-length: 4\r\n", "body"),
        (200, "POST echo", "content-length: 0\r\n", ""),
        (200, "PUT echo", "content-length: 4\r\n", "body"),
        (
            200,
            "PATCH echo",
            "transfer-encoding: chunked\r\n",
            &chunked,
        ),
        (200, "PROPFIND echo", "depth: 1\r\n", ""),
        (200, "OPTIONS echo", "origin: https://shop.example\r\n", ""),
        (200, "GET rewritten", "x-query: a=b\r\n", ""),
        (
            200,
            "GET echo",
            "upgrade: h2c\r\nx-clusterkit-from: 9\r\n",
            "",
        ),
        (200, "GET echo", "connection: x-name\r\nx-name: a\r\n", ""),
        (
            200,
            "GET echo",
            "transfer-encoding: chunked\r\n",
            "1\r\na\r\n0\r\n\r\n",
        ),
        (200, "GET relayed", "", ""),
        (200, "HEAD length", "", ""),
        (200, "HEAD events", "", ""),
        (405, "DELETE length", "", ""),
        (400, "GET socket", "", ""),
    ];
    let own_ports = [&*pair.own_ports[0], &*pair.own_ports[1]];
    for (ports, proto) in [(pair.cluster_ports(), ";proto=http"), (own_ports, "")] {
        for (status, request, headers, body) in table {
            let mut responses = Vec::new();
            for address in ports {
                let headers = format!("connection: close\r\n{headers}");
                let mut wire = pair.open(address, request, &headers).await;
                wire.write(body.as_bytes()).await;
                let head = wire.head().await;
                assert!(
                    head.starts_with(&format!("HTTP/1.1 {status}")),
                    "{request}: {head}"
                );
                let differs = |line: &&str| line.starts_with("date:") || line.starts_with("seen-");
                let mut lines: Vec<_> = head
                    .lines()
                    .filter(|line| !differs(line))
                    .map(String::from)
                    .collect();
                lines.sort();
                responses.push((lines, wire.rest().await));
            }
            assert_eq!(responses[0], responses[1], "{request}");
        }
        let headers = "connection: x-hop, forwarded\r\nx-hop: 1\r\nkeep-alive: \
                       timeout=5\r\nforwarded: for=192.0.2.1\r\n";
        let head = pair.open(ports[1], "GET echo", headers).await.head().await;
        let forwarded = format!(
            "seen-forwarded: for=192.0.2.1, for=127.0.0.1;host=\"shop.example\"{proto}\r\n"
        );
        for expected in [&forwarded, "seen-x-hop: \r\n", "seen-keep-alive: \r\n"] {
            assert!(head.contains(expected), "{expected} is not in {head}");
        }
    }

    // The owner refuses the first attempt of each request, which is then sent again.
    let attempts = Arc::new(AtomicUsize::new(0));
    let refusing = move |body: Bytes| async move {
        match attempts.fetch_add(1, Ordering::SeqCst) % 2 {
            0 => [("x-clusterkit-unseen", "1")].into_response(),
            _ => body.into_response(),
        }
    };
    pair.cluster.nodes[0].serve(Router::new().fallback(refusing));
    for length in [4, 200_000] {
        let to = destination(pair.cluster_ports()[1]);
        let mut connection = Http2Connection::open(&*pair.network, &to).await.unwrap();
        let sent: Bytes = (0..=250).cycle().take(length).collect();
        let request =
            Request::post(format!("/api/{}/call", pair.key)).body(Body::from(sent.clone()));
        let response = connection.call(request.unwrap()).await.unwrap();
        let collected = response.into_body().collect().await.unwrap();
        assert_eq!(collected.to_bytes(), sent);
    }
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_upgraded_connections_end_with_the_ownership() {
    let pair = Pair::start(false).await;
    let mut polite = Vec::new();
    let mut silent = Vec::new();
    let mut calls = Vec::new();
    let own_ports = pair.own_ports.iter().map(String::as_str);
    for address in own_ports.chain(pair.cluster_ports()) {
        let mut socket = pair.open(address, "GET socket", UPGRADE).await;
        socket.greet().await;
        let mut events = pair.open(address, "GET events", "").await;
        events.read_until("hello\n").await;
        polite.extend([socket, events]);
        let mut plain = pair.open(address, "GET plain", "").await;
        plain.read_until("hello\n").await;
        silent.push(plain);
    }
    for address in pair.cluster_ports() {
        calls.push(pair.call(address).await);
    }
    // A client that does not read delays nothing either.
    let _stalled = pair.open(&pair.own_ports[0], "GET download", "").await;
    pair.assert_back_pressure().await;

    let owner = &pair.cluster.nodes[0];
    let handover = owner.admin().handover(owner.node_id(), false);
    timeout(LIMIT, handover).await.unwrap().unwrap();
    for wire in &mut polite {
        wire.read_until("goodbye\n").await;
    }
    for wire in polite.iter_mut().chain(&mut silent) {
        let rest = wire.rest().await;
        assert!(!rest.ends_with("0\r\n\r\n"), "it looks complete");
    }
    for (_, _, body) in &mut calls {
        assert_eq!(trailers(body).await["grpc-status"], "2");
    }
    let lost = || pair.probe.lost.load(Ordering::SeqCst);
    wait_until("each socket's handler has seen `lost`", || lost() == 4).await;
    pair.cluster.stop().await;
}

#[tokio::test]
async fn an_upgraded_connection_keeps_its_slot_until_the_server_stops() {
    let echo = async |upgrade: WebSocketUpgrade| {
        upgrade.on_upgrade(async |mut socket| {
            while let Some(Ok(message)) = socket.recv().await {
                socket.send(message).await.unwrap();
            }
        })
    };
    let handler = TowerHandler::new(Router::new().route("/", get(echo)), 0);
    let mut limits = ServerLimits::default();
    limits.connections = 1;
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().to_string();
    let server = server.serve(Arc::new(handler), limits);
    let connected = TcpNetwork::shared().connect(&destination(&address)).await;
    let mut socket = Wire(BufReader::new(connected.unwrap().0));
    let head = format!("GET / HTTP/1.1\r\nhost: a\r\n{UPGRADE}\r\n");
    socket.write(head.as_bytes()).await;
    socket.greet().await;

    // The refusal may be lost in a reset of the connection.
    let refused = HttpClient::default()
        .send(&address, HttpRequest::get("/"))
        .await;
    assert!(refused.ok().is_none_or(|response| response.status() == 503));
    assert!(server.shutdown(LIMIT).await, "the limit was not needed");
    assert_eq!(socket.rest().await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_request_does_not_get_the_rights_of_the_forwarding_node() {
    let mut cluster = Nodes::none();
    let first = |options: Options| options.partitions(8).secure();
    cluster.add("node-1", first).await.unwrap();
    let token = cluster.nodes[0].join_token().unwrap();
    let second = |options: Options| options.token(&token);
    cluster.add("node-2", second).await.unwrap();
    cluster.settled().await;
    let partition = cluster.nodes[0].partition(b"data");
    let other = cluster
        .nodes
        .iter()
        .find(|node| !node.topology().is_primary(partition));
    let other = other.unwrap();
    // The layer also wraps the router's fallback, so it forwards every path.
    let app = Router::new().layer(OwnerLayer::by_segment(other, 1));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut servers = JoinSet::new();
    servers.spawn(axum::serve(listener, app).into_future());

    let client = HttpClient::default();
    let read = HttpRequest::get("/v1/data").timeout(LIMIT);
    let refused = client.send(&address, read).await.unwrap();
    assert_eq!(refused.status(), 403);
    assert!(refused.problem().unwrap().message.contains("forwarded"));
    cluster.stop().await;
}

#[test]
fn a_handler_that_ends_with_its_runtime_has_an_unknown_outcome() {
    let new_runtime = || tokio::runtime::Runtime::new().unwrap();
    let application = new_runtime();
    let client = new_runtime();
    let cluster = application.block_on(Nodes::form(1, 4));
    let (begins, mut begun) = mpsc::channel(1);
    let handler = move || async move {
        begins.send(()).await.unwrap();
        std::future::pending::<()>().await;
    };
    cluster.nodes[0].serve(Router::new().route("/work", post(handler)));
    let stopping = async {
        begun.recv().await.unwrap();
        application.shutdown_background();
    };
    let http = HttpClient::default();
    let request = HttpRequest::post("/work");
    let sending = http.send(cluster.nodes[0].address(), request.timeout(LIMIT));
    let (response, ()) = client.block_on(async { tokio::join!(sending, stopping) });
    assert_eq!(response.unwrap().status(), 504);
}
