//! A counter with a timer, for the tests of request ids, feeds, timers and named states.

use bytes::Bytes;
use clusterkit::options::Profile;
use clusterkit_replica::testing::{ApplicationCluster, TestCluster};
use clusterkit_replica::{Error, Options, PartitionId, Replica, Store};

use crate::faulty::until;

pub(crate) use crate::tally_state::{Op, P, Seen, Tally};

pub(crate) trait TallyStore: Store<Op = Op, Answer = u64, View: Seen> {}

impl<S: Store<Op = Op, Answer = u64, View: Seen>> TallyStore for S {}

pub(crate) type Cluster<S> = ApplicationCluster<Replica<S>>;

/// Starts `count` nodes with four partitions.
pub(crate) async fn cluster<S: Store, F>(
    count: usize,
    start: impl Fn(usize, Options) -> F + Send + Sync + 'static,
) -> Cluster<S>
where
    F: Future<Output = Result<Replica<S>, Error>> + Send + 'static,
{
    // A small write buffer keeps the WAL short, for `compact`.
    let start = move |number, options: Options| {
        start(
            number,
            options
                .partitions(4)
                .store_memory(1 << 20)
                .profile(Profile::Lan),
        )
    };
    TestCluster::start_application(count, start).await.unwrap()
}

/// Returns the running nodes.
pub(crate) fn nodes<S: Store>(cluster: &Cluster<S>) -> impl Iterator<Item = &Replica<S>> {
    let running = cluster.running();
    running.map(|node| cluster.application(node.node_id().as_str()[5..].parse().unwrap()))
}

/// Sends `request` to all nodes until one gives a result other than "try again".
pub(crate) async fn ask<S: Store, T>(
    cluster: &Cluster<S>,
    request: impl AsyncFn(&Replica<S>) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut result = None;
    until("a node serves the request", async || {
        for node in nodes(cluster) {
            match request(node).await {
                Err(error) if [421, 503, 504].contains(&error.status()) => {}
                done => return result.replace(done).is_none(),
            }
        }
        false
    })
    .await;
    result.unwrap()
}

pub(crate) async fn tally<S: TallyStore>(node: &Replica<S>) -> Result<Tally, Error> {
    node.read(P, clusterkit_replica::Fresh::Latest, Seen::tally)
        .await
}

/// Returns the node number of the primary of [`P`].
pub(crate) async fn primary<S: Store>(cluster: &Cluster<S>) -> usize {
    let node = cluster.running().next().unwrap();
    let mut keys = (0_u32..).map(u32::to_be_bytes);
    cluster
        .primary(&keys.find(|key| node.partition(key) == P).unwrap())
        .await
}

/// Writes to the default state of another partition than [`P`], until every node has compacted its
/// WAL.
pub(crate) async fn compact<S: TallyStore>(cluster: &Cluster<S>) {
    let padding = Bytes::from(vec![0; 1 << 20]);
    let mut written = 0.0;
    until("the WALs are compacted", async || {
        let pad =
            async |node: &Replica<S>| node.write(PartitionId(1), Op::Pad(padding.clone())).await;
        ask(cluster, pad).await.unwrap();
        written += f64::from(1 << 20);
        let mut largest = 0.0_f64;
        for node in nodes(cluster) {
            largest = largest.max(metric(node, "wal_bytes").await);
        }
        largest < written - f64::from(4 << 20)
    })
    .await;
}

/// Returns the value of `series`, whose name is given without the prefix.
pub(crate) async fn metric<S: Store>(node: &Replica<S>, series: &str) -> f64 {
    let request = clusterkit_http::client::HttpRequest::get("/metrics");
    let http = clusterkit_http::client::HttpClient::default();
    let response = http.send(node.cluster().address(), request).await.unwrap();
    crate::metrics::sample(str::from_utf8(response.body()).unwrap(), series)
}

pub(crate) async fn restart_all<S: Store>(cluster: &mut Cluster<S>) {
    let count = cluster.running().count();
    for number in 1..=count {
        cluster.kill(number).await;
    }
    for number in 1..=count {
        cluster.restart(number).await.unwrap();
    }
    cluster.settled().await;
}

/// Moves all replicas away from the node with this number.
pub(crate) async fn drain<S: Store>(cluster: &Cluster<S>, number: usize) {
    cluster.settled().await;
    let node = cluster.node(number);
    node.admin().drain(node.node_id()).await.unwrap();
    until("the node is drained", async || {
        let topology = node.topology();
        let mut partitions = topology.partitions();
        partitions
            .all(|partition| !topology.is_primary(partition) && !topology.is_replica(partition))
    })
    .await;
}
