//! Disks that fill up or hang, and stores that hang.

use std::assert_matches;
use std::sync::Arc;

use clusterkit_replica::{Error, PartitionId};
use tokio::runtime::Builder;

use crate::faulty::{
    Gate, Machine, Node, cluster, get, options, partition_of, read, settled, shutdown, unhealthy,
    until, value, write,
};

const VALUE_BYTES: usize = 200_000;

/// Writes new keys until a write is refused. Returns the number of keys that were written.
async fn fill(nodes: &[Node]) -> u32 {
    let mut count = 0;
    while write(nodes, count, value(VALUE_BYTES)).await {
        count += 1;
    }
    count
}

async fn delete_all(nodes: &[Node], count: u32) {
    for key in 0..count {
        assert_eq!(read(nodes, key).await, Some(VALUE_BYTES), "{key}");
        assert!(write(nodes, key, None).await, "{key}");
    }
}

async fn until_full(viewer: &Node, node: &Node) {
    until("the cluster knows of the full disk", async || {
        unhealthy(viewer, node).is_some_and(|reason| reason.starts_with("disk full"))
    })
    .await;
}

async fn until_recovered(nodes: &[Node]) {
    until("all nodes are healthy", async || {
        let is_healthy = |node| unhealthy(&nodes[0], node).is_none();
        nodes.iter().all(is_healthy)
    })
    .await;
    settled(nodes).await;
    until("a write is accepted", async || {
        write(nodes, 0, value(1)).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrites_never_fill_a_disk_and_a_node_starts_on_a_full_one_to_read_and_delete() {
    let machines = [Machine::with_disk(32)];
    let nodes = cluster(&machines, |options| options).await;
    for round in 0..200 {
        assert!(
            write(&nodes, round % 40, value(VALUE_BYTES)).await,
            "{round}"
        );
    }
    let count = fill(&nodes).await;
    assert!(count > 40, "{count}");
    until_full(&nodes[0], &nodes[0]).await;
    shutdown(nodes).await;

    machines[0].fill_disk();
    let nodes = cluster(&machines, |options| options).await;
    let refused = nodes[0].write(partition_of(&nodes[0], count), (count, value(1)));
    let refused = refused.await.unwrap_err();
    assert_matches!(refused, Error::DiskFull { .. }, "{refused}");
    assert_eq!((refused.status(), read(&nodes, count).await), (507, None));
    until_full(&nodes[0], &nodes[0]).await;
    assert!(nodes[0].cluster().is_ready());
    delete_all(&nodes, count).await;
    until_recovered(&nodes).await;
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_disks_are_all_full_takes_deletes_and_recovers() {
    let machines = [24, 24, 24].map(Machine::with_disk);
    let nodes = cluster(&machines, |options| options).await;
    let mut count = fill(&nodes).await;
    let is_reported = async || {
        // The first refusal shows only that one disk is full.
        count += u32::from(write(&nodes, count, value(VALUE_BYTES)).await);
        let status = get(&nodes[0], "/v1/status").await;
        status.contains("unavailable") && status.contains("cannot be written: disk full on")
    };
    until("the status names the full disks", is_reported).await;
    delete_all(&nodes, count).await;
    until_recovered(&nodes).await;
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_without_one_full_replica_which_catches_up_after_deletes() {
    let machines = [Machine::large(), Machine::large(), Machine::with_disk(20)];
    // With so few partitions, every partition must shrink, including one whose primary still has
    // the missed entries in its log.
    let nodes = cluster(&machines, |options| options.partitions(2)).await;
    for key in 0..100 {
        let is_written = async || write(&nodes, key, value(VALUE_BYTES)).await;
        until("the primary has moved to a node with space", is_written).await;
    }
    until_full(&nodes[0], &nodes[2]).await;
    delete_all(&nodes, 100).await;
    until_recovered(&nodes).await;
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_do_not_wait_for_a_compaction() {
    let machines = [Machine::large()];
    let nodes = cluster(&machines, |options| options.partitions(1)).await;
    machines[0].compaction_fsync.set_closed(true);
    // The compaction starts at 8 MiB, and hangs in the middle of its snapshot.
    for key in 0..12 {
        nodes[0]
            .write(PartitionId(0), (key % 6, value(1_000_000)))
            .await
            .unwrap();
    }
    let compacted = machines[0].directory.path().join("replica.log.new");
    let has_begun = async || {
        compacted
            .metadata()
            .is_ok_and(|metadata| metadata.len() > 4 << 20)
    };
    until("the snapshot is being written", has_begun).await;
    for key in 5..10 {
        nodes[0]
            .write(PartitionId(0), (key, value(1)))
            .await
            .unwrap();
    }
    machines[0].compaction_fsync.set_closed(false);
    until("the compaction has ended", async || !compacted.exists()).await;
    shutdown(nodes).await;

    let nodes = cluster(&machines, |options| options.partitions(1)).await;
    for key in 0..10 {
        let expected = if key < 5 { 1_000_000 } else { 1 };
        assert_eq!(read(&nodes, key).await, Some(expected), "{key}");
    }
    shutdown(nodes).await;
}

/// Makes the call behind `gate` hang on the third of three nodes, which must report it under the
/// name `call`.
async fn hang(gate: impl Fn(&Machine) -> &Gate, call: &str) {
    let mut nodes = cluster(&[Machine::large(), Machine::large()], |options| options).await;
    // With one worker, a call that hung on the runtime would stop all tasks of the node.
    let mut runtime = Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
    let machine = Machine::large();
    let starting = Arc::clone(&machine).start(options(3, nodes.first()));
    nodes.push(runtime.spawn(starting).await.unwrap());
    settled(&nodes).await;
    let others = &nodes[..2];
    let victim = &nodes[2];
    gate(&machine).set_closed(true);
    let writes = (0..8).map(|key| write(others, key, value(1)));
    let written = futures_util::future::join_all(writes).await;
    assert_eq!(written, [true; 8]);
    let reason = unhealthy(&others[0], victim).unwrap();
    assert!(reason.contains(call), "{reason}");
    assert!(!victim.cluster().is_ready());
    let response = get(victim, "/v1/ready").await;
    assert!(response.contains(call), "{response}");

    gate(&machine).set_closed(false);
    until_recovered(&nodes).await;
    until("the node is a ready primary again", async || {
        let node = victim.cluster();
        node.is_ready()
            && node
                .topology()
                .partitions()
                .any(|partition| node.is_primary(partition))
    })
    .await;
    shutdown(nodes).await;
    runtime.shutdown_background();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_wal_fsync_hangs_gives_up_its_primaries_until_it_returns() {
    hang(|machine| &machine.wal_fsync, "fsync of the WAL").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_store_hangs_gives_up_its_primaries_until_it_returns() {
    hang(|machine| &machine.apply, "Store::apply").await;
}
