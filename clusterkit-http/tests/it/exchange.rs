//! Tests the client and the server together, with a handler that does not depend on clusters.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_http::Method;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpError, HttpRequest};
use clusterkit_http::server::{
    BindError, Handler, Request, Response, RunningServer, Server, ServerLimits,
};
use futures_util::stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::raw::talk;

const BODY_LIMIT: usize = 1_000;

/// Responds depending on the path, and counts the requests.
#[derive(Default)]
struct Echo {
    asked: AtomicUsize,
    entered: Notify,
    release: Notify,
}

#[async_trait]
impl Handler for Echo {
    fn accept(&self, _head: &Request) -> Result<usize, Box<Response>> {
        Ok(BODY_LIMIT)
    }

    async fn handle(&self, request: Request) -> Response {
        self.asked.fetch_add(1, Ordering::SeqCst);
        match request.path() {
            "/echo" => Response::binary(200, request.body().clone()),
            "/big" => Response::binary(200, vec![7; 300_000]),
            "/panic" => panic!("asked to"),
            "/wait" => {
                self.entered.notify_one();
                self.release.notified().await;
                Response::text(200, "waited")
            }
            "/stream" => Response::stream(
                200,
                "text/event-stream",
                stream::unfold(0, |n| async move {
                    match n {
                        0 => Some((Bytes::from(": hello\n\nid: 1\nevent: first\nda"), 1)),
                        1 => Some((Bytes::from("ta: one\ndata: more\n\n"), 2)),
                        _ => futures_util::future::pending().await,
                    }
                }),
            ),
            path => Response::text(404, format!("no {path}")),
        }
    }
}

async fn start(limits: ServerLimits) -> (RunningServer, Arc<Echo>, String) {
    let echo = Arc::new(Echo::default());
    // The port stays bound after the server has stopped, so that no other test listens there.
    static BOUND: Mutex<Vec<TcpSocket>> = Mutex::new(Vec::new());
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    BOUND.lock().unwrap().push(socket);
    let server = Server::bind(&address).await.unwrap();
    let server = server.serve(Arc::clone(&echo) as Arc<dyn Handler>, limits);
    (server, echo, address)
}

#[tokio::test]
async fn consecutive_requests_share_one_connection() {
    let (server, echo, address) = start(ServerLimits::default()).await;
    let client = HttpClient::default();
    for size in [0, 1, 999, 1_000] {
        let body = vec![42; size];
        let answer = client
            .send(&address, HttpRequest::post("/echo").body(body.clone()))
            .await
            .unwrap();
        assert_eq!(answer.status(), 200);
        assert_eq!(answer.body(), &body);
        assert_eq!(client.idle_connections(&address), 1);
    }
    let big = client.send(&address, HttpRequest::get("/big")).await;
    assert_eq!(big.unwrap().body().len(), 300_000);
    assert_eq!(client.idle_connections(&address), 1);
    assert_eq!(echo.asked.load(Ordering::SeqCst), 5);
    assert!(server.shutdown(Duration::from_secs(5)).await);
}

#[tokio::test]
async fn head_returns_the_length_without_the_body() {
    let (_server, _echo, address) = start(ServerLimits::default()).await;
    let client = HttpClient::default();
    let answer = client
        .send(&address, HttpRequest::new(Method::Head, "/big"))
        .await
        .unwrap();
    assert_eq!(answer.header("content-length"), Some("300000"));
    assert!(answer.body().is_empty());
    // The connection can still be used.
    let next = client.send(&address, HttpRequest::get("/big")).await;
    assert_eq!(next.unwrap().body().len(), 300_000);
    assert_eq!(client.idle_connections(&address), 1);
}

#[tokio::test]
async fn a_pooled_connection_that_the_server_closed_is_replaced_without_an_error() {
    let (server, _echo, address) = start(ServerLimits::default()).await;
    let client = HttpClient::default();
    let hello = || HttpRequest::post("/echo").body("hello");
    client.send(&address, hello()).await.unwrap();
    assert_eq!(client.idle_connections(&address), 1);
    assert!(server.shutdown(Duration::from_secs(5)).await);

    let echo = Arc::new(Echo::default());
    let again = Server::bind(&address).await.unwrap();
    let _again = again.serve(echo, ServerLimits::default());
    let answer = client.send(&address, hello()).await.unwrap();
    assert_eq!(answer.body(), "hello".as_bytes());
}

#[tokio::test]
async fn each_failure_has_its_own_error_variant() {
    let (server, echo, address) = start(ServerLimits::default()).await;
    let client = HttpClient::default();

    let slow = HttpRequest::get("/wait").timeout(Duration::from_millis(50));
    let error = client.send(&address, slow).await.unwrap_err();
    assert_matches!(error, HttpError::Timeout { .. }, "{error}");
    assert!(error.is_outcome_unknown() && !error.is_retryable());

    let short = HttpRequest::get("/big").response_limit_bytes(1_000);
    let error = client.send(&address, short).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("the response from {address} is larger than 1000 bytes")
    );

    let error = client
        .json::<u32>(&address, HttpRequest::get("/nowhere"))
        .await
        .unwrap_err();
    assert_matches!(error, HttpError::Status { status: 404, .. });

    let error = client
        .json::<u32>(&address, HttpRequest::post("/echo").body("{"))
        .await
        .unwrap_err();
    assert_matches!(error, HttpError::Protocol { .. }, "{error}");

    let error = client
        .send("nowhere", HttpRequest::get("/"))
        .await
        .unwrap_err();
    assert_eq!(error.to_string(), "address is `nowhere`, must be host:port");

    // The server stops while it handles a request, so the outcome is unknown.
    let waiting = client.send(&address, HttpRequest::get("/wait"));
    let dying = async {
        echo.entered.notified().await;
        echo.entered.notified().await;
        drop(server);
    };
    let (error, ()) = tokio::join!(waiting, dying);
    let error = error.unwrap_err();
    assert_matches!(error, HttpError::Interrupted { .. }, "{error}");

    let error = client
        .send(&address, HttpRequest::get("/"))
        .await
        .unwrap_err();
    assert_matches!(error, HttpError::Unreachable { .. }, "{error}");
    assert!(error.is_retryable() && !error.is_outcome_unknown());
}

#[tokio::test]
async fn connections_to_one_address_are_limited() {
    let (_server, _echo, address) = start(ServerLimits::default()).await;
    let mut limits = ClientLimits::default();
    limits.connections_per_address = 1;
    let client = HttpClient::new(limits);
    let long = client.send(
        &address,
        HttpRequest::get("/wait").timeout(Duration::from_millis(400)),
    );
    let second = client.send(
        &address,
        HttpRequest::get("/echo").timeout(Duration::from_millis(100)),
    );
    let (long, second) = tokio::join!(long, second);
    assert_matches!(long, Err(HttpError::Timeout { .. }));
    // The request was never sent, so a retry is safe.
    assert_matches!(second, Err(HttpError::Unreachable { .. }));
    let after = client.send(&address, HttpRequest::get("/echo")).await;
    assert_eq!(after.unwrap().status(), 200);
}

/// Responds only to the first request of each connection, like a host that loses power after it.
async fn vanishing() -> (String, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
    let serving = async move {
        let mut held = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = [0; 512];
            let _ = stream.read(&mut head).await;
            let _ = stream.write_all(answer).await;
            held.push(stream);
        }
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(serving);
    (address, tasks)
}

#[tokio::test]
async fn after_one_failure_other_connections_to_a_dead_host_are_not_tried() {
    let (address, _serving) = vanishing().await;
    let client = HttpClient::default();
    let send = |deadline| {
        let request = HttpRequest::get("/").timeout(Duration::from_millis(deadline));
        client.send(&address, request)
    };
    let (first, second, third) = tokio::join!(send(5_000), send(5_000), send(5_000));
    assert!(first.is_ok() && second.is_ok() && third.is_ok());
    let kept = client.idle_connections(&address);
    assert!(kept > 1, "{kept}");
    // The caller drops the request before its deadline, like Raft does.
    let given_up = timeout(Duration::from_millis(100), send(5_000)).await;
    assert!(given_up.is_err());
    assert_eq!(client.idle_connections(&address), 0);
    assert!(send(5_000).await.is_ok());
}

/// A busy leader reads heartbeats after their senders have timed out, and must not drop them.
#[tokio::test]
async fn a_complete_request_is_handled_although_its_sender_has_hung_up() {
    let (_server, echo, address) = start(ServerLimits::default()).await;
    for asked in 1..=5 {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        let request = b"POST /wait HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nhello";
        stream.write_all(request).await.unwrap();
        drop(stream);
        let entered = timeout(Duration::from_secs(5), echo.entered.notified()).await;
        assert!(entered.is_ok(), "request {asked} was not handled");
    }
}

/// Linux only: other systems allow a listen backlog of only 128 connections, unless their operator
/// raises that limit.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_burst_of_connections_waits_for_the_server() {
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    for number in 0..300 {
        let connected = timeout(
            Duration::from_secs(5),
            TcpStream::connect(server.local_addr()),
        );
        assert!(connected.await.is_ok(), "connection {number}");
    }
}

#[tokio::test]
async fn idle_connections_are_closed_but_streams_stay_open() {
    let mut limits = ServerLimits::default();
    limits.header_read_timeout = Duration::from_millis(100);
    let (server, _echo, address) = start(limits).await;
    let client = HttpClient::default();
    let silence = Duration::from_secs(5);
    let open = client.events(&address, HttpRequest::get("/stream"), silence);
    let mut events = open.await.unwrap();
    events.next().await.unwrap().unwrap();
    let half = b"GET /echo HTTP/1.1\r\nhost";
    let answer = talk(address.parse().unwrap(), half).await;
    assert!(
        answer.is_empty() || answer.starts_with("HTTP/1.1 408"),
        "{answer:?}"
    );
    let unused = TcpStream::connect(&address).await.unwrap();
    let closed = async {
        let mut byte = [0];
        unused.readable().await.unwrap();
        matches!(unused.try_read(&mut byte), Ok(0))
    };
    assert_eq!(timeout(silence, closed).await, Ok(true));
    // The stream has been open much longer than the idle timeout.
    assert!(
        timeout(Duration::from_millis(200), events.next())
            .await
            .is_err()
    );
    assert!(server.shutdown(silence).await);
}

#[tokio::test]
async fn rule_15_bodies_above_the_limit_are_refused_with_and_without_a_length_header() {
    let (_server, echo, address) = start(ServerLimits::default()).await;
    let client = HttpClient::default();
    let answer = client
        .send(&address, HttpRequest::post("/echo").body(vec![0; 1_001]))
        .await
        .unwrap();
    assert_eq!(answer.status(), 413);
    let socket = address.parse().unwrap();
    let mut chunked =
        b"POST /echo HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n".to_vec();
    for _ in 0..3 {
        chunked.extend_from_slice(b"1f4\r\n");
        chunked.extend_from_slice(&[b'x'; 500]);
        chunked.extend_from_slice(b"\r\n");
    }
    chunked.extend_from_slice(b"0\r\n\r\n");
    let answer = talk(socket, &chunked).await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");
    assert!(answer.contains("the body is larger than 1000 bytes"));
    assert_eq!(echo.asked.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn an_invalid_request_gets_400_and_a_panic_500() {
    let (_server, _echo, address) = start(ServerLimits::default()).await;
    let socket = address.parse().unwrap();
    for garbage in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n"[..],
        b"GET /echo HTTP/1.1\r\nbad header\r\n\r\n",
        b"GET\r\n\r\n",
    ] {
        let answer = talk(socket, garbage).await;
        assert!(answer.starts_with("HTTP/1.1 400"), "{answer:?}");
    }
    let pipelined = b"GET /echo HTTP/1.1\r\nhost: x\r\n\r\n\0\x01garbage\r\n\r\n";
    let answer = talk(socket, pipelined).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer:?}");
    assert!(answer.contains("HTTP/1.1 400"), "{answer:?}");

    let client = HttpClient::default();
    let answer = client.send(&address, HttpRequest::get("/panic")).await;
    assert_eq!(answer.unwrap().status(), 500);
    let answer = client.send(&address, HttpRequest::get("/echo")).await;
    assert_eq!(answer.unwrap().status(), 200);
}

#[tokio::test]
async fn clients_that_do_not_read_their_response_do_no_harm() {
    let (server, echo, address) = start(ServerLimits::default()).await;
    for _ in 0..50 {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream
            .write_all(b"GET /big HTTP/1.1\r\nhost: x\r\n\r\n")
            .await
            .unwrap();
        drop(stream);
    }
    let client = HttpClient::default();
    let answer = client.send(&address, HttpRequest::get("/echo")).await;
    assert_eq!(answer.unwrap().status(), 200);
    assert!(echo.asked.load(Ordering::SeqCst) >= 1);
    assert!(server.shutdown(Duration::from_secs(5)).await);
}

#[tokio::test]
async fn a_new_connection_evicts_only_an_idle_one() {
    let mut limits = ServerLimits::default();
    limits.connections = 2;
    let (_server, echo, address) = start(limits).await;
    let client = HttpClient::default();
    let waiting = client.send(&address, HttpRequest::get("/wait"));
    let others = async {
        echo.entered.notified().await;
        let mut unused = TcpStream::connect(&address).await.unwrap();
        let answer = HttpClient::default()
            .send(&address, HttpRequest::get("/"))
            .await;
        assert_eq!(answer.unwrap().status(), 404);
        assert_eq!(unused.read(&mut [0]).await.unwrap(), 0, "it is closed");
        // Now both slots are busy.
        let second = HttpClient::default();
        let second = second.send(&address, HttpRequest::get("/wait"));
        let third = async {
            echo.entered.notified().await;
            let answer = talk(address.parse().unwrap(), b"").await;
            assert!(answer.starts_with("HTTP/1.1 503"), "{answer:?}");
            echo.release.notify_waiters();
        };
        let (second, ()) = tokio::join!(second, third);
        assert_eq!(second.unwrap().status(), 200);
    };
    let (first, ()) = tokio::join!(waiting, others);
    assert_eq!(first.unwrap().status(), 200);
}

#[tokio::test]
async fn slow_requests_leave_slots_for_short_ones_and_one_address_gets_half_of_all() {
    let mut limits = ServerLimits::default();
    limits.connections = 32;
    limits.brief_timeout = Duration::from_millis(200);
    let (_server, echo, address) = start(limits).await;
    let address: SocketAddr = address.parse().unwrap();
    let mut answers = JoinSet::new();
    let mut waiting = Vec::new();
    for host in [2, 3] {
        for _ in 0..20 {
            let asked = echo.asked.load(Ordering::SeqCst);
            let waits =
                answers.spawn(async move { (host, ask_from(host, address, "/wait").await) });
            // Wait until the handler has the request, because the next connection would evict a
            // connection that is still idle.
            while echo.asked.load(Ordering::SeqCst) == asked && !waits.is_finished() {
                tokio::task::yield_now().await;
            }
            waiting.push(waits);
        }
    }
    let is_free = async {
        while !ask_from(9, address, "/").await.contains("404") {}
        // 8 requests got no slot, and 2 got the last slots, whose lifetime is short.
        while waiting.iter().filter(|task| task.is_finished()).count() < 10 {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(10), is_free).await.unwrap();
    echo.release.notify_waiters();
    let mut answered = BTreeMap::new();
    for (host, answer) in answers.join_all().await {
        *answered.entry(host).or_default() += usize::from(answer.contains("200"));
    }
    assert_eq!(answered, BTreeMap::from([(2, 17), (3, 13)]));
}

/// Requests `path` from the address 127.0.0.`host`. Returns the status line.
async fn ask_from(host: u8, address: SocketAddr, path: &str) -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    let mut stream = socket.connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    let mut answer = String::new();
    // A server without a free slot may close the connection before it has read the request.
    if stream.write_all(request.as_bytes()).await.is_ok() {
        let _ = stream.read_to_string(&mut answer).await;
    }
    answer.lines().next().unwrap_or_default().to_owned()
}

#[tokio::test]
async fn events_arrive_complete_and_end_with_the_server() {
    let (server, _echo, address) = start(ServerLimits::default()).await;
    let client = HttpClient::default();
    let silence = Duration::from_secs(5);
    let mut events = client
        .events(&address, HttpRequest::get("/stream"), silence)
        .await
        .unwrap();
    let first = events.next().await.unwrap().unwrap();
    assert_eq!(first.kind, "first");
    assert_eq!(first.id.as_deref(), Some("1"));
    assert_eq!(first.data, "one\nmore");

    let refused = client
        .events(&address, HttpRequest::get("/nowhere"), silence)
        .await
        .unwrap_err();
    assert_matches!(refused, HttpError::Status { status: 404, .. });
    let refused = client
        .events(&address, HttpRequest::get("/echo"), silence)
        .await
        .unwrap_err();
    assert_matches!(refused, HttpError::Protocol { .. });

    let mut silent = client
        .events(
            &address,
            HttpRequest::get("/stream"),
            Duration::from_millis(100),
        )
        .await
        .unwrap();
    silent.next().await.unwrap().unwrap();
    assert_matches!(silent.next().await, Err(HttpError::Timeout { .. }));

    // An open stream does not delay the shutdown.
    let stopped = timeout(
        Duration::from_secs(2),
        server.shutdown(Duration::from_secs(5)),
    );
    let (stopped, last) = tokio::join!(stopped, events.next());
    assert_eq!(stopped, Ok(true));
    assert_matches!(last, Ok(None));
}

#[tokio::test]
async fn shutdown_waits_for_in_flight_requests_until_its_timeout() {
    let (server, echo, address) = start(ServerLimits::default()).await;
    let client = HttpClient::default();
    let finishing = async {
        echo.entered.notified().await;
        let stopping = server.shutdown(Duration::from_secs(5));
        let releasing = async { echo.release.notify_one() };
        tokio::join!(stopping, releasing).0
    };
    let (answer, finished) =
        tokio::join!(client.send(&address, HttpRequest::get("/wait")), finishing);
    assert_eq!(answer.unwrap().body(), "waited".as_bytes());
    assert!(finished);

    let (server, echo, address) = start(ServerLimits::default()).await;
    let stuck = async {
        echo.entered.notified().await;
        server.shutdown(Duration::from_millis(50)).await
    };
    let (answer, finished) = tokio::join!(client.send(&address, HttpRequest::get("/wait")), stuck);
    assert_matches!(answer, Err(HttpError::Interrupted { .. }));
    assert!(!finished);
}

#[tokio::test]
async fn the_error_for_an_unusable_address_explains_what_to_do() {
    let taken = Server::bind("127.0.0.1:0").await.unwrap();
    let address = taken.local_addr().to_string();
    let error = Server::bind(&address).await.unwrap_err();
    assert_matches!(error, BindError::InUse { .. });
    assert_eq!(
        error.to_string(),
        format!(
            "http_addr `{address}` is in use by another process: stop it or choose another port \
             (port 0 chooses a free one)"
        )
    );
    for bad in ["", "8080", "127.0.0.1", "host:99999", "http://x:1"] {
        let error = Server::bind(bad).await.unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("http_addr is `{bad}`, must be host:port")),
            "{error}"
        );
    }
    let error = Server::bind("192.0.2.1:0").await.unwrap_err();
    assert_matches!(error, BindError::NotLocal { .. }, "{error}");
    assert!(Server::bind(":0").await.is_ok());
    assert!(Server::bind("localhost:0").await.is_ok());
}
