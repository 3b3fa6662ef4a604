//! Tests of events that the state dropped before their hooks were called: the hooks receive the
//! current state.

use clusterkit_core::event::PartitionChanged;

use super::limits::{Inside, gated};
use super::*;

/// How many events the states in these tests keep.
const KEPT: u32 = 16;

/// Returns the stage and role that were recorded last, for each partition and node.
fn last_calls(calls: &Calls) -> BTreeMap<(String, String), String> {
    let lines = calls.of("p").into_iter();
    let keyed = lines.map(|line| {
        let words: Vec<&str> = line.split(' ').collect();
        (
            (words[0].to_owned(), words[3].to_owned()),
            words[1..3].join(" "),
        )
    });
    keyed.collect()
}

/// Returns the stage and role that a reader of all events knows at the end, for each partition and
/// node.
fn expected(events: &[PartitionChanged], cluster: &Cluster) -> BTreeMap<(String, String), String> {
    let name = |node: RaftId| cluster.state.node_record(node).unwrap().id.to_string();
    let keyed = events.iter().map(|change| {
        let key = (format!("p{}", change.partition), name(change.target));
        (key, format!("{:?} {:?}", change.stage, change.role))
    });
    keyed.collect()
}

#[tokio::test(start_paused = true)]
async fn a_first_placement_with_more_events_than_are_kept_reaches_the_hook_of_every_partition() {
    let calls = Calls::default();
    let mut cluster = Cluster::keeping(KEPT, 2, 500);
    cluster.place(&[1, 2]);
    let me = cluster.id(2);
    let cursor = HookOrder::first_cursor(&cluster.state, me);
    let node = Node1::start(cluster, 2, cursor, calls.hooks());
    node.through().await;
    let told = last_calls(&calls);
    assert_eq!(told.len(), 1_000);
    for ((partition, node), role) in &told {
        let wanted = if node == "n1" { "Primary" } else { "Replica" };
        assert_eq!(*role, format!("Switched {wanted}"), "{partition} of {node}");
    }
    // The node that joined before the placement is reported too.
    assert_eq!(calls.of("join").len(), 1);
    assert_eq!(node.counters.figures().missed, 0);
}

/// An application that is too slow misses events, but its hooks receive the current state of every
/// partition, in order.
#[tokio::test(start_paused = true)]
async fn a_slow_program_that_misses_events_receives_the_last_state_of_every_partition() {
    let calls = Calls::default();
    let gate = Gate::closed();
    let hooks = gated(&calls, &gate, &Inside::default());
    let settings = HookSettings {
        queue: 8,
        ..HookSettings::default()
    };
    let cluster = Cluster::keeping(KEPT, 4, 30);
    let cursor = cluster.state.last_event();
    let mut node = Node1::start_with(cluster, 4, cursor, hooks, settings);
    let mut all = Vec::new();
    let mut known = cursor;
    // Every command except the first has few events, so that this test can read them all.
    for (partition, row) in (0..30).flat_map(|p| [(p, 1), (p, 2), (p, 3)]) {
        let cluster = &mut node.cluster;
        let target = [row];
        cluster.plan(&[(partition, &target)]);
        let (events, missed) = cluster.state.events_after(known);
        assert!(!missed);
        all.extend(events);
        known = cluster.state.last_event();
        let stages: Vec<_> = open_stages(&cluster.state, cluster.id(row))
            .into_iter()
            .collect();
        if row > 1 {
            cluster.synced(row, stages.clone());
            cluster.switch(stages);
            let leaver = cluster.state.partitions()[partition as usize].leaving()[0];
            let stages = vec![(PartitionId(partition), StageId(cluster.index))];
            let node = leaver;
            let at = cluster.at();
            cluster.apply(&Command::Released { node, stages, at });
        }
        let (events, missed) = cluster.state.events_after(known);
        assert!(!missed);
        all.extend(events);
        known = cluster.state.last_event();
        node.feed();
    }
    let_pass(Duration::from_millis(10)).await;
    assert_eq!(node.runner.cursor(), cursor, "no hook has ended");
    gate.open();
    node.through().await;
    let changes = all.iter().flat_map(|event| event.kind.changes());
    let changes: Vec<PartitionChanged> = changes.cloned().collect();
    let mut expected = expected(&changes, &node.cluster);
    let mut told = last_calls(&calls);
    // Former members that have deleted their replicas no longer appear in any partition record.
    expected.retain(|_, role| role.starts_with("Switched"));
    told.retain(|key, _| expected.contains_key(key));
    assert_eq!(told, expected);
    assert!(node.counters.figures().recalled > 0);
}

#[tokio::test(start_paused = true)]
async fn dropped_events_are_recalled_for_open_stages_and_reported_as_missed_for_nodes() {
    struct Missing(Calls);

    #[async_trait::async_trait]
    impl Subscriber for Missing {
        async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
            self.0.add(describe(&change));
            Ok(())
        }

        async fn on_events_missed(&self, missed: crate::hooks::EventsMissed) -> HookResult {
            self.0
                .add(format!("missed {} to {}", missed.from, missed.to));
            Ok(())
        }
    }

    let calls = Calls::default();
    let mut cluster = Cluster::keeping(KEPT, 3, 2);
    cluster.plan(&[(0, &[1])]);
    cluster.plan(&[(0, &[1, 2])]);
    let stages = open_stages(&cluster.state, cluster.id(2));
    for _ in 0..KEPT {
        cluster.down(3);
        cluster.up(3);
    }
    let lost = cluster.state.dropped_after(EventSeq(2)).unwrap().lost;
    let lost = lost.unwrap().0;
    let mut node = Node1::start(cluster, 2, EventSeq(2), Missing(calls.clone()));
    let acks = node.answers().await;
    assert_eq!(acks.synced, stages.into_iter().collect::<Vec<_>>());
    node.through().await;
    assert_eq!(
        calls.lines(),
        [
            format!("missed 3 to {lost}"),
            String::from("p0 Switched Primary n1 from= none>n1 Rebalance"),
            String::from("p0 Syncing Replica n2 from=n1 n1>n1 Manual local"),
        ]
    );
    assert_eq!(node.counters.figures().missed, lost - 2);
}

#[tokio::test(start_paused = true)]
async fn a_crash_while_partitions_are_recalled_loses_no_call() {
    let calls = Calls::default();
    let gate = Gate::closed();
    let hooks = gated(&calls, &gate, &Inside::default());
    gate.0.add_permits(50);
    let mut cluster = Cluster::keeping(KEPT, 1, 100);
    cluster.place(&[1]);
    let node = Node1::start(cluster, 1, EventSeq(1), hooks.clone());
    wait_until(|| calls.count() == 50).await;
    let Node1 {
        cluster, runner, ..
    } = node;
    let cursor = runner.cursor();
    assert_eq!(cursor, EventSeq(1));
    drop(runner);

    gate.open();
    let node = Node1::start(cluster, 1, cursor, hooks);
    node.through().await;
    assert_eq!(last_calls(&calls).len(), 100);
}

/// The state drops partition changes for a second time, while older events about nodes still wait
/// for room in the queue.
#[tokio::test(start_paused = true)]
async fn changes_that_are_dropped_while_older_events_wait_for_room_are_recalled_too() {
    for queue in 4..9 {
        let calls = Calls::default();
        let gate = Gate::closed();
        let slow = gate.clone();
        let hooks = calls.hooks().on_node_leave(move |_| {
            let slow = slow.clone();
            async move {
                slow.pass().await;
                Ok(())
            }
        });
        let settings = HookSettings {
            queue,
            ..HookSettings::default()
        };
        // Only the changes of the newest plan are kept.
        let place = |cluster: &mut Cluster, from: u32| {
            let rows = (from..from + 2 * KEPT).map(|p| (p, &[1][..]));
            cluster.plan(&rows.collect::<Vec<_>>());
        };
        let mut cluster = Cluster::keeping(KEPT, 2, 8 * KEPT);
        let cursor = cluster.state.last_event();
        for _ in 0..3 {
            cluster.down(2);
            cluster.up(2);
        }
        place(&mut cluster, 0);
        place(&mut cluster, 2 * KEPT);
        let mut node = Node1::start_with(cluster, 1, cursor, hooks, settings);
        let_pass(Duration::from_millis(10)).await;
        place(&mut node.cluster, 4 * KEPT);
        place(&mut node.cluster, 6 * KEPT);
        node.feed();
        gate.open();
        node.through().await;
        assert_eq!(
            last_calls(&calls).len(),
            128,
            "with room for {queue} events"
        );
    }
}
