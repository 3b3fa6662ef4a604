//! Tests the shared link on which a node forwards small requests.

use std::assert_matches;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::net::TcpNetwork;
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest};
use clusterkit_http::server::{Handler, Request, Response, RunningServer, Server, ServerLimits};
use clusterkit_http::tower::proxy::{Proxy, Reply, StreamSlots, streamed};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(20);

/// After this long without a frame, a node suspects that its link is dead.
const SILENCE: Duration = Duration::from_millis(50);

/// Echoes bodies. The header `port` of a response names the connection of its request.
#[derive(Default)]
struct Owner {
    is_old: bool,
    refuses: AtomicBool,
    handled: AtomicUsize,
    upgrades: AtomicUsize,
    entered: Notify,
    release: Notify,
}

#[async_trait]
impl Handler for Owner {
    fn accept(&self, _head: &Request) -> Result<usize, Box<Response>> {
        if self.refuses.load(Ordering::SeqCst) {
            Err(Box::new(Response::empty(403)))
        } else {
            Ok(100_000)
        }
    }

    fn multiplexes_on(&self) -> Option<Handle> {
        self.upgrades.fetch_add(1, Ordering::SeqCst);
        if !self.is_old {
            Some(Handle::current())
        } else {
            None
        }
    }

    async fn handle(&self, request: Request) -> Response {
        self.handled.fetch_add(1, Ordering::SeqCst);
        if request.query().text("wait").is_some() {
            self.entered.notify_one();
            self.release.notified().await;
        }
        let response = match request.path() {
            "/panic" => panic!("the test asks for it"),
            "/large" => Response::binary(200, vec![7; 1 << 20]),
            "/stream" => {
                let endless = stream::iter([Bytes::from("hello")]).chain(stream::pending());
                Response::stream(200, "text/plain", endless)
            }
            _ => Response::binary(200, request.body().clone()),
        };
        response.header("port", request.caller().address.port().to_string())
    }
}

struct Pair {
    owner: Arc<Owner>,
    address: String,
    proxy: Proxy,
}

impl Pair {
    async fn start(is_old: bool) -> (Self, RunningServer) {
        Self::start_with(is_old, ServerLimits::default()).await
    }

    async fn start_with(is_old: bool, limits: ServerLimits) -> (Self, RunningServer) {
        let owner = Arc::new(Owner {
            is_old,
            ..Owner::default()
        });
        let server = Server::bind("127.0.0.1:0").await.unwrap();
        let server = server.serve(Arc::<Owner>::clone(&owner), limits);
        let network = TcpNetwork::shared();
        let slots = StreamSlots::new(&*network);
        let pair = Self {
            owner,
            address: server.local_addr().to_string(),
            proxy: Proxy::new(network, slots).multiplexed(),
        };
        (pair, server)
    }

    async fn send(&self, target: &str, body: &[u8]) -> Result<hyper::Response<Reply>, HttpError> {
        let request = hyper::Request::post(target).header("host", "shop.example");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let body = streamed(Full::new(Bytes::copy_from_slice(body)));
        let mut request = self.proxy.prepare(head, body, None, "a").await.unwrap();
        (self.proxy.send(&self.address, &mut request, pending())).await
    }

    /// Returns the port of the connection that has carried the request.
    async fn echo(&self, target: &str, body: &[u8]) -> u16 {
        let response = self.send(target, body).await.unwrap();
        let port = port(&response);
        assert!(whole(response).await == body, "another request's response");
        port
    }

    /// Sends concurrent requests. Returns the port if they have shared a connection.
    async fn burst(&self) -> Option<u16> {
        let ports = join_all((0..16).map(async |number| self.echo("/", &[number]).await)).await;
        if ports.iter().all(|port| *port == ports[0]) {
            Some(ports[0])
        } else {
            None
        }
    }

    /// Returns the port of the multiplexed connection, once it is open.
    async fn multiplex(&self) -> u16 {
        let opening = async {
            loop {
                if let Some(port) = self.burst().await {
                    return port;
                }
            }
        };
        timeout(LIMIT, opening).await.unwrap()
    }

    /// Sends the request for the upgrade by hand. Returns the connection and the head of the
    /// response.
    async fn upgrade(&self, headers: &str) -> (TcpStream, String) {
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        let head = format!(
            "GET /health HTTP/1.1\r\nconnection: upgrade\r\nupgrade: \
             clusterkit-link-2\r\n{headers}\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        (stream, String::from_utf8(head).unwrap())
    }
}

fn port(response: &hyper::Response<Reply>) -> u16 {
    let port = response.headers()["port"].to_str().unwrap();
    port.parse().unwrap()
}

async fn whole(response: hyper::Response<Reply>) -> Bytes {
    match response.into_body() {
        Reply::Whole(body) => body.collect().await.unwrap().to_bytes(),
        Reply::Stream(body) => body.collect().await.unwrap().to_bytes(),
        Reply::Upgrade(..) => panic!("no upgrade was requested"),
    }
}

/// Writes a frame of the given `kind`. Its payload encodes `GET target`, which is a request if the
/// kind is 1.
async fn write_frame(stream: &mut TcpStream, kind: u8, id: u8, target: &str) {
    let length = u8::try_from(target.len()).unwrap();
    let payload = [b"\0\x03GET\0", &[length][..], target.as_bytes(), b"\0\0"].concat();
    let header = [kind, 0, 0, 0, id, 0, 0, 0, length + 9];
    let frame = [&header[..], &payload].concat();
    stream.write_all(&frame).await.unwrap();
}

async fn read_frame(stream: &mut TcpStream) -> (u8, u32, Vec<u8>) {
    let kind = stream.read_u8().await.unwrap();
    let id = stream.read_u32().await.unwrap();
    let mut payload = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut payload).await.unwrap();
    (kind, id, payload)
}

#[tokio::test]
async fn small_requests_share_a_link_from_the_first_on_and_a_slow_one_delays_no_other() {
    let (pair, server) = Pair::start(false).await;
    let shared = pair.echo("/", b"alone").await;
    assert_eq!(pair.multiplex().await, shared);
    assert_eq!(pair.echo("/", &[1; 16_000]).await, shared);
    assert_ne!(pair.echo("/", &[1; 17_000]).await, shared);
    let beside = async {
        pair.owner.entered.notified().await;
        assert_eq!(pair.multiplex().await, shared);
        pair.owner.release.notify_one();
    };
    assert_eq!(tokio::join!(pair.echo("/?wait", b"slow"), beside).0, shared);
    assert!(server.shutdown(LIMIT).await, "it delays no stop");
}

#[tokio::test]
async fn a_large_response_and_a_stream_are_fetched_without_a_second_call_of_the_handler() {
    let (pair, _server) = Pair::start(false).await;
    let shared = pair.multiplex().await;
    let before = pair.owner.handled.load(Ordering::SeqCst);
    let stream = pair.send("/stream", b"").await.unwrap();
    let large = pair.send("/large", b"").await.unwrap();
    assert_eq!(pair.owner.handled.load(Ordering::SeqCst), before + 2);
    assert_eq!((port(&stream), port(&large)), (shared, shared));
    assert!(!large.headers().contains_key("x-clusterkit-parked"));
    // The link still works while neither of the two responses is being read.
    assert_eq!(pair.multiplex().await, shared);
    assert!(whole(large).await == vec![7; 1 << 20]);
    let Reply::Stream(mut stream) = stream.into_body() else {
        panic!("an endless response must be a stream");
    };
    let first = stream.frame().await.unwrap().unwrap();
    assert_eq!(first.into_data().unwrap(), "hello");
}

#[tokio::test]
async fn an_owner_without_a_free_slot_sends_a_large_response_at_once_and_a_stream_later() {
    let mut limits = ServerLimits::default();
    limits.connections = 16;
    limits.reserved_connections = 4;
    let (pair, _server) = Pair::start_with(false, limits).await;
    // These requests keep the multiplexed connection from being evicted.
    let (mut mux, _) = pair.upgrade("").await;
    let mut tickets = Vec::new();
    for (id, target) in [(1, "/large"), (2, "/stream")] {
        write_frame(&mut mux, 1, id, target).await;
        tickets.push(String::from_utf8(read_frame(&mut mux).await.2).unwrap());
    }
    let status = async |target: &str, headers: &str| {
        let mut stream = TcpStream::connect(&pair.address).await.unwrap();
        let head = format!("GET {target} HTTP/1.1\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        (String::from_utf8(head).unwrap(), stream)
    };
    let mut streams = Vec::new();
    loop {
        let (head, stream) = status("/stream", "").await;
        if !head.starts_with("HTTP/1.1 200") {
            break;
        }
        streams.push(stream);
    }
    let fetch = async |ticket: &str| {
        status("/health", &format!("x-clusterkit-parked: {ticket}\r\n"))
            .await
            .0
    };
    assert!(fetch(&tickets[0]).await.contains("content-length: 1048576"));
    assert!(fetch(&tickets[1]).await.starts_with("HTTP/1.1 503"));
    drop(streams);
    let fetched = async { while !fetch(&tickets[1]).await.contains(&tickets[1]) {} };
    timeout(LIMIT, fetched).await.unwrap();
}

#[tokio::test]
async fn each_request_is_authorised_and_a_panic_fails_only_one() {
    let (pair, _server) = Pair::start(false).await;
    let shared = pair.multiplex().await;
    assert_eq!(pair.send("/panic", b"").await.unwrap().status(), 500);
    pair.owner.refuses.store(true, Ordering::SeqCst);
    assert_eq!(pair.send("/", b"").await.unwrap().status(), 403);
    pair.owner.refuses.store(false, Ordering::SeqCst);
    assert_eq!(pair.multiplex().await, shared);
}

#[tokio::test]
async fn a_cancelled_request_ends_its_handler() {
    let (pair, server) = Pair::start(false).await;
    let shared = pair.multiplex().await;
    tokio::select! {
        _ = pair.send("/?wait", b"") => panic!("it must wait"),
        () = pair.owner.entered.notified() => {}
    }
    assert_eq!(pair.multiplex().await, shared);
    assert!(server.shutdown(LIMIT).await, "the handler still waits");
}

#[tokio::test]
async fn a_graceful_shutdown_answers_requests_in_flight_and_leaves_later_ones_unsent() {
    let (pair, server) = Pair::start(false).await;
    pair.multiplex().await;
    let stopping = async {
        pair.owner.entered.notified().await;
        pair.multiplex().await;
        let later = async {
            let error = pair.send("/", b"").await.unwrap_err();
            pair.owner.release.notify_one();
            error
        };
        let before = pair.owner.handled.load(Ordering::SeqCst);
        let (is_graceful, error) = tokio::join!(biased; server.shutdown(LIMIT), later);
        assert!(is_graceful);
        assert_matches!(error, HttpError::Unreachable { .. }, "{error}");
        assert_eq!(pair.owner.handled.load(Ordering::SeqCst), before);
    };
    tokio::join!(pair.echo("/?wait", b"in flight"), stopping);
}

#[tokio::test]
async fn a_large_response_survives_a_graceful_shutdown_and_is_unknown_if_the_server_dies() {
    for grace in [Duration::ZERO, LIMIT] {
        let (pair, server) = Pair::start(false).await;
        pair.multiplex().await;
        let stopping = async {
            pair.owner.entered.notified().await;
            let release = async {
                if !grace.is_zero() {
                    while TcpStream::connect(&pair.address).await.is_ok() {}
                    pair.owner.release.notify_one();
                }
            };
            tokio::join!(biased; server.shutdown(grace), release);
        };
        match tokio::join!(pair.send("/large?wait", b""), stopping).0 {
            Ok(response) => assert_eq!((grace, whole(response).await.len()), (LIMIT, 1 << 20)),
            Err(error) => assert!(
                grace.is_zero() && matches!(error, HttpError::Interrupted { .. }),
                "{error}"
            ),
        }
    }
}

#[tokio::test]
async fn a_silent_connection_takes_no_requests_until_it_responds_to_a_ping() {
    let (pair, _server) = Pair::start(false).await;
    let shared = pair.multiplex().await;
    let beside = async {
        pair.owner.entered.notified().await;
        assert!(timeout(SILENCE, pending::<()>()).await.is_err());
        assert_ne!(pair.echo("/", b"").await, shared);
        assert_eq!(pair.multiplex().await, shared);
        pair.owner.release.notify_one();
    };
    tokio::join!(pair.echo("/?wait", b""), beside);
}

#[tokio::test]
async fn a_parked_response_that_is_not_fetched_expires() {
    let mut limits = ServerLimits::default();
    limits.write_stall_timeout = SILENCE;
    let (pair, _server) = Pair::start_with(false, limits).await;
    let (mut stream, _) = pair.upgrade("").await;
    write_frame(&mut stream, 1, 1, "/stream").await;
    assert_eq!(read_frame(&mut stream).await.0, 4);
    assert_eq!(read_frame(&mut stream).await, (2, 1, Vec::new()));
}

#[tokio::test]
async fn a_node_that_refuses_the_upgrade_is_asked_once() {
    let (pair, _server) = Pair::start(true).await;
    while pair.owner.upgrades.load(Ordering::SeqCst) == 0 {
        pair.burst().await;
    }
    for _ in 0..10 {
        assert_eq!(pair.burst().await, None);
    }
    assert_eq!(pair.owner.upgrades.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_client_can_neither_upgrade_nor_fetch_through_a_forwarding_node() {
    let (pair, _server) = Pair::start(false).await;
    let (_, head) = pair.upgrade("x-clusterkit-forwarded: a\r\n").await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");

    let (mut stream, _) = pair.upgrade("").await;
    write_frame(&mut stream, 1, 1, "/large").await;
    let (kind, id, ticket) = read_frame(&mut stream).await;
    assert_eq!((kind, id), (4, 1));
    let ticket = String::from_utf8(ticket).unwrap();
    let fetch = HttpRequest::get("/health").header("x-clusterkit-parked", ticket);
    let forwarded = fetch.clone().header("x-clusterkit-forwarded", "a");
    for (request, length) in [(forwarded, 0), (fetch.clone(), 1 << 20), (fetch, 0)] {
        let response = HttpClient::default().send(&pair.address, request).await;
        assert_eq!(response.unwrap().body().len(), length);
    }
}

#[tokio::test]
async fn an_unknown_frame_closes_the_connection_and_too_many_requests_are_refused() {
    let (pair, _server) = Pair::start(false).await;
    let (mut stream, _) = pair.upgrade("").await;
    write_frame(&mut stream, 9, 1, "/").await;
    assert!(timeout(LIMIT, stream.read_u8()).await.unwrap().is_err());

    let (mut stream, _) = pair.upgrade("").await;
    for id in 0..=255 {
        write_frame(&mut stream, 1, id, "/?wait").await;
    }
    write_frame(&mut stream, 1, 7, "/").await;
    assert_eq!(read_frame(&mut stream).await, (5, 7, Vec::new()));
}

#[tokio::test]
async fn long_polls_beyond_a_link_and_beyond_the_pool_delay_no_other_request() {
    for (is_old, polls) in [(false, 600), (true, 150)] {
        let (pair, _server) = Pair::start(is_old).await;
        let beside = async {
            while pair.owner.handled.load(Ordering::SeqCst) < polls {
                pair.owner.entered.notified().await;
            }
            pair.echo("/", b"small").await;
            pair.echo("/", &[1; 17_000]).await;
            pair.owner.release.notify_waiters();
        };
        let polling = join_all((0..polls).map(|_| pair.echo("/?wait", b"poll")));
        timeout(LIMIT, async { tokio::join!(polling, beside) })
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_response_may_take_any_time_while_the_owner_is_reachable() {
    for is_reachable in [true, false] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (mut pair, _server) = Pair::start(true).await;
        pair.address = listener.local_addr().unwrap().to_string();
        let owner = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.readable().await.unwrap();
            let listener = is_reachable.then_some(listener);
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(31)).await;
            tokio::time::resume();
            if let Some(listener) = listener {
                timeout(LIMIT, listener.accept()).await.unwrap().unwrap();
                stream
                    .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                    .await
                    .unwrap();
            }
            stream
        };
        let network = TcpNetwork::shared();
        pair.proxy = Proxy::new(Arc::clone(&network), StreamSlots::new(&*network));
        match tokio::join!(pair.send("/", b""), owner).0 {
            Ok(response) => assert_eq!(response.status(), 204),
            Err(error) => assert!(!is_reachable && error.is_outcome_unknown(), "{error}"),
        }
    }
}
