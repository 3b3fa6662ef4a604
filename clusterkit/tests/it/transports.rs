//! Clusters of real nodes over gRPC and a custom transport. `transport_suite.rs` runs the
//! conformance suite.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::admin::{Grant, Token};
use clusterkit::error::describe;
use clusterkit::id::RaftId;
use clusterkit::net::{BoxStream, Destination, Listener, Network, Proof, TcpNetwork};
use clusterkit::options::{Answerer, Environment, Profile};
use clusterkit::testing::TestCluster;
use clusterkit::transport::PeerTransport;
use clusterkit::{ClusterKit, Options};
use tokio_util::io::InspectWriter;

use crate::bus::Bus;
use crate::support::{LIMIT, options};

/// TCP that counts the connections that one node opens, by their first bytes.
#[derive(Clone, Debug, Default)]
struct Tap {
    http1: Arc<AtomicUsize>,
    http2: Arc<AtomicUsize>,
}

impl Tap {
    /// Returns whether the node has used HTTP/1.1, and whether it has used HTTP/2.
    fn used(&self) -> (bool, bool) {
        let is_used = |count: &AtomicUsize| count.load(Ordering::SeqCst) > 0;
        (is_used(&self.http1), is_used(&self.http2))
    }
}

#[async_trait]
impl Network for Tap {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let (stream, proof) = TcpNetwork::default().connect(to).await?;
        let mut unseen = Some(self.clone());
        let stream = InspectWriter::new(stream, move |bytes: &[u8]| {
            let Some(tap) = unseen.take() else { return };
            // The connection preface, or the ALPN list in a TLS ClientHello.
            let alpn = b"\x02h2\x08http/1.1";
            let is_http2 = bytes.starts_with(b"PRI * HTTP/2")
                || bytes.windows(alpn.len()).any(|window| window == alpn);
            let count = if is_http2 { tap.http2 } else { tap.http1 };
            count.fetch_add(1, Ordering::SeqCst);
        });
        Ok((Box::new(stream), proof))
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        TcpNetwork::default().bind(host, port).await
    }

    fn is_own(&self, host: &str) -> bool {
        TcpNetwork::default().is_own(host)
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        TcpNetwork::default().address_toward(host, port)
    }
}

struct Echo;

#[async_trait]
impl Answerer for Echo {
    async fn answer(&self, _: RaftId, message: Bytes) -> Result<Bytes, String> {
        Ok(message)
    }
}

/// Forms a cluster of three nodes, each with a [`Tap`].
async fn form(
    change: impl Fn(usize, Options) -> Options + Send + Sync + 'static,
) -> (TestCluster, [Tap; 3]) {
    let taps = <[Tap; 3]>::default();
    let networks = taps.clone();
    let cluster = TestCluster::start_with(3, move |number, options| {
        let mut environment = Environment::default();
        environment.network = Arc::new(networks[number - 1].clone());
        let options = options.environment(environment).profile(Profile::Wan);
        change(number, options.partitions(8).answer("echo", Echo))
    });
    (cluster.await.unwrap(), taps)
}

/// Every node writes through Raft, and sends a message to every other one.
async fn exercise(cluster: &TestCluster, round: &str) {
    for node in cluster.running() {
        let key = format!("{round}/{}", node.node_id());
        node.set_data(&key, &b"written"[..]).await.unwrap();
        for other in cluster
            .running()
            .filter(|candidate| candidate.node_id() != node.node_id())
        {
            other.read_barrier().await.unwrap();
            assert!(
                other.get_data(&key).is_some(),
                "{key} on {}",
                other.node_id()
            );
            let topology = node.topology();
            let member = topology
                .nodes()
                .iter()
                .find(|candidate| candidate.id == *other.node_id());
            let message = Bytes::from(key.clone());
            let response = node.ask(member.unwrap().raft_id, "echo", message, LIMIT);
            assert_eq!(response.await.unwrap(), key);
        }
    }
}

async fn restart(cluster: &mut TestCluster, number: usize) {
    cluster.stop(number).await;
    cluster.restart(number).await.unwrap();
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_over_a_custom_transport_opens_no_connection() {
    let bus = Bus::default();
    let (mut cluster, taps) = form(move |_, options| options.peer_transport(bus.clone())).await;
    exercise(&cluster, "formed").await;
    restart(&mut cluster, 3).await;
    exercise(&cluster, "restarted").await;
    cluster.shutdown().await;
    assert_eq!(taps.map(|tap| tap.used()), [(false, false); 3]);
}

/// Nodes 1 and 2 use gRPC. Node 3 uses HTTP/1.1, and switches to gRPC in a restart.
async fn mixed_cluster(token: Option<Token>) {
    let grpc_nodes = Arc::new(AtomicUsize::new(2));
    let switched = Arc::clone(&grpc_nodes);
    let (mut cluster, taps) = form(move |number, options| {
        let options = token.iter().fold(options, Options::token);
        options.peer_transport(if number <= switched.load(Ordering::SeqCst) {
            PeerTransport::Grpc
        } else {
            PeerTransport::Http
        })
    })
    .await;
    exercise(&cluster, "mixed").await;
    let only_grpc = (false, true);
    let only_http = (true, false);
    let used = taps.each_ref().map(Tap::used);
    assert_eq!(used, [only_grpc, only_grpc, only_http]);

    grpc_nodes.store(3, Ordering::SeqCst);
    restart(&mut cluster, 3).await;
    exercise(&cluster, "switched").await;
    assert_eq!(taps[2].used(), (true, true));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_grpc_and_with_http_form_one_cluster() {
    mixed_cluster(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_grpc_and_with_http_form_one_secured_cluster() {
    mixed_cluster(Some(Token::generate(Grant::Join).unwrap())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secured_node_refuses_a_custom_transport() {
    let dir = tempfile::tempdir().unwrap();
    let options = || options("node-1", dir.path());
    let assert_refused = async |options: Options| {
        let started = ClusterKit::start(options.peer_transport(Bus::default())).await;
        let error = describe(&started.unwrap_err());
        let expected = "peer_transport is `custom`, must be http or grpc on a secured node";
        assert!(error.starts_with(expected), "{error}");
    };
    assert_refused(options().secure()).await;
    let node = ClusterKit::start(options().secure()).await.unwrap();
    node.shutdown().await;
    // Only the data directory says that this node is secured.
    assert_refused(options()).await;
}
