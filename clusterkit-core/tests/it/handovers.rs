//! A planned change of a primary waits until the primary has finished its in-flight work, but never
//! waits for a node that has failed.

use std::time::Duration;

use clusterkit_core::command::{Applied, Command};
use clusterkit_core::config::{ClusterConfig, ConfigChange};
use clusterkit_core::event::{ChangeStage, Role};
use clusterkit_core::health::{ApplicationReport, Health, HealthReport};
use clusterkit_core::id::{PartitionId, RaftId, StageId};
use clusterkit_core::intent::Intent;
use clusterkit_core::operation::{Blocker, unsettled};

use crate::cluster::Cluster;
use crate::world::{AT, World};

const ZERO: PartitionId = PartitionId(0);

/// Returns three nodes with one partition, whose primary is node 1. Planned changes wait for its
/// work.
fn patient() -> World {
    let mut world = World::placed(3, 1, &[1, 2, 3]);
    world.configure(ConfigChange {
        handover_deadline_ms: Some(10_000),
        ..ConfigChange::default()
    });
    world
}

/// Declares a handover of `node`, or withdraws it.
fn hand_over(world: &mut World, node: u64, on: bool) -> Applied {
    world.ok(Command::SetIntent {
        node: RaftId(node),
        intent: on.then_some(Intent::Handover),
        force: false,
        promotions: Vec::new(),
        at: AT,
        by: None,
    })
}

/// Returns the successor in the open handover, and its stage.
fn open(world: &World) -> Option<(u64, StageId)> {
    let open = world.state.handover(ZERO)?;
    Some((open.successor.0, open.stage))
}

fn answer(world: &mut World, node: u64, stage: StageId) -> Applied {
    let node = RaftId(node);
    let stages = vec![(ZERO, stage)];
    world.ok(Command::Released {
        node,
        stages,
        at: AT,
    })
}

/// Returns what each node is told about the partition.
fn told(applied: &Applied) -> Vec<(u64, ChangeStage, Role)> {
    let changes = applied.events.iter().flat_map(|event| event.kind.changes());
    changes
        .map(|change| (change.target.0, change.stage, change.role))
        .collect()
}

#[test]
fn rule_17_a_primary_keeps_its_role_and_its_epoch_until_its_work_has_ended() {
    let mut world = patient();
    let epoch = world.state.partition(ZERO).unwrap().epoch;
    let asked = hand_over(&mut world, 1, true);
    assert_eq!(told(&asked), [(1, ChangeStage::Releasing, Role::Replica)]);
    let (successor, stage) = open(&world).unwrap();
    assert_eq!((world.row(0), successor), (vec![1, 2, 3], 2));
    assert_eq!(world.state.partition(ZERO).unwrap().epoch, epoch);
    let waits = unsettled(&world.state).unwrap();
    assert!(waits.contains("handover"), "{waits}");
    // Only the primary's acknowledgement of the current request is valid.
    let late = answer(&mut world, 1, StageId(stage.0 - 1));
    assert_eq!(late.refused.len(), 1);
    let foreign = answer(&mut world, 2, stage);
    assert_eq!(foreign.refused.len(), 1);
    assert_eq!(open(&world), Some((2, stage)));

    let switched = answer(&mut world, 1, stage);
    let roles = [
        (2, ChangeStage::Switched, Role::Primary),
        (1, ChangeStage::Switched, Role::Replica),
    ];
    assert_eq!(told(&switched), roles);
    assert_eq!((world.row(0), open(&world)), (vec![2, 3, 1], None));
    assert!(world.state.partition(ZERO).unwrap().epoch > epoch);
}

#[test]
fn another_successor_takes_over_if_the_first_one_fails_and_the_limit_stays() {
    let mut world = patient();
    hand_over(&mut world, 1, true);
    let first = *world.state.handover(ZERO).unwrap();
    let asked = world.down(&[2]);
    assert!(told(&asked).contains(&(1, ChangeStage::Releasing, Role::Replica)));
    let second = *world.state.handover(ZERO).unwrap();
    assert_eq!(
        (second.successor, second.asked_at),
        (RaftId(3), first.asked_at)
    );
    assert_ne!(second.stage, first.stage);
    // Without any successor, the primary keeps its role.
    let stays = world.down(&[3]);
    assert!(told(&stays).contains(&(1, ChangeStage::Switched, Role::Primary)));
    assert_eq!((world.row(0)[0], open(&world)), (1, None));
}

#[test]
fn a_handover_ends_with_its_cause_and_with_its_primary() {
    let mut world = patient();
    hand_over(&mut world, 1, true);
    let withdrawn = hand_over(&mut world, 1, false);
    assert_eq!(
        told(&withdrawn),
        [(1, ChangeStage::Switched, Role::Primary)]
    );
    assert_eq!(open(&world), None);

    hand_over(&mut world, 1, true);
    world.down(&[1]);
    assert_eq!((world.row(0), open(&world)), (vec![2, 3, 1], None));
}

#[test]
fn a_node_that_cannot_let_its_work_end_is_not_waited_for() {
    let report = |is_blocked: bool| {
        let mut report = HealthReport::new(Health::Unhealthy, "test").unwrap();
        report.is_blocked = is_blocked;
        report
    };
    for is_blocked in [false, true] {
        let mut world = patient();
        let node = RaftId(1);
        world.ok(Command::SetHealth {
            node,
            incarnation: world.state.node(node).unwrap().incarnation,
            report: report(is_blocked),
            promotions: Vec::new(),
            at: AT,
        });
        assert_eq!(open(&world).is_some(), !is_blocked);
        assert_eq!(world.row(0)[0], if is_blocked { 2 } else { 1 });
    }
}

#[test]
fn a_move_switches_after_the_work_of_the_former_primary_has_ended() {
    let mut world = World::placed(4, 1, &[1, 2]);
    let change = ConfigChange {
        handover_deadline_ms: Some(1),
        ..ConfigChange::default()
    };
    world.configure(change);
    // The new primary is one of the joining nodes.
    world.start(&[(0, &[3, 4])]);
    world.sync(3);
    world.sync(4);
    world.switch();
    let (successor, stage) = open(&world).unwrap();
    assert_eq!((world.row(0), successor), (vec![1, 2], 3));
    assert!(!world.state.can_switch(ZERO));
    // Writes continue until the primary acknowledges, and both joining nodes receive them.
    world.write();
    answer(&mut world, 1, stage);
    assert_eq!((world.row(0), open(&world)), (vec![3, 4], None));
    assert_eq!(world.state.plan(), None);
}

#[test]
fn a_move_waits_for_a_primary_that_has_failed_during_its_final_copy() {
    for moves_data in [false, true] {
        let mut world = World::placed(3, 1, &[1]);
        world.configure(ConfigChange {
            handover_deadline_ms: Some(10_000),
            ..ConfigChange::default()
        });
        let node = RaftId(1);
        let mut report = ApplicationReport::default();
        report.moves_data = moves_data;
        let incarnation = world.state.node(node).unwrap().incarnation;
        world.ok(Command::ReportApplication {
            node,
            incarnation,
            report,
            at: AT,
        });
        world.start(&[(0, &[2])]);
        world.sync(2);
        world.switch();
        world.down(&[1]);
        assert_eq!(world.state.can_switch(ZERO), !moves_data);
        world.up(&[1]);
        world.switch();
        assert_eq!((world.row(0), open(&world).unwrap().0), (vec![1], 2));
    }
}

#[test]
fn the_leader_ends_a_handover_after_its_deadline() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 8,
        handover_deadline_ms: 2_000,
        ..ClusterConfig::default()
    });
    world.join("node-2");
    world.join("node-3");
    world.run(Duration::from_secs(1));
    world.check_settled();
    let two = world.id("node-2");
    let led = |world: &Cluster| {
        let partitions = world.state.partitions().iter();
        partitions
            .filter(|partition| partition.primary == Some(two))
            .count()
    };
    let before = led(&world);
    assert!(before > 0);
    // The application of node 2 never acknowledges.
    world.slow = true;
    let at = world.wall();
    world
        .apply(&Command::SetIntent {
            node: two,
            intent: Some(Intent::Handover),
            force: false,
            promotions: Vec::new(),
            at,
            by: None,
        })
        .unwrap();
    world.run(Duration::from_millis(1_800));
    assert_eq!(led(&world), before);
    let copies = world.view(world.leader).copies;
    let shown = clusterkit_core::operation::operations(&world.state, None, &copies, world.wall());
    let blockers = shown.iter().flat_map(|operation| &operation.blockers);
    let waits = blockers.filter(|blocker| matches!(blocker, Blocker::WorkUnfinished { .. }));
    assert_eq!(waits.count(), before);
    world.run(Duration::from_millis(500));
    assert_eq!(led(&world), 0);
}

#[test]
fn an_admission_that_is_repeated_after_the_handover_does_not_restart_the_transfer() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.configure(ConfigChange {
        handover_deadline_ms: Some(10_000),
        ..ConfigChange::default()
    });
    world.start(&[(0, &[2, 3])]);
    let partition = world.state.partition(ZERO).unwrap();
    let repeated = Command::Admitted {
        node: RaftId(3),
        stages: vec![(
            ZERO,
            partition.stage_of(RaftId(3)).unwrap(),
            partition.epoch,
        )],
        at: AT,
    };
    world.sync(3);
    world.switch();
    let (_, stage) = open(&world).unwrap();
    answer(&mut world, 1, stage);
    assert_eq!(world.row(0), [2, 1]);
    assert!(told(&world.ok(repeated)).is_empty());
    world.switch();
    assert_eq!(world.row(0), [2, 3]);
}
