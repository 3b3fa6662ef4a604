//! The stream on which two nodes exchange entries.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::admin::{Grant, Token};
use clusterkit_base::codec;
use clusterkit_base::transport::PeerAddress;
use clusterkit_http::client::ClientLimits;
use clusterkit_http::transport::HttpTransport;
use clusterkit_replica::{InMemory, Options, PartitionId, Replica};

use crate::faulty::{self, Machine, get, until};
use crate::tally::{Cluster, Op, Tally, ask, cluster, nodes};

/// Returns the number of requests that the nodes have served.
async fn requests(cluster: &Cluster<InMemory<Tally>>) -> f64 {
    let mut count = 0.0;
    for node in nodes(cluster) {
        let metrics = get(node, "/metrics").await;
        let series = metrics
            .lines()
            .filter(|line| line.starts_with("clusterkit_request_duration_seconds_count"));
        let counts = series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
        count += counts.sum::<f64>();
    }
    count
}

/// As RPCs, each write would take two requests.
async fn check_writes_take_no_requests(cluster: &Cluster<InMemory<Tally>>) {
    for partition in (0..4).map(PartitionId) {
        until("the entries travel on streams", async || {
            let before = requests(cluster).await;
            for _ in 0..50 {
                let add = async |node: &Replica<_>| node.write(partition, Op::Add(1)).await;
                ask(cluster, add).await.unwrap();
            }
            (1.0..50.0).contains(&(requests(cluster).await - before))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_travel_on_streams_with_tls_and_after_each_restart() {
    let token = Token::generate(Grant::Join).unwrap().to_string();
    let start = move |_, options: Options| {
        let options = options.token(&token).plain_reads();
        Replica::start(options, InMemory::<Tally>::default())
    };
    let mut cluster = cluster(3, start).await;
    check_writes_take_no_requests(&cluster).await;
    // The first node opens its streams, and the last one accepts them.
    for number in [1, 3] {
        cluster.kill(number).await;
        cluster.restart(number).await.unwrap();
        cluster.settled().await;
        check_writes_take_no_requests(&cluster).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_process_of_a_member_gets_no_stream() {
    let start = |_, options| Replica::start(options, InMemory::<Tally>::default());
    let cluster = cluster(2, start).await;
    let topology = cluster.node(2).topology();
    let [from, to] = [0, 1].map(|index| &topology.nodes()[index]);
    let transport = HttpTransport::new(&ClientLimits::default());
    transport.identify(topology.cluster(), from.raft_id);
    let opens = async |incarnation| {
        let incarnation = codec::encode("incarnation", &incarnation).unwrap();
        let sender = from.raft_id.0.to_be_bytes();
        let offer = [&sender[..], b"\x11clusterkit-stream", &incarnation].concat();
        let to = PeerAddress::member(to.raft_id, &*to.address);
        let opening = transport.open_stream(&to, offer.into(), Duration::from_secs(30));
        opening.await.is_ok()
    };
    assert!(opens(from.incarnation).await);
    assert!(!opens(from.incarnation.next(7)).await);
    cluster.shutdown().await;
}

#[test]
fn the_end_of_the_runtime_of_the_application_frees_the_store() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let machines = [(); 2].map(|()| Machine::large());
    runtime.block_on(async {
        let nodes = faulty::cluster(&machines, |options| options).await;
        assert!(faulty::write(&nodes, 0, faulty::value(1)).await);
    });
    drop(runtime);
    let is_freed = |machine| Arc::strong_count(machine) == 1;
    let freed = until("no task keeps a store", async || {
        machines.iter().all(is_freed)
    });
    tokio::runtime::Runtime::new().unwrap().block_on(freed);
}
