//! Tests that the cost of a change, counted in allocations, is the same for a partition table of
//! any size. Also tests how much memory an idle state retains.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use allocation_counter::{AllocationInfo, measure};
use clusterkit_core::command::{Command, Expected};
use clusterkit_core::config::{ClusterConfig, DATA_KEYS_MAX, PARTITIONS_MAX};
use clusterkit_core::event::EventKind;
use clusterkit_core::explain::PlanHistory;
use clusterkit_core::hooks::{End, HookKind, HookOrder, HookOutput, Limits};
use clusterkit_core::id::{EventSeq, LogIndex, PartitionId, RaftId, StageId};
use clusterkit_core::partition::Partition;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::Instant;

use crate::cluster::Cluster;
use crate::world::{AT, World, join, mark_down, plan, restarted, spec};

const ME: RaftId = RaftId(1);

fn apply(state: &mut ClusterState, command: &Command) -> LogIndex {
    let applied = state.apply(LogIndex(state.applied().0 + 1), command);
    let applied = applied.unwrap();
    assert_eq!(applied.refused, []);
    applied.index
}

fn plan_all(state: &mut ClusterState, row: &[u64]) {
    let count = state.config().partition_count;
    let rows: Vec<(u32, &[u64])> = (0..count).map(|id| (id, row)).collect();
    let command = plan(state, &rows);
    apply(state, &command);
}

/// Returns a cluster of four nodes whose partitions are all on the first three.
fn placed(partitions: u32) -> ClusterState {
    let mut state = World::formed(4, partitions, 3).state;
    plan_all(&mut state, &[1, 2, 3]);
    state
}

/// Does what a node does for a batch of one command: applies it to a clone of the published state,
/// and derives the next topology.
fn publish(state: &mut ClusterState, command: &Command) -> AllocationInfo {
    let before = state.clone();
    let topology = state.topology(ME);
    measure(|| {
        *state = before.clone();
        apply(state, command);
        let next = state.topology_after(&before, &topology, ME);
        assert!(next.unshared(&topology).count() <= 256);
    })
}

/// Asserts that two costs are about equal. The margin is for the larger tables, whose trees have a
/// few more levels.
#[track_caller]
fn assert_alike(what: &str, small: AllocationInfo, large: AllocationInfo) {
    assert!(
        large.count_total <= small.count_total + 16
            && large.bytes_total <= small.bytes_total + 8_192,
        "{what}: {small:?} for the small table, {large:?} for the large one"
    );
}

fn set(key: usize) -> Command {
    let value = Some(Arc::from([7; 100]));
    Command::write_data(format!("key-{key}"), value, Expected::Any)
}

#[test]
fn a_write_of_one_key_costs_the_same_with_any_number_of_keys() {
    let costs = |keys: usize| {
        let mut state = placed(16);
        for key in 0..keys {
            apply(&mut state, &set(key));
        }
        let delete = Command::write_data("key-0".into(), None, Expected::Any);
        let costs = [set(0), delete, set(0)].map(|command| publish(&mut state, &command));
        let all = state.data_with_prefix("key");
        let bytes = all.map(|(key, entry)| key.len() + entry.value.len());
        assert_eq!(state.data_bytes(), bytes.sum::<usize>());
        costs
    };
    for (small, large) in costs(1).into_iter().zip(costs(DATA_KEYS_MAX)) {
        assert_alike("a write", small, large);
    }
}

#[test]
fn a_move_of_one_partition_costs_the_same_with_any_number_of_partitions() {
    // A node is down, the plan moves every partition, and the large cluster has kept thousands of
    // events.
    let costs = |partitions: u32| {
        let mut state = placed(partitions);
        apply(&mut state, &mark_down(&[3]));
        plan_all(&mut state, &[1, 2, 4]);
        let plan = state.plan_id().unwrap();
        let start = |id: u32| Command::StartMoves {
            plan,
            moves: vec![PartitionId(id).into()],
            at: AT,
        };
        for id in partitions - partitions / 8..partitions {
            apply(&mut state, &start(id));
        }
        let started = publish(&mut state, &start(100));
        let stages = vec![(PartitionId(100), StageId(state.applied().0))];
        let synced = Command::Synced {
            node: RaftId(4),
            stages: stages.clone(),
            at: AT,
        };
        let costs = [
            ("start", started),
            ("synced", publish(&mut state, &synced)),
            (
                "switch",
                publish(&mut state, &Command::Switch { stages, at: AT }),
            ),
            ("a write", publish(&mut state, &set(0))),
            ("a join", publish(&mut state, &join(spec(5), None))),
        ];
        let plan = state.plan().unwrap();
        assert_eq!(plan.partitions_moved, 1);
        assert_eq!(plan.targets.len(), partitions as usize - 1);
        costs
    };
    for ((what, small), (_, large)) in costs(256).into_iter().zip(costs(PARTITIONS_MAX)) {
        assert_alike(what, small, large);
    }
}

#[test]
fn a_state_at_rest_keeps_one_copy_of_its_records() {
    const PARTITIONS: u32 = 16_384;
    let mut kept = None;
    let used = measure(|| {
        let mut state = placed(PARTITIONS);
        apply(&mut state, &Command::CondenseEvents { at: AT });
        kept = Some(state);
    });
    let each = usize::try_from(used.bytes_current).unwrap() / PARTITIONS as usize;
    assert!(each < size_of::<Partition>() * 3 / 2, "{each} bytes each");
}

#[test]
fn a_first_placement_builds_each_record_and_each_change_once() {
    const PARTITIONS: u32 = 16_384;
    let mut state = World::formed(3, PARTITIONS, 3).state;
    let rows: Vec<(u32, &[u64])> = (0..PARTITIONS).map(|id| (id, &[1, 2, 3][..])).collect();
    let command = plan(&state, &rows);
    let at = LogIndex(state.applied().0 + 1);
    let used = measure(|| {
        let applied = PlanHistory::default().apply_with(&mut state, at, &command, false);
        assert_eq!(applied.unwrap().events, []);
    });
    let transient = used.bytes_max - u64::try_from(used.bytes_current).unwrap();
    let each = usize::try_from(transient).unwrap() / PARTITIONS as usize;
    assert!(each < size_of::<Partition>(), "{each} bytes each");
}

#[test]
fn hooks_do_not_copy_the_changes_that_wait_for_room() {
    let held = |partitions: u32| {
        let state = Arc::new(placed(partitions));
        let limits = Limits {
            at_once: 1,
            queue: 64,
        };
        let handles = BTreeSet::from([HookKind::PartitionChange]);
        let mut hooks = HookOrder::new(ME, EventSeq(0), handles, limits);
        let used = measure(|| {
            hooks.take_state(Arc::clone(&state));
            while hooks.poll(Instant::ZERO).is_some() {}
        });
        assert_eq!(hooks.figures().queued, 64);
        used
    };
    assert_alike("hooks", held(256), held(16_384));
}

#[test]
fn a_restart_costs_one_hook_call_for_each_replica_unless_the_application_observes_all() {
    // With the larger table, the partition changes are dropped from the events, so the hook calls
    // are derived from the partition records.
    for partitions in [512, 16_384] {
        let mut state = placed(partitions);
        let cursor = state.last_event();
        apply(&mut state, &mark_down(&[3]));
        let announce = restarted(&state, 3);
        apply(&mut state, &announce);
        apply(&mut state, &Command::CondenseEvents { at: AT });
        let calls = |node: u64, observes: bool| {
            let limits = Limits {
                at_once: 8,
                queue: 64,
            };
            let handles = BTreeSet::from([HookKind::PartitionChange]);
            let mut hooks =
                HookOrder::new(RaftId(node), cursor, handles, limits).with_observer(observes);
            hooks.take_state(Arc::new(state.clone()));
            let mut calls = 0;
            while let Some(output) = hooks.poll(Instant::ZERO) {
                if let HookOutput::Call { id, .. } = output {
                    calls += 1;
                    hooks.ended(id, End::Done, Instant::ZERO);
                }
            }
            (calls, hooks.figures().recalled)
        };
        assert_eq!(calls(3, false).0, partitions);
        assert_eq!(calls(1, false), (0, 0));
        assert!(calls(1, true).0 >= partitions);
    }
}

#[test]
fn the_leader_condenses_a_large_first_placement_after_a_while() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 64,
        events_kept: 32,
        ..ClusterConfig::default()
    });
    let kept = |world: &Cluster| -> usize {
        let events = world.state.events();
        events.map(|event| event.kind.changes().len()).sum()
    };
    world.run(Duration::from_secs(2));
    assert_eq!(kept(&world), 64);
    world.run(Duration::from_secs(3));
    assert_eq!(kept(&world), 0);
    let dropped = world.state.dropped_after(EventSeq(0)).unwrap();
    assert_eq!(dropped.partitions.len(), 64, "late hooks get the records");
}

#[test]
fn a_lone_node_with_many_partitions_waits_for_nodes_that_join_soon() {
    let mut world = Cluster::new(16_384);
    for id in ["node-2", "node-3"] {
        world.run(Duration::from_millis(200));
        world.join(id);
    }
    world.run(Duration::from_millis(500));
    assert!(world.state.is_placed());
    assert_eq!((world.plans, world.copies), (1, 0));

    let mut alone = Cluster::new(16_384);
    alone.run(Duration::from_millis(1_500));
    assert!(alone.state.is_placed());
}

#[test]
fn nodes_are_activated_together_in_one_epoch() {
    let mut world = World::formed(1, 4, 1);
    let mut nodes =
        Vec::from_iter((2..=4).map(|number| world.ok(join(spec(number), None)).node.unwrap()));
    nodes.insert(1, RaftId(99));
    let before = world.state.epoch();
    let applied = world.ok(Command::ActivateAll { nodes, at: AT });
    let events = applied.events.iter();
    let joined = events.filter(|event| matches!(event.kind, EventKind::NodeJoined(_)));
    assert_eq!((joined.count(), applied.epoch), (3, before.next()));
}
