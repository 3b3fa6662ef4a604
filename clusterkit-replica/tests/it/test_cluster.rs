//! `TestCluster` with a `Replica` on each node.

use std::assert_matches;
use std::time::Duration;

use clusterkit::options::Profile;
use clusterkit_replica::testing::{ApplicationCluster, TestCluster};
use clusterkit_replica::{Error, Fresh, InMemory, Options, Replica, StartError, State, Write};
use serde::{Deserialize, Serialize};
use tokio::time::{interval, timeout};

const LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Register(u32);

impl State for Register {
    type Op = u32;
    type Answer = ();

    fn apply(&mut self, write: Write<u32>) {
        self.0 = write.op;
    }
}

type Node = Replica<InMemory<Register>>;

/// Repeats `request` at the primary until it succeeds.
async fn at_primary<T>(
    cluster: &ApplicationCluster<Node>,
    request: impl AsyncFn(&Node) -> Result<T, Error>,
) -> T {
    let repeating = async {
        let mut ticks = interval(Duration::from_millis(10));
        loop {
            if let Ok(done) = request(cluster.application(cluster.primary(b"a").await)).await {
                return done;
            }
            ticks.tick().await;
        }
    };
    timeout(LIMIT, repeating).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_network_partition_a_kill_and_a_restart_of_all() {
    let start = |_, options: Options| {
        Node::start(
            options.partitions(3).profile(Profile::Lan),
            InMemory::default(),
        )
    };
    let mut cluster = TestCluster::start_application(3, start).await.unwrap();
    let partition = cluster.node(1).partition(b"a");
    let read = async |node: &Node| {
        node.read(partition, Fresh::Latest, |register| register.0)
            .await
    };
    at_primary(&cluster, async |node| node.write(partition, 1).await).await;

    let cut_off = cluster.primary(b"a").await;
    cluster.partition_network(&[cut_off]);
    assert!(
        cluster
            .application(cut_off)
            .write(partition, 2)
            .await
            .is_err()
    );
    assert_eq!(at_primary(&cluster, read).await, 1);
    at_primary(&cluster, async |node| node.write(partition, 3).await).await;
    cluster.heal_network();
    cluster.settled().await;

    let killed = cluster.primary(b"a").await;
    cluster.kill(killed).await;
    assert_eq!(at_primary(&cluster, read).await, 3);
    at_primary(&cluster, async |node| node.write(partition, 4).await).await;
    cluster.restart(killed).await.unwrap();
    cluster.settled().await;

    for number in 1..=3 {
        cluster.kill(number).await;
    }
    for number in 1..=3 {
        cluster.restart(number).await.unwrap();
    }
    assert_eq!(at_primary(&cluster, read).await, 4);
    cluster.shutdown().await;
}

#[tokio::test]
async fn the_error_of_a_start_reaches_the_test() {
    let start = |_, options: Options| Node::start(options.partitions(0), InMemory::default());
    let error = TestCluster::start_application(3, start).await.unwrap_err();
    assert_matches!(error, StartError::Application(_));
    assert!(format!("{error:?}").contains("partition"), "{error:?}");
}
