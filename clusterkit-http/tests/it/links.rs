//! Tests the links on which members send their RPCs.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::RaftId;
use clusterkit_http::client::ClientLimits;
use clusterkit_http::server::{Handler, Request, Response, RunningServer, Server, ServerLimits};
use clusterkit_http::transport::HttpTransport;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::echo::{CLUSTER, Echo};

const LIMIT: Duration = Duration::from_secs(20);

/// Echoes each message, and records how it arrived.
#[derive(Default)]
struct Member {
    is_old: bool,
    refuses: AtomicBool,
    /// Whether to reject link offers, like a proxy that does not know this upgrade.
    rejects_offers: AtomicBool,
    /// For each message: the port of its link, if it came on one.
    ways: Mutex<Vec<Option<u16>>>,
    /// The number of requests for a link.
    upgrades: AtomicUsize,
    entered: Notify,
    release: Notify,
}

#[async_trait]
impl Handler for Member {
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        let is_rejected =
            head.header("upgrade").is_some() && self.rejects_offers.load(Ordering::SeqCst);
        if is_rejected || self.refuses.load(Ordering::SeqCst) {
            Err(Box::new(Response::empty(403)))
        } else {
            Ok(8 << 20)
        }
    }

    fn takes_link(&self, _head: &Request) -> bool {
        self.upgrades.fetch_add(1, Ordering::SeqCst);
        !self.is_old
    }

    async fn handle(&self, request: Request) -> Response {
        let port = request.caller().address.port();
        let is_framed = request.header("host").is_none();
        let way =
            (is_framed || (!self.is_old && request.header("upgrade").is_some())).then_some(port);
        self.ways.lock().unwrap().push(way);
        assert_ne!(request.body(), "panic", "the test asks for it");
        if request.body() == "wait" {
            self.entered.notify_one();
            self.release.notified().await;
        }
        Response::binary(200, request.body().clone())
    }
}

struct Pair {
    member: Arc<Member>,
    to: PeerAddress,
    transport: HttpTransport,
}

impl Pair {
    async fn start(is_old: bool) -> (Self, RunningServer) {
        let member = Arc::new(Member {
            is_old,
            ..Member::default()
        });
        let server = Server::bind("127.0.0.1:0").await.unwrap();
        let server = server.serve(Arc::<Member>::clone(&member), ServerLimits::default());
        let pair = Self {
            member,
            to: PeerAddress::member(RaftId(1), server.local_addr().to_string()),
            transport: HttpTransport::new(&ClientLimits::default()),
        };
        (pair, server)
    }

    async fn echo(&self, message: impl Into<Bytes>) -> Result<(), TransportError> {
        self.send(RpcKind::Program, message.into()).await
    }

    async fn send(&self, kind: RpcKind, message: Bytes) -> Result<(), TransportError> {
        let answer = self.transport.send(&self.to, kind, message.clone()).await?;
        assert!(answer == message, "the answer belongs to another message");
        Ok(())
    }

    /// Sends a message, which must travel on a link. Returns the port of that link.
    async fn open_link(&self, kind: RpcKind) -> u16 {
        self.send(kind, Bytes::from("hello")).await.unwrap();
        self.member.ways.lock().unwrap().pop().unwrap().unwrap()
    }

    async fn give_up(&self) {
        tokio::select! {
            _ = self.echo("wait") => panic!("it must wait"),
            () = self.member.entered.notified() => {}
        }
    }

    fn ways(&self) -> Vec<Option<u16>> {
        self.member.ways.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn messages_share_one_link_except_the_very_long() {
    let (pair, server) = Pair::start(false).await;
    let link = Some(pair.open_link(RpcKind::Program).await);
    for size in [0, 1, 70_000, 5 << 20, 3 << 20] {
        pair.echo(vec![9; size]).await.unwrap();
    }
    assert_eq!(pair.ways(), [link, link, link, None, link]);
    assert!(server.shutdown(LIMIT).await, "a link delays no stop");
}

#[tokio::test]
async fn a_vote_finds_the_link_of_the_probes_and_shares_none_with_load() {
    let (pair, _server) = Pair::start(false).await;
    let probes = pair.open_link(RpcKind::Probe).await;
    assert_eq!(pair.open_link(RpcKind::PreVote).await, probes);
    assert_ne!(pair.open_link(RpcKind::Program).await, probes);
    assert_ne!(pair.open_link(RpcKind::Propose).await, probes);
    assert_eq!(pair.member.upgrades.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn an_older_member_and_one_behind_a_proxy_get_each_message_once_over_http() {
    for is_old in [true, false] {
        let (pair, _server) = Pair::start(is_old).await;
        pair.member.rejects_offers.store(!is_old, Ordering::SeqCst);
        for _ in 0..3 {
            pair.echo("hello").await.unwrap();
        }
        assert_eq!(pair.ways(), [None; 3]);
    }
}

#[tokio::test]
async fn a_slow_message_delays_no_other_and_is_answered_while_the_server_stops() {
    let (pair, server) = Pair::start(false).await;
    pair.open_link(RpcKind::Program).await;
    let beside = async {
        pair.member.entered.notified().await;
        pair.echo("quick").await.unwrap();
        let release = async { pair.member.release.notify_one() };
        assert!(tokio::join!(biased; server.shutdown(LIMIT), release).0);
    };
    tokio::join!(pair.echo("wait"), beside).0.unwrap();
    assert_matches!(pair.ways()[..], [Some(slow), Some(quick)] if slow != quick);
}

#[tokio::test]
async fn a_cancelled_message_ends_its_link_and_its_handler() {
    let (pair, server) = Pair::start(false).await;
    let first = pair.open_link(RpcKind::Program).await;
    pair.give_up().await;
    assert_eq!(pair.member.ways.lock().unwrap().pop(), Some(Some(first)));
    assert_ne!(pair.open_link(RpcKind::Program).await, first);
    assert!(server.shutdown(LIMIT).await, "the handler still waits");
}

#[tokio::test]
async fn one_cancelled_offer_does_not_keep_later_messages_off_links() {
    let (pair, _server) = Pair::start(false).await;
    pair.give_up().await;
    pair.open_link(RpcKind::Program).await;
}

#[tokio::test]
async fn messages_go_as_requests_after_two_links_that_never_answered() {
    let (pair, _server) = Pair::start(false).await;
    pair.give_up().await;
    pair.give_up().await;
    for _ in 0..50 {
        pair.echo("next").await.unwrap();
    }
    assert_eq!(pair.ways().into_iter().flatten().count(), 2);
}

#[tokio::test]
async fn each_message_on_a_link_is_authorised_and_a_panic_fails_only_one() {
    let (pair, _server) = Pair::start(false).await;
    pair.open_link(RpcKind::Program).await;
    let error = pair.echo("panic").await.unwrap_err().to_string();
    assert!(error.contains("status 500"), "{error}");
    pair.echo("one").await.unwrap();
    pair.member.refuses.store(true, Ordering::SeqCst);
    let error = pair.echo(vec![9; 4 << 20]).await.unwrap_err().to_string();
    assert!(error.contains("status 403"), "{error}");
    assert_eq!(pair.ways().len(), 2);
}

/// Other builds send exactly these bytes, so the format must not change.
#[tokio::test]
async fn a_node_reads_the_documented_bytes_and_refuses_a_length_above_its_limit() {
    let served = Echo::serve().await;
    let mut stream = TcpStream::connect(&served.address).await.unwrap();
    let head = format!(
        "POST /peer/v1/program HTTP/1.1\r\nconnection: upgrade\r\nupgrade: \
         clusterkit-link-2\r\ncontent-length: 2\r\nx-clusterkit-wire: 1\r\nx-clusterkit-cluster: \
         {CLUSTER}\r\nx-clusterkit-from: 2\r\n\r\nhi"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        answer.push(stream.read_u8().await.unwrap());
    }
    assert!(answer.starts_with(b"HTTP/1.1 101"));
    for next in [
        &b"\x07\0\0\0\x01\0\0\0\x02hi"[..],
        b"\x07\0\0\0\x01\0\x41\0\0",
    ] {
        let mut response = [0; 15];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"\x03\0\0\0\x01\0\0\0\x06\0\xc8\0\0hi");
        stream.write_all(next).await.unwrap();
    }
    timeout(LIMIT, stream.read_u8()).await.unwrap().unwrap_err();
}
