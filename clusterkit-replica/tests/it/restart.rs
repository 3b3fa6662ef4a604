//! An ordinary stop and start keeps the data.

use std::collections::BTreeMap;
use std::path::Path;

use clusterkit::options::{Environment, Execution};
use clusterkit_replica::{Error, Fresh, InMemory, Options, PartitionId, Replica, State, Write};
use serde::{Deserialize, Serialize};
use sim_disk::Rng;
use sim_disk::disk::SimDisk;

use crate::kept::until_compacted;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Names(BTreeMap<u32, String>);

impl State for Names {
    type Op = (u32, String);
    type Answer = usize;

    fn apply(&mut self, write: Write<Self::Op>) -> usize {
        let (key, name) = write.op;
        self.0.insert(key, name);
        self.0.len()
    }
}

async fn start(directory: &Path) -> Replica<InMemory<Names>> {
    let options = Options::new("node-1", "127.0.0.1:0")
        .data_dir(directory)
        .partitions(4);
    Replica::start(options, InMemory::default()).await.unwrap()
}

#[tokio::test]
async fn a_restart_keeps_the_data() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..4_u32 {
        let node = start(directory.path()).await;
        for key in 0..8_u32 {
            let partition = node.partition(&key.to_be_bytes());
            let read = node.read(partition, Fresh::Latest, |names| names.0.get(&key).cloned());
            let before = round
                .checked_sub(1)
                .map(|round| format!("{key} in {round}"));
            assert_eq!(read.await.unwrap(), before);
            let write = node.write(partition, (key, format!("{key} in {round}")));
            write.await.unwrap();
        }
        node.shutdown().await;
    }
}

#[tokio::test]
async fn the_partitions_share_the_fsyncs_of_a_stop() {
    const PARTITIONS: u32 = 256;
    let disk = SimDisk::new("disk", Rng::new(1));
    let start = async || {
        let mut environment = Environment::default();
        // The WAL's writer then runs whenever the compaction yields, however busy the machine is.
        environment.execution = Execution::Inline;
        let options = Options::new("node-1", "127.0.0.1:0")
            .directory(disk.directory())
            .environment(environment)
            .partitions(PARTITIONS);
        let store = InMemory::<Names>::default();
        Replica::start(options, store).await.unwrap()
    };
    let node = start().await;
    for key in 0..PARTITIONS {
        let write = node.write(PartitionId(key), (key, "name".into()));
        write.await.unwrap();
    }
    let before = disk.figures().syncs;
    node.shutdown().await;
    let syncs = disk.figures().syncs - before;
    assert!(syncs < u64::from(PARTITIONS / 8), "{syncs} fsyncs");
    let node = start().await;
    for key in 0..PARTITIONS {
        let read = node.read(PartitionId(key), Fresh::Latest, |names| names.0.len());
        assert_eq!(read.await.unwrap(), 1);
    }
    node.shutdown().await;
}

#[tokio::test]
async fn the_wal_does_not_grow_when_records_are_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let names = |round: u32| (0..4_u32).map(move |key| (key, format!("{round}").repeat(200_000)));
    for round in 0..60 {
        for (key, name) in names(round % 10) {
            let partition = node.partition(&key.to_be_bytes());
            node.write(partition, (key, name)).await.unwrap();
        }
    }
    until_compacted(directory.path(), 16 << 20).await;
    node.shutdown().await;
    let node = start(directory.path()).await;
    for (key, name) in names(9) {
        let partition = node.partition(&key.to_be_bytes());
        let read = node.read(partition, Fresh::Latest, |names| names.0.get(&key).cloned());
        assert!(read.await.unwrap() == Some(name), "{key}");
    }
    node.shutdown().await;
}

/// A state whose operations have another type, as after a change of the application.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Changed;

impl State for Changed {
    type Op = BTreeMap<String, bool>;
    type Answer = ();

    fn apply(&mut self, _write: Write<Self::Op>) {}
}

#[tokio::test]
async fn an_application_that_cannot_read_its_data_does_not_start_and_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let partition = node.partition(b"a");
    node.write(partition, (1, String::from("Ada")))
        .await
        .unwrap();
    node.shutdown().await;
    let options = Options::new("node-1", "127.0.0.1:0").data_dir(directory.path());
    let refused = Replica::start(options, InMemory::<Changed>::default()).await;
    let Err(Error::Start(error)) = refused else {
        panic!("{refused:?}");
    };
    let reason = std::error::Error::source(&error).unwrap().to_string();
    // The shutdown has left a snapshot of each partition.
    let expected = "the application cannot read its data of partition 0";
    assert!(
        reason.starts_with(expected) && reason.contains("expected unit struct Changed"),
        "{reason}"
    );
    let node = start(directory.path()).await;
    let read = node.read(partition, Fresh::Latest, |names| names.0.get(&1).cloned());
    assert_eq!(read.await.unwrap().as_deref(), Some("Ada"));
    node.shutdown().await;
}
