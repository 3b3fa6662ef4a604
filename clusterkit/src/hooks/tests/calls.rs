//! Tests of the calls of hooks: which ones, with which payload, and in which order.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

#[tokio::test(start_paused = true)]
async fn every_hook_fires_with_its_payload() {
    let calls = Calls::default();
    let mut node = Node1::start(Cluster::of(1, 2), 1, EventSeq(0), calls.hooks());
    node.cluster.join();
    node.cluster.place(&[1]);
    node.cluster.plan(&[(0, &[2])]);
    let stages: Vec<_> = open_stages(&node.cluster.state, node.cluster.id(2))
        .into_iter()
        .collect();
    node.cluster.synced(2, stages.clone());
    node.cluster.switch(stages);
    node.feed();
    assert_eq!(node.propose().await.released.len(), 1);
    node.cluster.plan(&[(1, &[1, 2])]);
    let stages: Vec<_> = open_stages(&node.cluster.state, node.cluster.id(2))
        .into_iter()
        .collect();
    node.cluster.synced(2, stages.clone());
    node.cluster.switch(stages);
    node.cluster.down(2);
    node.feed();
    node.through().await;
    node.cluster.restart(2);
    node.feed();
    node.through().await;

    let mut cluster = calls.lines();
    cluster.retain(|line| !line.starts_with('p'));
    assert_eq!(
        cluster,
        [
            "join n1 size=1 bootstrap=true at=10000",
            "join n2 size=2 bootstrap=false at=30000",
            "start Manual of=None moves=1 nodes=n1,n2 at=50000",
            "complete Manual moved=1 nodes=n1,n2 took=30s",
            "start Manual of=None moves=1 nodes=n2 at=110000",
            "complete Manual moved=1 nodes=n2 took=30s",
            "leave n2 Failed owned=[PartitionId(0)] replica=[PartitionId(1)] at=150000",
            "health Critical 1/1/2 down=n2",
            "rejoin n2 away=10s since=150000 held=[PartitionId(0), PartitionId(1)] \
             verdicts=[(PartitionId(0), Current), (PartitionId(1), Behind(Epoch(4)))] at=160000",
            "health Healthy 2/0/2 down=",
        ]
    );
    assert_eq!(
        calls.of("p0"),
        [
            "p0 Switched Primary n1 from= none>n1 Manual local",
            "p0 Syncing Primary n2 from=n1 n1>n1 Manual",
            "p0 Switched Primary n2 from= n1>n2 Manual",
            "p0 Cleanup None n1 from=n2 n1>n2 Manual local",
            "p0 Switched Primary n2 from= none>n2 Failover",
        ]
    );
    assert_eq!(
        calls.of("p1"),
        [
            "p1 Switched Primary n1 from= none>n1 Manual local",
            "p1 Syncing Replica n2 from=n1 n1>n1 Manual",
            "p1 Switched Replica n2 from=n1 n1>n1 Manual",
            "p1 Syncing Replica n2 from=n1 n1>n1 NodeJoin behind=4",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn calls_about_one_partition_run_in_order_and_never_overlap() {
    let calls = Calls::default();
    let busy = Arc::new(AtomicU32::new(0));
    let turn = AtomicU32::new(0);
    let seen = calls.clone();
    let hooks = Hooks::new().on_partition_change(move |change: PartitionChange| {
        let calls = seen.clone();
        let busy = Arc::clone(&busy);
        // Earlier calls take longer than later ones.
        let turn = turn.fetch_add(1, Ordering::Relaxed);
        let time = Duration::from_millis(u64::from(200 - 7 * turn));
        async move {
            assert_eq!(busy.fetch_add(1, Ordering::Relaxed), 0);
            let_pass_inside(time).await;
            busy.fetch_sub(1, Ordering::Relaxed);
            calls.add(format!("{:?} {}", change.stage, change.stage_id));
            Ok(())
        }
    });
    let mut cluster = Cluster::of(3, 1);
    cluster.place(&[1]);
    for row in [[2], [3], [2], [3]] {
        cluster.plan(&[(0, &row)]);
        let target = cluster.id(row[0]);
        let stages: Vec<_> = open_stages(&cluster.state, target).into_iter().collect();
        cluster.synced(row[0], stages.clone());
        cluster.switch(stages);
        let leaver = cluster.state.partitions()[0].leaving()[0];
        let stages = vec![(PartitionId(0), StageId(cluster.index))];
        let command = Command::Released {
            node: leaver,
            stages,
            at: cluster.at(),
        };
        cluster.apply(&command);
    }
    let expected: Vec<String> = (cluster.state.events_after(EventSeq(0)).0.iter())
        .flat_map(|event| event.kind.changes())
        .map(|change| format!("{:?} {}", change.stage, change.stage_id))
        .collect();
    assert_eq!(expected.len(), 13);
    // This node takes part in no move, so none of its own stages can end early.
    cluster.join();
    let node = Node1::start(cluster, 4, EventSeq(0), hooks);
    node.through().await;
    assert_eq!(calls.lines(), expected);
}

async fn let_pass_inside(time: Duration) {
    let timer = tokio::time::timeout(time, std::future::pending::<()>());
    timer.await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_slow_hook_delays_only_its_own_partition() {
    let calls = Calls::default();
    let gate = Gate::closed();
    let seen = calls.clone();
    let slow = gate.clone();
    let hooks = calls
        .hooks()
        .on_partition_change(move |change: PartitionChange| {
            let calls = seen.clone();
            let slow = slow.clone();
            async move {
                if change.partition == PartitionId(0) {
                    slow.pass().await;
                }
                calls.add(describe(&change));
                Ok(())
            }
        });
    let mut node = Node1::start(Cluster::of(2, 8), 1, EventSeq(0), hooks);
    node.cluster.place(&[1, 2]);
    node.feed();
    wait_until(|| calls.of("p").len() == 14).await;
    node.cluster.down(2);
    node.feed();
    wait_until(|| calls.of("leave").len() == 1).await;
    assert_eq!(calls.of("p0"), [""; 0]);
    let stuck = node.runner.cursor();
    assert!(stuck < node.cluster.state.last_event(), "{stuck}");
    gate.open();
    node.through().await;
    assert_eq!(calls.of("p0").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_rejoin_hook_ends_before_later_hooks_about_partitions_of_the_node() {
    let calls = Calls::default();
    let gate = Gate::closed();
    let seen = calls.clone();
    let slow = gate.clone();
    let hooks = calls.hooks().on_node_rejoin(move |back| {
        let calls = seen.clone();
        let slow = slow.clone();
        async move {
            slow.pass().await;
            calls.add(format!("rejoin {}", back.node.id));
            Ok(())
        }
    });
    // Partitions 0 and 1 have replicas on n2, which rejoins. Partition 2 has no replica there.
    let mut cluster = Cluster::of(3, 3);
    cluster.plan(&[(0, &[1, 2]), (1, &[2, 1]), (2, &[1])]);
    cluster.down(2);
    let cursor = cluster.state.last_event();
    let mut node = Node1::start(cluster, 3, cursor, hooks);
    node.cluster.restart(2);
    node.cluster.plan(&[(2, &[3])]);
    node.feed();
    let copied = node.answers().await;
    assert_eq!(copied.synced.len(), 1, "partition 2 does not wait");
    let_pass(Duration::from_secs(5)).await;
    assert_eq!(calls.of("p2").len(), 1);
    assert_eq!((calls.of("p0").len(), calls.of("p1").len()), (0, 0));
    gate.open();
    wait_until(|| calls.of("p0").len() == 1 && calls.of("p1").len() == 1).await;
    let lines = calls.lines();
    let place = |start: &str| {
        lines
            .iter()
            .position(|line| line.starts_with(start))
            .unwrap()
    };
    assert!(
        place("rejoin") < place("p0") && place("rejoin") < place("p1"),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn on_the_returning_node_the_rejoin_hook_ends_before_all_partition_hooks() {
    let calls = Calls::default();
    let gate = Gate::closed();
    let slow = gate.clone();
    let hooks = calls.hooks().on_node_rejoin(move |_| {
        let slow = slow.clone();
        async move {
            slow.pass().await;
            Err("not even then".into())
        }
    });
    let mut cluster = Cluster::of(2, 2);
    cluster.plan(&[(0, &[1, 2])]);
    let cursor = cluster.state.last_event();
    let mut node = Node1::start(cluster, 2, cursor, hooks);
    node.cluster.restart(2);
    node.cluster.plan(&[(1, &[1])]);
    node.feed();
    let_pass(Duration::from_secs(5)).await;
    assert_eq!(calls.count(), 0);
    gate.open();
    wait_until(|| calls.of("p0").len() == 1 && calls.of("p1").len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn events_before_the_cursor_are_not_delivered_again_after_a_restart() {
    let calls = Calls::default();
    let mut cluster = Cluster::of(2, 4);
    cluster.place(&[1, 2]);
    let node = Node1::start(cluster, 1, EventSeq(0), calls.hooks());
    node.through().await;
    // Two nodes joined, and four partitions got two members each.
    assert_eq!(calls.count(), 10);
    let Node1 {
        cluster, runner, ..
    } = node;
    let cursor = runner.shutdown().await;
    assert_eq!(cursor, cluster.state.last_event());

    let mut node = Node1::start(cluster, 1, cursor, calls.hooks());
    node.cluster.join();
    node.feed();
    node.through().await;
    assert_eq!(
        calls.lines()[10..],
        ["join n3 size=3 bootstrap=false at=60000"]
    );
}

/// A node receives no events from before its admission. But it does receive a stage that was opened
/// before its hooks began to run.
#[tokio::test(start_paused = true)]
async fn a_member_begins_with_its_own_admission() {
    let calls = Calls::default();
    let mut cluster = Cluster::of(2, 1);
    cluster.place(&[1]);
    cluster.join();
    cluster.plan(&[(0, &[3])]);
    for (number, first) in [(1, 0), (2, 1), (3, 3)] {
        let cursor = HookOrder::first_cursor(&cluster.state, cluster.id(number));
        assert_eq!(cursor, EventSeq(first), "n{number}");
    }
    let mut node = Node1::start(cluster, 3, EventSeq(3), calls.hooks());
    assert_eq!(node.answers().await.synced.len(), 1);
    node.through().await;
    assert_eq!(
        calls.of("join"),
        ["join n3 size=3 bootstrap=false at=60000"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_hook_that_a_crash_interrupted_is_called_again() {
    let calls = Calls::default();
    let seen = calls.clone();
    let hooks = calls
        .hooks()
        .on_node_join(move |joined: Event<NodeJoined>| {
            let calls = seen.clone();
            async move {
                if joined.node.id == *"n2" && calls.of("hangs").is_empty() {
                    calls.add("hangs");
                    std::future::pending::<()>().await;
                }
                calls.add(format!("join {}", joined.node.id));
                Ok(())
            }
        });
    let mut cluster = Cluster::of(2, 1);
    cluster.place(&[1]);
    let node = Node1::start(cluster, 1, EventSeq(0), hooks.clone());
    wait_until(|| calls.of("hangs").len() == 1).await;
    let Node1 {
        cluster, runner, ..
    } = node;
    let cursor = runner.cursor();
    assert_eq!(cursor, EventSeq(1));
    drop(runner);

    let node = Node1::start(cluster, 1, cursor, hooks);
    node.through().await;
    assert_eq!(calls.of("join"), ["join n1", "join n2"]);
}

#[tokio::test(start_paused = true)]
async fn a_hook_reports_a_partition_whose_last_copy_is_lost() {
    let (told, mut heard) = mpsc::unbounded_channel();
    let hooks = Hooks::new().on_partition_lost(move |lost| {
        told.send((lost.partition, lost.recovered_from.is_some()))
            .unwrap();
        async { Ok(()) }
    });
    let mut cluster = Cluster::of(2, 2);
    cluster.place(&[1]);
    cluster.plan(&[(0, &[2])]);
    let stages: Vec<_> = open_stages(&cluster.state, cluster.id(2))
        .into_iter()
        .collect();
    cluster.synced(2, stages.clone());
    cluster.switch(stages);
    let mut node = Node1::start(cluster, 1, EventSeq(0), hooks);
    let at = node.cluster.at();
    node.cluster.apply(&Command::Remove {
        node: node.cluster.id(2),
        reason: LeaveReason::Removed,
        force: true,
        at,
        by: None,
    });
    node.feed();
    let lost = tokio::time::timeout(LIMIT, heard.recv()).await.unwrap();
    assert_eq!(lost, Some((PartitionId(0), false)));
}
