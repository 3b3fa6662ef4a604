//! Comparing the replicas of a cluster.

use std::cell::Cell;
use std::time::Duration;

use clusterkit::error::describe;
use clusterkit_http::api::backup::RESTORE_KEY;
use clusterkit_replica::{
    InMemory, PartitionId, Position, Replica, State, Store as _, UnixMillis, Write,
};
use serde::{Deserialize, Serialize};

use crate::faulty::{Machine, cluster, get, options, shutdown, until, value, write};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_compared_at_one_position_under_load_and_the_odd_one_is_named() {
    let machines = [(); 3].map(|()| Machine::large());
    let nodes = cluster(&machines, |options| options.partitions(2)).await;
    let written = Cell::new(0);
    let writers = (0..4).map(async |_| {
        loop {
            written.set(written.get() + 1);
            assert!(write(&nodes, written.get(), value(10)).await);
        }
    });
    let verifying = async {
        until("there is load", async || written.get() > 20).await;
        let mut positions = Vec::new();
        for node in nodes.iter().cycle().take(9) {
            let all = node.cluster().admin().verify().await.unwrap();
            assert!(
                all.iter()
                    .all(|comparison| comparison.differing().is_empty()),
                "{all:?}"
            );
            positions.extend(
                all.into_iter()
                    .map(|comparison| (comparison.position, comparison.replicas.len())),
            );
        }
        assert!(positions.iter().any(|entry| entry.1 == 3), "{positions:?}");
        assert_ne!(positions[0].0, positions[16].0, "writes have continued");
    };
    tokio::select! {
        _ = futures_util::future::join_all(writers) => unreachable!(),
        () = verifying => {}
    }
    crate::faulty::settled(&nodes).await;

    let stray = Write::new(Position::START, UnixMillis(0), (u32::MAX, value(1)));
    machines[2].data.apply(PartitionId(1), stray);
    let all = nodes[0].cluster().admin().verify().await.unwrap();
    let named = all.iter().flat_map(|comparison| {
        comparison
            .differing()
            .into_iter()
            .map(|odd| (comparison.partition, odd.node.as_str()))
    });
    assert_eq!(Vec::from_iter(named), [(PartitionId(1), "node-3")]);
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_repairs_a_diverged_follower_also_after_a_restore() {
    let machines = [(); 3].map(|()| Machine::large());
    let nodes = cluster(&machines, |options| {
        options
            .partitions(1)
            .scrub_interval(Duration::from_millis(20))
    })
    .await;
    let cluster = nodes[0].cluster();
    let backup = tempfile::tempdir().unwrap();
    assert!(write(&nodes, 1, value(1)).await);
    cluster
        .admin()
        .backups()
        .backup(backup.path())
        .await
        .unwrap();
    let restoring = cluster.admin().backups().overwrite(true);
    machines[2].restore.set_closed(true);
    let comparing = async {
        until("the restore begins", async || {
            cluster.get_data(RESTORE_KEY).is_some()
        })
        .await;
        let refusal = cluster
            .admin()
            .backups()
            .retry_timeout(Duration::from_secs(2))
            .verify_replicas()
            .await;
        machines[2].restore.set_closed(false);
        describe(&refusal.unwrap_err())
    };
    let (restored, refusal) = tokio::join!(restoring.restore(backup.path()), comparing);
    restored.unwrap();
    assert!(refusal.contains("in the middle of a restore"), "{refusal}");
    crate::faulty::settled(&nodes).await;

    let follower = nodes
        .iter()
        .position(|node| node.cluster().ownership(PartitionId(0)).is_err())
        .unwrap();
    let stray = Write::new(Position::START, UnixMillis(0), (u32::MAX, value(1)));
    machines[follower].data.apply(PartitionId(0), stray);
    until("the follower has the primary's state", async || {
        machines[follower]
            .data
            .view(PartitionId(0), |values| values.0.keys().eq([&1]))
    })
    .await;
    assert!(
        machines[follower]
            .directory
            .path()
            .join("aside-diverged-1.partition-00000")
            .exists()
    );
    until("the status has the alarm", async || {
        get(&nodes[0], "/v1/status").await.contains("divergence")
    })
    .await;
    assert!(
        !get(&nodes[0], "/v1/status")
            .await
            .contains("cannot compare")
    );
    shutdown(nodes).await;
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Opaque;

impl State for Opaque {
    type Op = ();
    type Answer = ();

    fn apply(&mut self, _write: Write<()>) {}

    fn canonical(&self) -> Option<impl Serialize> {
        None::<()>
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_without_a_canonical_form_is_not_called_equal() {
    let machine = Machine::large();
    let options = options(1, None).directory(machine.disk());
    let node = Replica::start(options, InMemory::<Opaque>::default())
        .await
        .unwrap();
    let error = describe(&node.cluster().admin().verify().await.unwrap_err());
    assert!(
        error.contains("`State::canonical` returns `None`"),
        "{error}"
    );
    let warnings = || node.cluster().status_document().warnings.concat();
    until("the status warns", async || {
        warnings().contains("the scrub cannot compare")
    })
    .await;
    node.shutdown().await;
}
