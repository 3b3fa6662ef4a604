//! Balance, repair and drain can be paused separately. Each pause holds back only its own
//! work, on every node and under every leader.

use std::time::Duration;

use clusterkit_core::adjust::{Adjustment, dry_run};
use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::coordinator::plan_request;
use clusterkit_core::event::PlanTrigger;
use clusterkit_core::explain::{Limit, PlanRecord, Reason};
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::node::NodeStatus;
use clusterkit_core::pause::Work;
use clusterkit_core::placement::MinimalMove;
use clusterkit_core::state::ClusterState;

use crate::cluster::{Cluster, drain};
use crate::world::{AT, World};

fn switch(work: Work, on: bool) -> Command {
    Command::Pause {
        work,
        on,
        reason: "peak hours".into(),
        at: AT,
        by: None,
    }
}

/// Returns a settled cluster of `nodes` nodes, called `node-1`, `node-2`, ...
fn settled(nodes: u32) -> Cluster {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 32,
        repair_delay_ms: 3_000,
        ..ClusterConfig::default()
    });
    for number in 2..=nodes {
        world.join(&format!("node-{number}"));
    }
    world.run(Duration::from_secs(1));
    world.check_settled();
    world
}

fn kill(world: &mut Cluster, name: &str) -> RaftId {
    let node = world.id(name);
    world.processes.get_mut(&node).unwrap().up = false;
    node
}

/// Returns how many partitions involve `node`.
fn held(world: &Cluster, node: RaftId) -> usize {
    let partitions = world.state.partitions().iter();
    partitions
        .filter(|partition| partition.involves(node))
        .count()
}

/// Returns the holders of each partition, the primary first.
fn rows(state: &ClusterState) -> Vec<Vec<RaftId>> {
    let rows = state.partitions().iter();
    rows.map(|partition| partition.members().collect())
        .collect()
}

/// Returns the record of a plan computed from `state`.
fn record(state: &ClusterState) -> PlanRecord {
    let request = plan_request(state, state.plan_basis(), AT).unwrap();
    let (placement, refuted) = request.compute(&MinimalMove::default()).unwrap();
    assert_eq!(
        refuted, None,
        "the certificate also covers frozen partitions"
    );
    PlanRecord::new(state, &request, placement, "minimal_move")
}

#[test]
fn while_balance_is_paused_a_join_moves_nothing_and_data_moves_after_the_pause() {
    let mut world = settled(4);
    world.apply(&switch(Work::Balance, true)).unwrap();
    let before = rows(&world.state);
    let copies = world.copies;
    let plans = world.plans;
    let five = world.join("node-5");
    world.run(Duration::from_secs(20));
    assert_eq!(world.state.node(five).unwrap().status, NodeStatus::Active);
    assert_eq!((rows(&world.state), world.plans), (before, plans));

    // The pause is part of the state, so it also holds under a new leader.
    world.change_leader(world.id("node-2"));
    world.run(Duration::from_secs(20));
    assert_eq!((world.copies, world.plans), (copies, plans));

    world.apply(&switch(Work::Balance, false)).unwrap();
    world.run(Duration::from_secs(2));
    world.check_settled();
    assert!(world.state.holds_anything(five));
}

#[test]
fn while_balance_is_paused_lost_copies_are_replaced_and_drains_continue() {
    let mut world = settled(5);
    world.apply(&switch(Work::Balance, true)).unwrap();
    let six = world.join("node-6");
    let seven = world.join("node-7");
    let three = kill(&mut world, "node-3");
    let lost = held(&world, three);
    let copies = world.copies;
    world.run(Duration::from_secs(8));
    assert!(world.state.node(three).unwrap().evicted);
    assert_eq!(held(&world, three), 0, "its copies are replaced");
    assert_eq!(world.copies - copies, lost, "and nothing else is copied");
    let two = world.id("node-2");
    let given = held(&world, two);
    let copies = world.copies;
    drain(&mut world, "node-2", false);
    world.run(Duration::from_secs(2));
    assert_eq!(held(&world, two), 0, "it is drained");
    assert_eq!(world.copies - copies, given, "and nothing else is copied");
    assert!(world.state.plan().is_none());
    for partition in world.state.partitions() {
        assert_eq!(partition.in_sync().count(), 3);
    }
    world.apply(&switch(Work::Balance, false)).unwrap();
    world.run(Duration::from_secs(2));
    world.check_settled();
    assert!(world.state.holds_anything(six) && world.state.holds_anything(seven));
}

#[test]
fn while_repair_is_paused_failovers_happen_and_no_lost_copy_is_replaced() {
    let mut world = settled(4);
    world.apply(&switch(Work::Repair, true)).unwrap();
    let copies = world.copies;
    let four = kill(&mut world, "node-4");
    world.run(Duration::from_secs(60));
    let record = world.state.node(four).unwrap();
    assert_eq!((record.status, record.evicted), (NodeStatus::Down, false));
    assert_eq!(world.copies, copies);
    let led = world
        .state
        .partitions()
        .iter()
        .map(|partition| partition.primary);
    assert!(led.flatten().all(|primary| primary != four), "failed over");
    assert!(
        world
            .state
            .partitions()
            .iter()
            .all(|partition| partition.primary.is_some())
    );

    world.apply(&switch(Work::Repair, false)).unwrap();
    world.run(Duration::from_secs(2));
    assert!(
        !world.state.holds_anything(four),
        "its repair delay is over"
    );
    world.check_settled();
}

#[test]
fn while_drain_is_paused_drains_are_recorded_and_nothing_moves() {
    let mut world = settled(5);
    world.apply(&switch(Work::Drain, true)).unwrap();
    let before = rows(&world.state);
    let plans = world.plans;
    drain(&mut world, "node-2", false);
    let two = world.id("node-2");
    world.run(Duration::from_secs(20));
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Draining);
    assert_eq!((rows(&world.state), world.plans), (before, plans));

    world.apply(&switch(Work::Drain, false)).unwrap();
    world.run(Duration::from_secs(2));
    assert!(!world.state.holds_anything(two));
    world.check_settled();
}

#[test]
fn moves_under_way_when_their_work_is_paused_complete_and_no_more_start() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 32,
        moves_in_flight: 4,
        ..ClusterConfig::default()
    });
    for number in 2..=4 {
        world.join(&format!("node-{number}"));
    }
    world.run(Duration::from_secs(2));
    world.check_settled();
    world.slow = true;
    drain(&mut world, "node-2", false);
    world.run(Duration::from_secs(1));
    let under_way = world.state.moves_in_flight();
    assert_eq!(under_way, 4);
    let copies = world.copies;
    let plans = world.plans;
    world.apply(&switch(Work::Drain, true)).unwrap();
    world.run(Duration::from_secs(5));
    assert_eq!(
        world.state.moves_in_flight(),
        under_way,
        "no move is cancelled"
    );
    world.hurry();
    world.run(Duration::from_secs(5));
    assert_eq!(world.state.moves_in_flight(), 0, "the moves have completed");
    assert_eq!((world.copies, world.plans), (copies, plans));
    assert!(world.state.holds_anything(world.id("node-2")));
    world.apply(&switch(Work::Drain, false)).unwrap();
    world.run(Duration::from_secs(2));
    world.check_settled();
}

#[test]
fn moves_decided_before_the_pause_was_known_do_not_start() {
    let mut world = World::placed(4, 2, &[1, 2, 3]);
    world.plan(&[(0, &[1, 2, 4]), (1, &[1, 4, 3])]);
    world.ok(switch(Work::Balance, true));
    let applied = world.start_all();
    assert_eq!(applied.events, []);
    assert_eq!(world.state.moves_in_flight(), 0);
    assert!(world.state.plan().is_some(), "the plan stays active");
    world.ok(switch(Work::Balance, false));
    world.start_all();
    assert_eq!(world.state.moves_in_flight(), 2);
}

#[test]
fn a_plan_made_during_a_pause_is_replaced_after_the_pause() {
    let mut world = World::placed(4, 2, &[1, 2, 3]);
    world.ok(switch(Work::Repair, true));
    assert_eq!(world.state.planned_basis(), world.state.plan_basis());
    let basis = world.state.plan_basis();
    world.ok(switch(Work::Repair, false));
    // This plan was computed during the pause, and the epoch is the same.
    world.ok(Command::Plan {
        base: world.state.epoch(),
        eligibility_changed_at: world.state.eligibility_changed_at(),
        trigger: PlanTrigger::Manual,
        trigger_node: None,
        basis,
        targets: Vec::new(),
        at: AT,
        by: None,
    });
    assert_ne!(world.state.planned_basis(), world.state.plan_basis());
}

#[test]
fn a_pause_keeps_its_start_time_and_refuses_a_reason_that_is_too_long() {
    let mut world = World::formed(1, 1, 1);
    world.ok(switch(Work::Repair, true));
    let epoch = world.state.epoch();
    world.ok(Command::Pause {
        work: Work::Repair,
        on: true,
        reason: "still peak hours".into(),
        at: clusterkit_core::time::UnixMillis(99_000),
        by: None,
    });
    let [pause] = world.state.pauses() else {
        panic!("one pause must be active")
    };
    assert_eq!((pause.work, pause.since), (Work::Repair, AT));
    assert_eq!(pause.to_string(), "repair is paused: still peak hours");
    assert_eq!(world.state.epoch(), epoch, "the topology is unchanged");
    let refused = world.refused(Command::Pause {
        work: Work::Drain,
        on: true,
        reason: "x".repeat(257).into(),
        at: AT,
        by: None,
    });
    let Rejected::Invalid(error) = refused else {
        panic!("must be refused as invalid, not {refused}")
    };
    assert_eq!(
        (&*error.field, &*error.limit),
        ("reason", "at most 256 bytes")
    );
}

#[test]
fn explanations_and_previews_name_the_partitions_held_back_by_a_pause() {
    let mut world = settled(3);
    world.apply(&switch(Work::Balance, true)).unwrap();
    world.join("node-4");
    world.run(Duration::from_secs(1));
    let now = record(&world.state);
    let partition = PartitionId(7);
    let told = now.explain(Some(partition), None).unwrap();
    let paused = Reason::Paused {
        partition,
        work: Work::Balance,
    };
    assert!(told.reasons.contains(&paused), "{told:?}");
    assert!(
        told.placed
            .iter()
            .all(|placed| placed.reasons.contains(&paused))
    );
    let preview = now.preview().unwrap();
    assert_eq!(preview.moves, 0);
    let limit = Limit::Paused {
        work: Work::Balance,
        partitions: 32,
    };
    assert!(preview.limits.contains(&limit), "{:?}", preview.limits);

    let resume = Adjustment::Resume {
        work: Work::Balance,
    };
    let command = resume.command(&world.state, AT).unwrap();
    let then = dry_run(&world.state, &command).unwrap();
    let preview = record(&then).preview().unwrap();
    assert_eq!((preview.moves, preview.limits.len()), (24, 0));
}
