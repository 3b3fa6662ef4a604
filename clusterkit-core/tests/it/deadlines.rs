//! Rules 2 and 6: no operation is stuck. An operation beyond its deadline is cancelled where that
//! is safe. Otherwise it is shown as overdue, with what it waits for, and an operator can cancel
//! it.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::copying::{CopyProgress, CopyReport, ProgressTracker};
use clusterkit_core::id::{PartitionId, RaftId, StageId};
use clusterkit_core::member::Input;
use clusterkit_core::operation::{
    Blocker, Operation, OperationKind, OperationState, Progress, operations,
};
use clusterkit_core::partition::Stage;
use clusterkit_core::pause::Work;

use crate::cluster::{Cluster, drain};
use crate::world::World;

/// Returns a settled cluster of four nodes, with deadlines of 60 s for a copy and 20 s for a
/// release.
fn settled(partitions: u32) -> Cluster {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: partitions,
        repair_delay_ms: 5_000,
        copy_deadline_ms: 60_000,
        cleanup_deadline_ms: 20_000,
        ..ClusterConfig::default()
    });
    for id in ["node-2", "node-3", "node-4"] {
        world.join(id);
    }
    world.run(Duration::from_secs(1));
    world.check_settled();
    world
}

fn shown(world: &Cluster) -> Vec<Operation> {
    let copies = world.view(world.leader).copies;
    operations(&world.state, None, &copies, world.wall())
}

fn of_kind(world: &Cluster, kind: OperationKind) -> Vec<Operation> {
    let mut shown = shown(world);
    shown.retain(|operation| operation.kind == kind);
    shown
}

fn cancel(world: &mut Cluster, operation: &Operation) {
    let command = operation.cancel(world.wall()).expect("it can be cancelled");
    let applied = world.apply(&command).unwrap();
    assert_eq!(applied.refused, []);
}

fn in_cleanup(world: &Cluster) -> Vec<(PartitionId, StageId)> {
    let all = world.state.partitions_by_id();
    all.filter_map(|(id, partition)| match partition.stage {
        Stage::Cleanup { id: stage, .. } => Some((id, stage)),
        Stage::Stable | Stage::Syncing(_) => None,
    })
    .collect()
}

#[test]
fn a_move_whose_joining_node_never_answers_is_cancelled_and_retried_at_growing_intervals() {
    let mut world = settled(16);
    world.slow = true;
    world.join("node-5");
    world.run(Duration::from_secs(1));
    let before: Vec<_> = world
        .state
        .partitions()
        .iter()
        .map(|partition| partition.epoch)
        .collect();
    let moving = of_kind(&world, OperationKind::Migration);
    assert_eq!(moving.len(), 9, "a fair share of 48 copies");
    world.lose(None);
    world.run(Duration::from_secs(50));
    assert_eq!(
        of_kind(&world, OperationKind::Migration).len(),
        9,
        "the deadline is not over yet"
    );

    let mut begun = 1;
    let mut starts = vec![world.now];
    let mut was_moving = true;
    while starts.len() < 5 {
        world.run(Duration::from_millis(500));
        world.lose(None);
        let is_moving = world.state.moves_in_flight() > 0;
        if is_moving && !was_moving {
            begun += 1;
            starts.push(world.now);
        }
        if !is_moving {
            let partition = moving[0].partition.unwrap();
            let cancelled = world.state.cancelled_moves_of(partition).unwrap();
            assert_eq!(cancelled.times, begun);
        }
        was_moving = is_moving;
    }
    // 60 s for the copy, then waits of 20 s, 40 s and 80 s. The first gap is skipped: the
    // unanswered release takes longer than the first wait of 10 s.
    let gaps: Vec<u64> = starts
        .windows(2)
        .skip(1)
        .map(|pair| pair[1].saturating_since(pair[0]).as_secs())
        .collect();
    assert!(
        gaps.iter()
            .zip([80, 100, 140])
            .all(|(gap, wanted)| gap.abs_diff(wanted) <= 2),
        "{gaps:?}"
    );
    // All copies stayed in sync, and each cancelled move raised the epoch.
    for (was, partition) in before.iter().zip(world.state.partitions()) {
        assert_eq!(partition.in_sync().count(), 3);
        assert!(partition.epoch >= *was);
    }
    // The node answers: the move completes, and its failures are forgotten.
    world.slow = false;
    world.run(Duration::from_secs(300));
    world.check_settled();
    assert_eq!(world.state.cancelled_moves().count(), 0);
}

#[test]
fn a_cancelled_move_waits_under_a_new_leader_too() {
    let mut world = settled(16);
    world.slow = true;
    world.join("node-5");
    world.run(Duration::from_secs(50));
    world.lose(None);
    world.slow = false;
    world.run(Duration::from_secs(13));
    assert_eq!(world.state.moves_in_flight(), 0);
    let plan = &of_kind(&world, OperationKind::Plan)[0];
    let waits = |blocker: &Blocker| matches!(blocker, Blocker::Retry { times: 1, .. });
    assert!(plan.blockers.iter().any(waits), "{plan:?}");
    assert_eq!(plan.state, OperationState::Waiting);
    let two = world.state.node_by_id("node-2").unwrap().raft_id;
    world.change_leader(two);
    world.run(Duration::from_secs(9));
    assert_eq!(world.state.moves_in_flight(), 0);
    world.run(Duration::from_secs(5));
    world.check_settled();
}

#[test]
fn a_cleanup_without_answers_blocks_no_later_move_and_its_late_answer_is_refused() {
    let mut world = settled(16);
    world.join("node-5");
    world.slow = true;
    world.run(Duration::from_secs(1));
    // Copies are made, releases are lost.
    while world.state.moves_in_flight() > 0 {
        world.finish(0);
        world.run(Duration::from_millis(50));
    }
    world.lose(None);
    let stuck = in_cleanup(&world);
    assert!(!stuck.is_empty());
    world.slow = false;
    let four = drain(&mut world, "node-4", false);
    world.run(Duration::from_secs(5));
    assert!(
        in_cleanup(&world).len() >= stuck.len(),
        "the cleanup waits until its deadline"
    );
    let shown = of_kind(&world, OperationKind::Drain);
    let waits = |blocker: &Blocker| matches!(blocker, Blocker::AwaitsCleanup { .. });
    assert!(
        shown
            .iter()
            .all(|operation| operation.blockers.iter().any(waits)),
        "{shown:?}"
    );
    let waited = of_kind(&world, OperationKind::Cleanup);
    let Blocker::ReleaseUnanswered {
        node, waited_ms, ..
    } = &waited[0].blockers[0]
    else {
        panic!("the blocker must name the node: {:?}", waited[0])
    };
    assert!(*waited_ms >= 5_000, "{node} for {waited_ms} ms");

    world.run(Duration::from_secs(20));
    assert_eq!(in_cleanup(&world), []);
    assert!(!world.state.holds_anything(four), "the drain completed");
    world.check_settled();
    for (id, stage) in stuck {
        let former: Vec<RaftId> = world.state.nodes().map(|node| node.raft_id).collect();
        for node in former {
            let stages = vec![(id, stage)];
            let at = world.wall();
            let late = world.apply(&Command::Released { node, stages, at });
            let late = late.unwrap();
            assert_eq!(late.refused, [(id, stage)]);
        }
    }
}

#[test]
fn a_drain_shows_its_progress_and_blockers_and_can_be_cancelled() {
    let mut world = settled(16);
    world.slow = true;
    let two = drain(&mut world, "node-2", false);
    world.run(Duration::from_secs(1));
    let [shown] = &of_kind(&world, OperationKind::Drain)[..] else {
        panic!("one drain must be running")
    };
    assert_eq!(
        (shown.id.as_str(), shown.cancellable),
        ("drain-node-2", true)
    );
    assert_eq!(shown.progress, Progress { done: 0, total: 12 });
    assert_eq!(shown.state, OperationState::Running, "{shown:?}");
    let moving = of_kind(&world, OperationKind::Migration);
    assert!(
        moving
            .iter()
            .all(|operation| matches!(operation.blockers[..], [Blocker::CopyUnanswered { .. }]))
    );
    for _ in 0..6 {
        world.finish(0);
        world.run(Duration::from_millis(50));
    }
    let shown = &of_kind(&world, OperationKind::Drain)[0].clone();
    assert!((1..12).contains(&shown.progress.done), "{shown:?}");

    world.run(Duration::from_secs(50));
    cancel(&mut world, shown);
    world.hurry();
    world.run(Duration::from_secs(30));
    world.check_settled();
    assert!(world.state.holds_anything(two));
    assert_eq!(shown_count(&world), 0);
}

fn shown_count(world: &Cluster) -> usize {
    shown(world).len()
}

#[test]
fn a_drain_beyond_its_deadline_is_overdue_and_never_cancelled_automatically() {
    let mut world = settled(16);
    world.slow = true;
    let two = drain(&mut world, "node-2", true);
    for _ in 0..30 {
        world.run(Duration::from_secs(5));
        world.lose(None);
    }
    let [shown] = &of_kind(&world, OperationKind::Leave)[..] else {
        panic!("one leave must be running")
    };
    assert_eq!(shown.state, OperationState::Overdue);
    assert!(!shown.blockers.is_empty());
    assert!(world.state.node(two).is_some());
    world.slow = false;
    world.run(Duration::from_secs(300));
    assert!(world.state.node(two).is_none(), "it has left");
    world.check_settled();
}

#[test]
fn a_cancelled_rebalance_starts_no_more_moves_and_is_not_planned_again() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 32,
        moves_in_flight: 4,
        ..ClusterConfig::default()
    });
    for id in ["node-2", "node-3", "node-4"] {
        world.join(id);
    }
    world.run(Duration::from_secs(2));
    world.slow = true;
    let five = world.join("node-5");
    world.run(Duration::from_secs(1));
    let [plan] = &of_kind(&world, OperationKind::Plan)[..] else {
        panic!("one plan must be active")
    };
    assert_eq!(
        (plan.progress.total, plan.node.as_ref().unwrap().as_str()),
        (19, "node-5")
    );
    let waits = |blocker: &Blocker| {
        matches!(
            blocker,
            Blocker::MoveLimits {
                waiting: 15,
                in_flight: 4,
                ..
            }
        )
    };
    assert!(plan.blockers.iter().any(waits), "{plan:?}");
    cancel(&mut world, plan);
    world.hurry();
    let plans = world.plans;
    world.run(Duration::from_secs(20));
    assert_eq!((world.plans, world.state.plan()), (plans, None));
    let held = world
        .state
        .partitions()
        .iter()
        .filter(|partition| partition.is_member(five));
    assert_eq!(held.count(), 4, "the moves under way completed");
}

#[test]
fn a_cancelled_migration_leaves_the_holders_unchanged() {
    let mut world = settled(16);
    world.slow = true;
    world.join("node-5");
    world.run(Duration::from_secs(1));
    let moving = of_kind(&world, OperationKind::Migration);
    let id = moving[0].partition.unwrap();
    let before = world.state.partition(id).unwrap().clone();
    cancel(&mut world, &moving[0]);
    world.run(Duration::from_secs(5));
    let after = world.state.partition(id).unwrap();
    assert!(after.joining().is_empty());
    assert!(after.members().eq(before.members()) && after.epoch == before.epoch);
    world.hurry();
    world.run(Duration::from_secs(30));
    world.check_settled();
}

#[test]
fn a_down_node_shows_its_repair_delay_and_that_repair_is_paused() {
    let mut world = settled(16);
    let four = world.state.node_by_id("node-4").unwrap().raft_id;
    world.processes.get_mut(&four).unwrap().up = false;
    world.run(Duration::from_secs(3));
    let [shown] = &of_kind(&world, OperationKind::Repair)[..] else {
        panic!("one repair must be waiting")
    };
    assert_eq!(
        (shown.id.as_str(), shown.state),
        ("repair-node-4", OperationState::Waiting)
    );
    let Blocker::RepairDelay { until, left_ms, .. } = shown.blockers[0] else {
        panic!("{shown:?}")
    };
    assert_eq!(until, shown.deadline);
    assert!((1..5_000).contains(&left_ms), "{left_ms}");
    let text = shown.blockers[0].to_string();
    assert!(text.ends_with("on other nodes."), "{text}");
    assert!(!shown.cancellable);
    let at = world.wall();
    let pause = Command::Pause {
        work: Work::Repair,
        on: true,
        reason: "moving racks".into(),
        at,
        by: None,
    };
    world.apply(&pause).unwrap();
    world.run(Duration::from_secs(10));
    let shown = &of_kind(&world, OperationKind::Repair)[0];
    assert_eq!(shown.state, OperationState::Paused);
    assert_eq!(
        shown.blockers[0].to_string(),
        "An operator has paused repair: moving racks."
    );
}

/// Returns the progress reports that the leader has.
fn reported(world: &Cluster) -> Vec<CopyReport> {
    world.view(world.leader).copies.after(0).0
}

/// Sends a progress report for every copy under way.
fn report(world: &mut Cluster, done: u64) {
    report_all_but(world, done, None);
}

fn report_all_but(world: &mut Cluster, done: u64, silent: Option<PartitionId>) {
    let mut open = Vec::new();
    let reported = world.state.partitions_by_id();
    for (id, partition) in reported.filter(|(id, _)| Some(*id) != silent) {
        open.extend(
            partition
                .joining()
                .iter()
                .map(|joining| (joining.node, id, joining.stage)),
        );
    }
    for (node, id, stage) in open {
        let progress = CopyProgress::new(done, Some(100), "rows").unwrap();
        let report = CopyReport::new(node, id, stage, progress);
        world.tell(node, Input::Copies(vec![report]));
    }
    world.run(Duration::from_millis(100));
}

#[test]
fn a_copy_that_advances_is_not_overdue_and_one_that_only_reports_is_cancelled() {
    let mut world = settled(16);
    world.slow = true;
    world.join("node-5");
    world.run(Duration::from_secs(1));
    world.lose(None);
    let before = of_kind(&world, OperationKind::Migration);
    for done in 1..=5 {
        world.run(Duration::from_secs(50));
        report(&mut world, done);
    }
    world.run(Duration::from_millis(100));
    let after = of_kind(&world, OperationKind::Migration);
    let ids = |them: &[Operation]| {
        them.iter()
            .map(|operation| operation.id.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(ids(&before), ids(&after), "250 s, and the deadline is 60 s");
    for operation in &after {
        assert_eq!(operation.state, OperationState::Running);
        let Blocker::CopyUnanswered { copied, .. } = &operation.blockers[0] else {
            panic!("{operation:?}")
        };
        let copied = copied.as_ref().unwrap();
        assert_eq!((copied.done, copied.total), (5, Some(100)));
        let text = operation.blockers[0].to_string();
        // 95 rows are left, and 5 took 250 s.
        assert!(text.contains(", 5 of 100 rows, about 47"), "{text}");
        assert!(text.contains(" from node-"), "{text}");
    }
    // Reports without more progress than before do not extend the deadline.
    for done in [4, 5, 3, 5] {
        world.run(Duration::from_secs(10));
        report(&mut world, done);
    }
    assert_eq!(of_kind(&world, OperationKind::Migration).len(), after.len());
    world.run(Duration::from_secs(21));
    assert_eq!(of_kind(&world, OperationKind::Migration), []);
}

#[test]
fn a_drain_and_its_plan_name_the_slowest_copy_first() {
    let mut world = settled(16);
    world.slow = true;
    drain(&mut world, "node-2", false);
    world.run(Duration::from_secs(1));
    let moving = of_kind(&world, OperationKind::Migration);
    for slow in [moving.len() / 2, moving.len() - 1] {
        let slow = moving[slow].partition;
        world.run(Duration::from_secs(5));
        let done = world.wall().0 / 1_000;
        report_all_but(&mut world, done, slow);
        for kind in [OperationKind::Drain, OperationKind::Plan] {
            let [shown] = &of_kind(&world, kind)[..] else {
                panic!("one {kind} must be running")
            };
            let Blocker::CopyUnanswered { partition, .. } = &shown.blockers[0] else {
                panic!("{shown:?}")
            };
            assert_eq!(Some(*partition), slow, "{shown:?}");
        }
    }
}

#[test]
fn copy_reports_are_dropped_with_their_stage_and_sent_again_to_a_new_leader() {
    let mut world = settled(16);
    world.slow = true;
    world.join("node-5");
    world.run(Duration::from_secs(1));
    report(&mut world, 7);
    world.run(Duration::from_millis(100));
    let moving = of_kind(&world, OperationKind::Migration).len();
    assert_eq!(reported(&world).len(), moving);
    // The cluster does not wait for a stage that is closed or was never open.
    let progress = CopyProgress::new(1, None, "").unwrap();
    let stray = CopyReport::new(RaftId(1), PartitionId(0), StageId(1), progress);
    world.tell(RaftId(1), Input::Copies(vec![stray]));
    world.run(Duration::from_millis(100));
    assert_eq!(reported(&world).len(), moving);
    let operations = of_kind(&world, OperationKind::Migration);
    cancel(&mut world, &operations[0]);
    world.run(Duration::from_millis(100));
    let left = reported(&world);
    assert!(
        left.iter()
            .all(|report| Some(report.partition) != operations[0].partition)
    );

    let leader = world.state.node_by_id("node-2").unwrap().raft_id;
    world.change_leader(leader);
    world.run(Duration::from_millis(100));
    let sent_again = reported(&world);
    assert!(sent_again.iter().all(|report| report.progress.done == 7));
    assert_eq!(sent_again.len(), left.len(), "its node told the new leader");
    report(&mut world, 8);
    let shown = of_kind(&world, OperationKind::Migration);
    let copied = |operation: &Operation| match &operation.blockers[..] {
        [Blocker::CopyUnanswered { copied, .. }] => copied.clone(),
        _ => None,
    };
    assert!(
        shown
            .iter()
            .filter_map(copied)
            .all(|progress| progress.done == 8)
    );
}

/// Returns the first report of `node` about its copy of partition 0 under `stage`.
fn begun(node: RaftId, stage: StageId) -> CopyReport {
    let progress = CopyProgress::new(1, None, "").unwrap();
    CopyReport::new(node, PartitionId(0), stage, progress)
}

#[test]
fn a_report_that_overtakes_the_log_is_kept_until_its_stage_is_known() {
    let mut world = settled(16);
    let next = world.state.applied().0 + 1;
    let mut book = ProgressTracker::default();
    for stage in [next - 1, next] {
        book.record(begun(RaftId(1), StageId(stage)));
    }
    book.retain_awaited(&world.state);
    let left: Vec<u64> = book
        .after(0)
        .0
        .iter()
        .map(|report| report.stage.0)
        .collect();
    assert_eq!(left, [next]);
    // The next log entry shows that the reported stage was never opened.
    world.join("node-5");
    book.retain_awaited(&world.state);
    assert_eq!(book.after(0).0, []);
}

#[test]
fn of_two_nodes_that_join_in_one_move_only_the_report_of_the_slower_is_kept() {
    let mut world = World::placed(3, 1, &[1]);
    world.start(&[(0, &[1, 2, 3])]);
    let joining = world.state.partition(PartitionId(0)).unwrap().joining();
    let node = RaftId(3);
    let stage = joining[1].stage;
    assert_eq!((joining[1].node, joining[0].stage), (node, stage));
    world.sync(2);
    let mut book = ProgressTracker::default();
    for node in [RaftId(2), node] {
        book.record(begun(node, stage));
    }
    book.retain_awaited(&world.state);
    let left: Vec<RaftId> = book.after(0).0.iter().map(|report| report.node).collect();
    assert_eq!(left, [node]);
}
