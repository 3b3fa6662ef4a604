//! What each acknowledgement level waits for, on real sockets.

use std::path::Path;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::testing::ReservedPort;
use clusterkit_replica::{Ack, Error, Fresh, InMemory, Options, Replica, State, Write};
use serde::{Deserialize, Serialize};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The numbers that were added to one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Numbers(Vec<u32>);

impl State for Numbers {
    type Op = u32;
    type Answer = usize;

    fn apply(&mut self, write: Write<u32>) -> usize {
        self.0.push(write.op);
        self.0.len()
    }
}

type Node = Replica<InMemory<Numbers>>;

async fn start(id: usize, seed: Option<&Node>, directory: &Path) -> Node {
    let mut options = Options::new(format!("node-{id}"), "127.0.0.1:0")
        .data_dir(directory.join(id.to_string()))
        .replication_factor(3)
        .min_in_sync(1)
        .partitions(8);
    if let Some(seed) = seed {
        options = options.join(seed.cluster().address());
    }
    let node = Replica::start(options, InMemory::default()).await.unwrap();
    node.cluster().wait_ready(TIMEOUT).await.unwrap();
    node
}

/// Calls `request` on one node after another until it succeeds.
async fn any<N, T>(nodes: &[N], request: impl AsyncFn(&N) -> Result<T, Error>) -> T {
    let asking = async {
        let mut pace = tokio::time::interval(Duration::from_millis(2));
        for node in nodes.iter().cycle() {
            match request(node).await {
                Ok(answer) => return answer,
                Err(Error::Unknown { .. }) => panic!("a planned change leaves no doubt"),
                Err(_) => pace.tick().await,
            };
        }
        unreachable!("there are nodes")
    };
    tokio::time::timeout(TIMEOUT, asking).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_planned_stop_loses_nothing_that_only_the_primary_has_acknowledged() {
    const NAMES: u32 = 200;
    let directory = tempfile::tempdir().unwrap();
    let one = start(1, None, directory.path()).await;
    let two = start(2, Some(&one), directory.path()).await;
    let three = start(3, Some(&one), directory.path()).await;
    let mut nodes = vec![one, two, three];
    nodes[0].cluster().wait_settled(TIMEOUT).await.unwrap();
    for number in 0..NAMES {
        let partition = nodes[0].partition(&number.to_be_bytes());
        let written = any(&nodes, async |node| {
            node.write_with(partition, number, Ack::Primary).await
        });
        assert_eq!(written.await.answer, None);
    }
    // The node stops just after the last write.
    nodes.remove(0).shutdown().await;
    for number in 0..NAMES {
        let partition = nodes[0].partition(&number.to_be_bytes());
        let read = |numbers: &Numbers| numbers.0.iter().filter(|other| **other == number).count();
        let found = any(&nodes, async |node| {
            node.read(partition, Fresh::Latest, read).await
        });
        assert_eq!(found.await, 1, "{number}");
    }
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_needs_more_than_half_of_the_replicas() {
    let directory = tempfile::tempdir().unwrap();
    let one = start(1, None, directory.path()).await;
    let two = start(2, Some(&one), directory.path()).await;
    one.cluster().wait_settled(TIMEOUT).await.unwrap();
    let nodes = [one, two];
    let partition = nodes[0].partition(b"a");
    let written = any(&nodes, async |node| {
        node.write_with(partition, 1, Ack::Quorum).await
    });
    assert_eq!(written.await.answer, Some(1));
    nodes[1].shutdown().await;
    let one = &nodes[0];
    let refused = async {
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        loop {
            pace.tick().await;
            match one.write_with(partition, 2, Ack::Quorum).await {
                Err(Error::TooFewCopies { have, need, .. }) => return (have, need),
                Ok(_) => panic!("one of two copies has acknowledged a write alone"),
                Err(_) => {}
            }
        }
    };
    let refused = tokio::time::timeout(TIMEOUT, refused).await.unwrap();
    assert_eq!(refused, (1, 2));
    assert_eq!(one.write(partition, 3).await.unwrap().answer, 2);
    let written = one.write_with(partition, 4, Ack::Primary).await.unwrap();
    let after = Fresh::After(written.position);
    let read = one.read(partition, after, |numbers| numbers.0.clone());
    assert_eq!(read.await.unwrap(), [1, 3, 4]);
    one.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_see_what_only_the_primary_has_acknowledged_or_say_that_there_is_no_replica() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for id in 1..=4 {
        nodes.push(start(id, nodes.first(), directory.path()).await);
    }
    for node in &nodes {
        node.cluster().wait_settled(TIMEOUT).await.unwrap();
    }
    let partition = nodes[0].partition(b"a");
    let last = |numbers: &Numbers| numbers.0.last().copied();
    let kinds = [Fresh::Latest, Fresh::Within(Duration::ZERO)];
    for (number, fresh) in (0..40).zip(kinds.into_iter().cycle()) {
        let found = any(&nodes, async |node| {
            node.write_with(partition, number, Ack::Primary).await?;
            node.read(partition, fresh, last).await
        });
        assert_eq!(found.await, Some(number), "{fresh:?}");
    }
    let mut without = 0;
    for node in &nodes {
        match node.read(partition, kinds[1], last).await {
            Err(Error::NoCopy { .. }) => without += 1,
            found => assert_eq!(found.unwrap(), Some(39)),
        }
    }
    assert_eq!(without, 1);
    for node in nodes {
        node.shutdown().await;
    }
}

/// The last text that was written to one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Text(String);

impl State for Text {
    type Op = String;
    type Answer = ();

    fn apply(&mut self, write: Write<String>) {
        self.0 = write.op;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compacted_write_of_a_lone_primary_is_set_aside_after_a_takeover() {
    let directory = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| ReservedPort::any());
    let start = async |id: usize| {
        let options = Options::new(id.to_string(), ports[id].address())
            .data_dir(directory.path().join(id.to_string()))
            .join(ports[0].address())
            .expect(3)
            .replication_factor(2)
            .min_in_sync(2)
            .partitions(1);
        Replica::start(options, InMemory::<Text>::default())
            .await
            .unwrap()
    };
    let mut nodes = futures_util::future::join_all((0..3).map(&start)).await;
    nodes[0].cluster().wait_settled(TIMEOUT).await.unwrap();
    let partition = nodes[0].partition(b"a");
    let topology = nodes[0].cluster().topology();
    let primary: usize = topology
        .primary(partition)
        .unwrap()
        .id
        .as_str()
        .parse()
        .unwrap();
    let mut members = topology
        .members(partition)
        .map(|node| node.id.as_str().parse::<usize>().unwrap());
    let follower = members.find(|member| *member != primary).unwrap();

    nodes[follower].shutdown().await;
    // This text is too long for the tail of the log that a node keeps when it starts.
    let text = "x".repeat(100_000);
    any(&nodes, async |node| {
        node.write_with(partition, text.clone(), Ack::Primary).await
    })
    .await;
    any(&nodes, async |node| {
        node.read(partition, Fresh::Latest, |_| ()).await
    })
    .await;
    nodes[primary].shutdown().await;
    nodes[follower] = start(follower).await;
    let found = any(&nodes, async |node| {
        node.read(partition, Fresh::Latest, |text| text.0.len())
            .await
    });
    assert_eq!(found.await, 0);

    nodes[primary] = start(primary).await;
    any(&nodes, async |node| {
        node.write(partition, String::new()).await
    })
    .await;
    let alarms = nodes[primary].cluster().log_view().state.alarms();
    assert!(
        alarms.iter().any(|alarm| alarm.kind == AlarmKind::DataLoss),
        "{alarms:?}"
    );
    assert!(
        directory
            .path()
            .join(format!("{primary}/aside-1.partition-00000"))
            .exists()
    );
    for node in nodes {
        node.shutdown().await;
    }
}
