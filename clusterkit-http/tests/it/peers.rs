//! Tests the peer transports together with the peer endpoint. The crate `clusterkit` runs the
//! conformance suite on them.

use std::assert_matches;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::net::{
    Arrival, BoxStream, Destination, Listener, Network, Peeked, Proof, TcpNetwork,
};
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use clusterkit_http::server::{Handler, Request, Response, RunningServer, Server, ServerLimits};
use clusterkit_http::transport::{GrpcTransport, HttpTransport, PeerEndpoint, attach_inbox};
use tokio::sync::Notify;

use crate::echo::{CLUSTER, Echo};

fn transport() -> HttpTransport {
    HttpTransport::new(&ClientLimits::default())
}

#[tokio::test]
async fn bytes_reach_the_peer_and_come_back() {
    let served = Echo::serve().await;
    let transport = transport();
    transport.identify(CLUSTER, RaftId(2));
    let peer = PeerAddress::member(RaftId(1), &served.address);
    for size in [0, 1, 70_000, 3 << 20] {
        let body = Bytes::from(vec![9; size]);
        let answer = transport.send(&peer, RpcKind::Append, body.clone()).await;
        assert_eq!(answer.unwrap(), body);
    }
    let unavailable = transport
        .send(&peer, RpcKind::Heartbeat, Bytes::new())
        .await
        .unwrap_err();
    assert_matches!(unavailable, TransportError::Remote { .. });
    served.peers.refuse.store(true, Ordering::SeqCst);
    let refused = transport.send(&peer, RpcKind::Vote, Bytes::new()).await;
    assert_eq!(
        refused.unwrap_err().to_string(),
        format!(
            "member 1 at {} refused: member 9 was removed",
            served.address
        )
    );
}

#[tokio::test]
async fn requests_with_a_wrong_cluster_receiver_or_version_are_refused() {
    let served = Echo::serve().await;
    let stranger = transport();
    let seed = PeerAddress::seed(&served.address);
    let hello = Bytes::from_static(b"hello");
    let answer = stranger.send(&seed, RpcKind::Identify, hello.clone()).await;
    assert_eq!(answer.unwrap(), hello);
    let handled = served.peers.handled.load(Ordering::SeqCst);

    let error = stranger.send(&seed, RpcKind::Vote, hello.clone()).await;
    assert_matches!(error, Err(TransportError::Remote { .. }));

    let other = transport();
    other.identify(ClusterId::from_bytes([0xcd; 16]), RaftId(2));
    let error = other.send(&seed, RpcKind::Append, hello.clone()).await;
    let error = error.unwrap_err().to_string();
    let expected = format!(
        "{} refused: x-clusterkit-cluster is `{}`, this node belongs to {CLUSTER}",
        served.address,
        "cd".repeat(16)
    );
    assert_eq!(error, expected);

    let own = transport();
    own.identify(CLUSTER, RaftId(2));
    let mistaken = PeerAddress::member(RaftId(7), &served.address);
    let error = own.send(&mistaken, RpcKind::Append, hello.clone()).await;
    let error = error.unwrap_err();
    assert_matches!(error, TransportError::Refused { .. });
    assert!(
        error
            .to_string()
            .ends_with("x-clusterkit-to is `7`, this is member 1")
    );

    let client = HttpClient::default();
    let wire =
        |version: &str| HttpRequest::post("/peer/v1/vote").header("x-clusterkit-wire", version);
    for version in ["2", "", "x"] {
        let answer = client.send(&served.address, wire(version)).await.unwrap();
        assert_eq!(answer.status(), 409);
        let message = format!("x-clusterkit-wire is `{version}`, this node reads 1");
        assert_eq!(answer.problem().unwrap().message, message);
    }
    assert_eq!(served.peers.handled.load(Ordering::SeqCst), handled);
}

#[tokio::test]
async fn a_dead_peer_is_unreachable() {
    let served = Echo::serve().await;
    let peer = PeerAddress::member(RaftId(1), &served.address);
    assert!(served.server.shutdown(Duration::from_secs(5)).await);
    let transport = transport();
    transport.identify(CLUSTER, RaftId(2));
    let error = transport.send(&peer, RpcKind::Append, Bytes::new()).await;
    let error = error.unwrap_err();
    assert_matches!(error, TransportError::Unreachable { .. });
    assert!(error.had_no_effect());
}

/// How a [`Peer`] treats gRPC.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Support {
    NoHttp2,
    NoService,
    /// Calls of `Append` get no response.
    Hangs,
    Full,
}

/// The port of a node whose support of gRPC can change, as in a rolling upgrade.
#[derive(Clone, Debug)]
struct Peer {
    endpoint: Arc<PeerEndpoint>,
    support: Arc<Mutex<Support>>,
    /// The paths of the requests for `Append`.
    appends: Arc<Mutex<Vec<String>>>,
    hanging: Arc<Notify>,
    connections: Arc<AtomicUsize>,
}

impl Peer {
    /// Returns the peer, its server, a transport, and the address at which that transport reaches
    /// the peer.
    async fn start(support: Support) -> (Self, RunningServer, GrpcTransport, PeerAddress) {
        let peer = Self {
            endpoint: Echo::serve().await.endpoint,
            support: Arc::new(Mutex::new(support)),
            appends: Arc::default(),
            hanging: Arc::default(),
            connections: Arc::default(),
        };
        let server = Server::bind_on(&peer, "127.0.0.1:0").await.unwrap();
        let server = server.serve(Arc::new(peer.clone()), ServerLimits::default());
        let mut limits = ClientLimits::default();
        limits.connect_timeout = Duration::from_secs(10);
        let transport = GrpcTransport::over(&TcpNetwork::shared(), &limits);
        transport.identify(CLUSTER, RaftId(2));
        let to = PeerAddress::member(RaftId(1), server.local_addr().to_string());
        (peer, server, transport, to)
    }

    fn support(&self) -> Support {
        *self.support.lock().unwrap()
    }
}

#[async_trait]
impl Handler for Peer {
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        if head.path().to_lowercase().ends_with("append") {
            self.appends.lock().unwrap().push(head.path().into());
        }
        if self.support() == Support::NoService && !head.path().starts_with("/peer/") {
            // The response of an application's tonic router.
            return Err(Box::new(Response::empty(200).header("grpc-status", "12")));
        }
        self.endpoint.accept(head)
    }

    async fn handle(&self, request: Request) -> Response {
        if self.support() == Support::Hangs && request.path().ends_with("Append") {
            self.hanging.notify_one();
            return std::future::pending().await;
        }
        self.endpoint.handle(request).await
    }
}

#[async_trait]
impl Network for Peer {
    async fn connect(&self, _: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        let listener = TcpNetwork::default().bind(host, port).await?;
        Ok(Box::new(PeerListener(listener, self.clone())))
    }

    fn is_own(&self, _: &str) -> bool {
        true
    }

    fn address_toward(&self, _: &str, _: u16) -> Option<IpAddr> {
        None
    }
}

#[derive(Debug)]
struct PeerListener(Box<dyn Listener>, Peer);

#[async_trait]
impl Listener for PeerListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    async fn accept(&self) -> io::Result<Arrival> {
        let Arrival { address, handshake } = self.0.accept().await?;
        self.1.connections.fetch_add(1, Ordering::SeqCst);
        let has_http2 = self.1.support() != Support::NoHttp2;
        let handshake = Box::pin(async move {
            let (stream, proof) = handshake.await?;
            let mut stream = Peeked::new(stream);
            if !has_http2 && stream.begins_with(b"PRI ").await? {
                return Err(io::ErrorKind::InvalidData.into());
            }
            Ok((Box::new(stream) as BoxStream, proof))
        });
        Ok(Arrival { address, handshake })
    }
}

/// Moves the clock forward while no request is in flight.
async fn advance(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_peer_without_grpc_gets_http_until_it_is_upgraded() {
    for support in [Support::NoHttp2, Support::NoService] {
        let (peer, _server, transport, to) = Peer::start(support).await;
        let append = async || {
            let response = transport.send(&to, RpcKind::Append, "entry".into()).await;
            assert_eq!(response.unwrap(), "entry", "{support:?}");
        };
        append().await;
        *peer.support.lock().unwrap() = Support::Full;
        append().await;
        advance(10).await;
        append().await;
        let http = "/peer/v1/append";
        let grpc = "/clusterkit.v1.Peer/Append";
        assert_eq!(
            *peer.appends.lock().unwrap(),
            [http, http, grpc],
            "{support:?}"
        );
    }
}

#[tokio::test]
async fn a_grpc_connection_is_kept_after_a_cancelled_request_unless_the_peer_is_silent() {
    let (peer, _server, transport, to) = Peer::start(Support::Hangs).await;
    for (silence_s, connections) in [(0, 1), (10, 2)] {
        tokio::select! {
            result = transport.send(&to, RpcKind::Append, Bytes::new()) => panic!("{result:?}"),
            () = async { peer.hanging.notified().await; advance(silence_s).await } => {}
        }
        transport
            .send(&to, RpcKind::Vote, Bytes::new())
            .await
            .unwrap();
        assert_eq!(peer.connections.load(Ordering::SeqCst), connections);
    }
    // A snapshot has a connection of its own.
    transport
        .send(&to, RpcKind::Snapshot, Bytes::new())
        .await
        .unwrap();
    assert_eq!(peer.connections.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn an_inbox_makes_the_checks_of_the_port() {
    let served = Echo::serve().await;
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let (server, inbox) = attach_inbox(server).await.unwrap();
    let server = server.serve(served.endpoint, ServerLimits::default());
    let respond = async |frame: Vec<u8>| {
        let response = inbox.handle(frame.into()).await;
        let status = u16::from_be_bytes([response[0], response[1]]);
        format!("{status} {}", String::from_utf8_lossy(&response[2..]))
    };
    let valid = format!("vote 1 {CLUSTER} 2 1\n").into_bytes();
    let too_large = [valid.clone(), vec![0; (64 << 20) + 1]].concat();
    for (frame, expected) in [
        (Vec::new(), "peer_malformed"),
        (b"\xff\n".to_vec(), "peer_malformed"),
        (b"../../v1/status 1\n".to_vec(), "peer_malformed"),
        (b"vote\n".to_vec(), "wire_mismatch"),
        (format!("vote 2 {CLUSTER} 2 1\n").into(), "wire_mismatch"),
        (b"vote 1 abcd 2 1\n".to_vec(), "wrong_cluster"),
        (format!("vote 1 {CLUSTER}  1\n").into(), "x-clusterkit-from"),
        (format!("vote 1 {CLUSTER} 2 7\n").into(), "this is member 1"),
        (b"vote 1\r\n".to_vec(), "control characters"),
        (too_large, "larger than 67108864 bytes"),
    ] {
        let response = respond(frame).await;
        assert!(response.contains(expected), "{expected}: {response}");
    }
    assert_eq!(served.peers.handled.load(Ordering::SeqCst), 0);
    assert_eq!(respond([&valid[..], b"body"].concat()).await, "200 body");

    assert!(server.shutdown(Duration::from_secs(30)).await);
    inbox.closed().await;
    assert_eq!(respond(valid).await, "1 the node has stopped");
}
