//! Tests the server and the client over a network that has a handshake and records the expected
//! identities.

use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::net::{
    Arrival, BoxStream, Destination, Expect, Listener, Network, Proof, TcpNetwork,
};
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport};
use clusterkit_core::id::RaftId;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use clusterkit_http::server::{Handler, Request, Response, RunningServer, Server, ServerLimits};
use clusterkit_http::transport::HttpTransport;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::echo::Echo;

const LIMIT: Duration = Duration::from_secs(5);

/// TCP, with a handshake that never ends for the first caller of each listener.
#[derive(Debug, Default)]
struct TestNetwork {
    /// The expected server identities of all connections that were opened.
    expected: Mutex<Vec<Expect>>,
}

#[async_trait]
impl Network for TestNetwork {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.expected.lock().unwrap().push(to.expect);
        TcpNetwork::default().connect(to).await
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TestListener {
            tcp: TcpNetwork::default().bind(host, port).await?,
            is_first: AtomicBool::new(true),
        }))
    }

    fn is_own(&self, host: &str) -> bool {
        TcpNetwork::default().is_own(host)
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        TcpNetwork::default().address_toward(host, port)
    }
}

#[derive(Debug)]
struct TestListener {
    tcp: Box<dyn Listener>,
    is_first: AtomicBool,
}

#[async_trait]
impl Listener for TestListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    async fn accept(&self) -> io::Result<Arrival> {
        let Arrival { address, handshake } = self.tcp.accept().await?;
        let handshake = if self.is_first.swap(false, Ordering::SeqCst) {
            Box::pin(async move {
                let _connection = handshake.await?;
                pending().await
            })
        } else {
            handshake
        };
        Ok(Arrival { address, handshake })
    }
}

/// Responds with the address of the caller.
struct WhoAmI;

#[async_trait]
impl Handler for WhoAmI {
    fn accept(&self, _head: &Request) -> Result<usize, Box<Response>> {
        Ok(0)
    }

    async fn handle(&self, request: Request) -> Response {
        Response::text(200, request.caller().address.ip().to_string())
    }
}

async fn serve(limits: ServerLimits) -> (RunningServer, String) {
    let server = Server::bind_on(&TestNetwork::default(), "127.0.0.1:0").await;
    let server = server.unwrap().serve(Arc::new(WhoAmI), limits);
    let address = server.local_addr().to_string();
    (server, address)
}

/// Returns whether the server closes `stream` within [`LIMIT`].
async fn is_closed(stream: &mut TcpStream) -> bool {
    matches!(timeout(LIMIT, stream.read(&mut [0])).await, Ok(Ok(0)))
}

#[tokio::test]
async fn a_stuck_handshake_delays_neither_other_callers_nor_the_shutdown() {
    let mut limits = ServerLimits::default();
    limits.handshake_timeout = Duration::from_secs(3_600);
    let (server, address) = serve(limits).await;
    let mut stuck = TcpStream::connect(&address).await.unwrap();
    let client = HttpClient::default();
    let answer = client.send(&address, HttpRequest::get("/")).await;
    assert_eq!(answer.unwrap().body(), "127.0.0.1".as_bytes());
    assert!(server.shutdown(LIMIT).await);
    assert!(is_closed(&mut stuck).await);
}

#[tokio::test]
async fn a_handshake_timeout_closes_the_connection() {
    let mut limits = ServerLimits::default();
    limits.handshake_timeout = Duration::from_millis(50);
    let (_server, address) = serve(limits).await;
    let mut stuck = TcpStream::connect(&address).await.unwrap();
    assert!(is_closed(&mut stuck).await);
}

#[tokio::test]
async fn a_connection_serves_only_requests_that_expect_the_same_member() {
    let served = Echo::serve().await;
    let recorder = Arc::new(TestNetwork::default());
    let network = Arc::clone(&recorder) as Arc<dyn Network>;
    let transport = HttpTransport::over(&network, &ClientLimits::default());
    let seed = PeerAddress::seed(&served.address);
    let member = PeerAddress::member(RaftId(1), &served.address);
    for peer in [&seed, &member, &seed, &member] {
        let sent = transport.send(peer, RpcKind::Identify, Bytes::new());
        sent.await.unwrap();
    }
    let expected = [Expect::Any, Expect::Member(RaftId(1))];
    assert_eq!(*recorder.expected.lock().unwrap(), expected);
}

#[tokio::test]
async fn a_bare_port_accepts_both_address_families() {
    let server = Server::bind(":0").await.unwrap();
    let server = server.serve(Arc::new(WhoAmI), ServerLimits::default());
    let port = server.local_addr().port();
    // Without IPv6 on this machine, the server must still listen on IPv4.
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    for (host, caller) in [("127.0.0.1", "127.0.0.1"), ("[::1]", "::1")] {
        let address = format!("{host}:{port}");
        let response = HttpClient::default()
            .send(&address, HttpRequest::get("/"))
            .await;
        let local = TcpNetwork::default().address_toward(caller, port);
        if caller == "::1" && !has_ipv6 {
            assert!(response.is_err());
        } else {
            assert_eq!(response.unwrap().body(), caller);
            assert_eq!(local, caller.parse().ok());
        }
    }
}
