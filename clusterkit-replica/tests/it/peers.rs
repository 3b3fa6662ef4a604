//! Peers that are down or unresponsive.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::placement::Rendezvous;
use clusterkit_replica::{Ack, Error, Options, PartitionId, Store};

use crate::faulty::{
    Machine, Node, cluster, options, read, settled, shutdown, until, value, write,
};

fn holds(node: &Node, partition: PartitionId) -> bool {
    let topology = node.cluster().topology();
    topology.is_primary(partition) || topology.is_replica(partition)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_returns_after_its_eviction_deletes_the_partitions_that_moved_away() {
    let machines = [(); 4].map(|()| Machine::large());
    let adjust = |options: Options| options.repair_delay(Duration::from_secs(1));
    let mut nodes = cluster(&machines, adjust).await;
    let marker = |key| format!("the value of key {key}");
    for key in 0..8 {
        assert!(write(&nodes, key, Some(marker(key).into())).await);
    }
    let evicted = nodes.pop().unwrap();
    let had: Vec<u32> = (0..8)
        .filter(|key| holds(&evicted, PartitionId(*key)))
        .collect();
    evicted.shutdown().await;
    until("the other nodes have all partitions", async || {
        let has_all = |node| (0..8).all(|number| holds(node, PartitionId(number)));
        nodes.iter().all(has_all)
    })
    .await;

    // A fifth node joins, so that the evicted node gets back fewer partitions than it had.
    let machine = &machines[3];
    for (number, machine) in [(5, Machine::large()), (4, Arc::clone(machine))] {
        nodes.push(machine.start(adjust(options(number, nodes.first()))).await);
    }
    settled(&nodes).await;
    let is_kept = |key: &u32| holds(&nodes[4], PartitionId(*key));
    let (kept, moved): (Vec<u32>, Vec<u32>) = had.into_iter().partition(is_kept);
    assert!(!moved.is_empty());
    let in_store = |key| {
        machine
            .data
            .view(PartitionId(key), |values| !values.0.is_empty())
    };
    until("store and WAL have nothing of them", async || {
        let wal = std::fs::read(machine.directory.path().join("replica.log")).unwrap();
        let wal = String::from_utf8_lossy(&wal);
        let is_left = |key: &u32| in_store(*key) || wal.contains(&marker(*key));
        !moved.iter().any(is_left)
    })
    .await;
    assert!(kept.into_iter().all(in_store));
    for key in 0..8 {
        assert_eq!(read(&nodes, key).await, Some(marker(key).len()));
    }
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_peer_does_not_take_the_write_budget_of_other_partitions() {
    let machines = [(); 3].map(|()| Machine::large());
    // No partition can commit while one of its replicas is missing. With this strategy, the
    // primaries of a node use both peers.
    let adjust = |base: Options| {
        let options = base.partitions(96).replication_factor(2).min_in_sync(2);
        options.strategy(Arc::new(Rendezvous::new()))
    };
    let nodes = cluster(&machines, adjust).await;
    let node = &nodes[0];
    let silent = &nodes[2];
    let primaries = |uses_silent: bool| {
        let all = node.cluster().topology().partitions();
        all.filter(|partition| {
            node.cluster().is_primary(*partition) && holds(silent, *partition) == uses_silent
        })
        .collect::<Vec<_>>()
    };
    // These lists would change when the unresponsive node gives up its primaries.
    let stalled = primaries(true);
    let others = primaries(false);
    machines[2].wal_fsync.set_closed(true);
    // Eight of these operations leave less than 1 MiB of a write budget.
    let mut in_flight = 0;
    until("the budget is taken", async || {
        let op = (0, value((8 << 20) - 1_000));
        let written = node.write_with(stalled[in_flight], op, Ack::Primary).await;
        in_flight += usize::from(matches!(written, Ok(_) | Err(Error::Unknown { .. })));
        in_flight == 8
    })
    .await;
    until("another partition takes a write", async || {
        match node.write(others[0], (0, value(1 << 20))).await {
            Err(error @ Error::Busy { .. }) => panic!("{error}"),
            written => written.is_ok(),
        }
    })
    .await;
    machines[2].wal_fsync.set_closed(false);
    shutdown(nodes).await;
}
