//! What a node tells its platform: whether it has its data, and when it may stop.

use std::assert_matches;
use std::time::Duration;

use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_core::command::Command;
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::id::{NodeId, PartitionId, RaftId};
use clusterkit_core::intent::Intent;
use clusterkit_core::partition::Partition;
use clusterkit_core::platform::{
    DesiredSize, Prestop, STOP_REQUEST_TTL, StopFacts, outdated, prestop, unsynced,
};
use clusterkit_core::status::{Status, Votes};

use crate::cluster::{Cluster, drain};

fn voters(world: &Cluster) -> [RaftId; 3] {
    [1, 2, 3].map(|number| world.nth(number))
}

fn request_stop(world: &mut Cluster, node: u32) {
    let until = world.wall() + STOP_REQUEST_TTL;
    world.report(world.nth(node), |report| report.stop_request = Some(until));
}

fn step(world: &Cluster, node: u32) -> Prestop {
    let facts = StopFacts {
        voters: &voters(world),
        ..StopFacts::default()
    };
    prestop(&world.state, world.nth(node), facts, world.wall())
}

/// Returns the step of `node` in a StatefulSet that goes from five nodes to `size`.
fn step_towards(world: &Cluster, node: u32, size: u32) -> Prestop {
    let surplus = (size + 1..=5).map(|number| NodeId::new(format!("node-{number}")).unwrap());
    let desired = DesiredSize {
        nodes: size,
        surplus: surplus.collect(),
    };
    let facts = StopFacts {
        desired: Some(&desired),
        ..StopFacts::default()
    };
    prestop(&world.state, world.nth(node), facts, world.wall())
}

/// Takes `node` through the steps of an ordinary restart, until its process has ended.
fn stop(world: &mut Cluster, node: u32) {
    request_stop(world, node);
    let Prestop::Reserve { ttl_ms, force } = step(world, node) else {
        panic!("{:?}", step(world, node));
    };
    assert!(!force);
    let command = Command::SetIntent {
        node: world.nth(node),
        intent: Some(Intent::Restart { ttl_ms }),
        force,
        promotions: Vec::new(),
        at: world.wall(),
        by: None,
    };
    world.apply(&command).unwrap();
    assert_eq!(step(world, node), Prestop::Stop);
    world.kill(world.nth(node));
    world.run(Duration::from_secs(2));
}

#[test]
fn one_stop_copies_nothing_and_the_next_waits_until_that_node_is_in_sync() {
    let mut world = Cluster::settled(3, 3);
    let copies = world.copies;
    stop(&mut world, 3);
    assert_eq!(world.copies, copies);

    request_stop(&mut world, 2);
    assert_matches!(step(&world, 2), Prestop::Wait(_));
    world.restart(world.nth(3));
    world.run(Duration::from_secs(1));
    assert_matches!(step(&world, 2), Prestop::Reserve { force: false, .. });
}

#[test]
fn nodes_that_the_cluster_cannot_spare_together_leave() {
    let mut world = Cluster::settled(7, 3);
    (4..=7).for_each(|node| request_stop(&mut world, node));
    for node in 4..=7 {
        assert_eq!(step(&world, node), Prestop::Leave(vec![world.nth(node)]));
        drain(&mut world, &format!("node-{node}"), true);
        assert_matches!(step(&world, node), Prestop::Wait(_));
    }
    world.run(Duration::from_secs(2));
    (4..=7).for_each(|node| assert_eq!(step(&world, node), Prestop::Stop));
    assert_eq!(world.state.nodes().len(), 3);
    world.check_settled();
}

#[test]
fn a_scale_in_of_one_node_at_a_time_also_ends_the_node_that_stopped_first() {
    let mut world = Cluster::settled(5, 3);
    stop(&mut world, 5);
    request_stop(&mut world, 4);
    assert_eq!(step(&world, 4), Prestop::Leave(vec![world.nth(4)]));
    drain(&mut world, "node-4", true);
    assert_eq!(step(&world, 4), Prestop::Leave(vec![world.nth(5)]));
    drain(&mut world, "node-5", true);
    world.run(Duration::from_secs(2));
    assert_eq!(world.state.nodes().len(), 3);
    world.check_settled();
    assert!(world.state.may_join_again(world.nth(5)));
}

#[test]
fn a_leaving_leader_hands_the_leadership_over_while_it_is_still_a_member() {
    let mut world = Cluster::settled(3, 3);
    world.slow = true;
    let leader = drain(&mut world, "node-1", true);
    world.run(Duration::from_secs(1));
    assert!(world.state.node(leader).is_some());
    assert_ne!(world.leader, leader);
}

#[test]
fn a_new_node_with_a_full_disk_does_not_block_a_leave() {
    let mut world = Cluster::settled(4, 3);
    world.slow = true;
    let full = world.join("node-5");
    let leaving = drain(&mut world, "node-4", true);
    world.run(Duration::from_secs(1));
    world.lose(Some(full));
    let nodes = vec![full];
    let at = world.wall();
    world.apply(&Command::SetNearlyFull { nodes, at }).unwrap();
    world.hurry();
    world.run(Duration::from_secs(3));
    assert!(world.state.node(leaving).is_none());
    assert!(!world.state.holds_anything(full));
}

#[test]
fn with_the_desired_size_only_the_surplus_leaves_and_a_restart_waits_for_it() {
    let mut world = Cluster::settled(5, 3);
    (4..=5).for_each(|node| request_stop(&mut world, node));
    assert_eq!(step_towards(&world, 5, 0), Prestop::Stop);
    assert_matches!(step_towards(&world, 5, 5), Prestop::Reserve { .. });

    (1..=3).for_each(|node| request_stop(&mut world, node));
    let surplus = Vec::from_iter((2..=5).map(|node| world.nth(node)));
    assert_eq!(step_towards(&world, 1, 1), Prestop::Leave(surplus));
    for node in 2..=5 {
        drain(&mut world, &format!("node-{node}"), true);
    }
    assert!((1..=5).all(|node| matches!(step_towards(&world, node, 1), Prestop::Wait(_))));
    world.run(Duration::from_secs(3));
    assert_eq!(world.state.nodes().len(), 1);
    assert_eq!(step_towards(&world, 1, 1), Prestop::Stop);
}

#[test]
fn a_size_of_zero_lets_no_node_stop_with_its_data_while_others_stay() {
    let mut world = Cluster::settled(5, 3);
    let desired = DesiredSize {
        nodes: 0,
        surplus: Vec::new(),
    };
    let facts = StopFacts {
        is_ephemeral: true,
        desired: Some(&desired),
        ..StopFacts::default()
    };
    let step = |world: &Cluster| prestop(&world.state, world.nth(1), facts, world.wall());
    (1..=3).for_each(|node| request_stop(&mut world, node));
    assert_eq!(step(&world), Prestop::Leave(vec![world.nth(1)]));
    (4..=5).for_each(|node| request_stop(&mut world, node));
    assert_eq!(step(&world), Prestop::Stop);
}

#[test]
fn under_a_deadline_the_partitions_with_the_fewest_replicas_that_stay_move_first() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 36,
        replication_factor: 2,
        moves_in_flight: 1,
        ..ClusterConfig::default()
    });
    for number in 2..=5 {
        world.join(&format!("node-{number}"));
    }
    world.run(Duration::from_secs(10));
    world.slow = true;
    let leavers = [4, 5].map(|number| {
        request_stop(&mut world, number);
        drain(&mut world, &format!("node-{number}"), true)
    });
    let is_endangered =
        |partition: &&Partition| partition.members().all(|node| leavers.contains(&node));
    let count = world
        .state
        .partitions()
        .iter()
        .filter(is_endangered)
        .count();
    assert!(count > 1);
    world.run(Duration::from_secs(1));
    let moving = world
        .state
        .partitions()
        .iter()
        .filter(|partition| !partition.joining().is_empty());
    assert_eq!(
        Vec::from_iter(moving.map(|partition| is_endangered(&partition))),
        [true]
    );
}

#[test]
fn a_node_that_had_joined_long_before_a_failure_replaces_nobody() {
    let mut world = Cluster::settled(3, 3);
    world.slow = true;
    world.join("node-4");
    world.run(Duration::from_secs(7));
    world.kill(world.nth(3));
    world.run(Duration::from_secs(3));
    let failed = world.state.node(world.nth(3)).unwrap();
    assert!(!failed.status.is_live() && !failed.evicted);
}

#[test]
fn when_all_stop_only_ephemeral_nodes_that_expect_a_successor_wait() {
    let mut world = Cluster::settled(3, 3);
    (1..=3).for_each(|node| request_stop(&mut world, node));
    for node in voters(&world) {
        for (is_ephemeral, expects_successor) in [(false, true), (true, false), (true, true)] {
            let facts = StopFacts {
                is_ephemeral,
                expects_successor,
                ..StopFacts::default()
            };
            let step = prestop(&world.state, node, facts, world.wall());
            assert_eq!(step == Prestop::Stop, !(is_ephemeral && expects_successor));
        }
    }
    // The stop requests of the other nodes have expired, which means that those nodes were left
    // running.
    world.run(STOP_REQUEST_TTL + Duration::from_secs(1));
    assert_matches!(step(&world, 1), Prestop::Reserve { .. });
}

#[test]
fn the_last_node_of_a_rollback_does_not_wait_for_halted_replicas() {
    let mut world = Cluster::settled(3, 3);
    for node in [world.nth(2), world.nth(3)] {
        let all = world.state.partitions_by_id().map(|(id, _)| id).collect();
        world.report(node, |report| report.halted = all);
    }
    request_stop(&mut world, 1);
    assert_matches!(step(&world, 1), Prestop::Reserve { force: true, .. });
}

#[test]
fn a_halted_replica_stops_a_rollout_only_if_that_replaces_the_disks() {
    for is_ephemeral in [false, true] {
        let mut world = Cluster::settled(3, 3);
        let node = world.nth(3);
        world.report(node, |report| {
            report.is_ephemeral = is_ephemeral;
            report.halted.insert(PartitionId(0));
        });
        let reason = unsynced(&world.state, node, world.wall()).unwrap_or_default();
        assert_eq!(reason.contains("has halted 1 replica"), is_ephemeral);
        world.report(node, |report| report.halted.clear());
        world.run(Duration::from_secs(1));
        assert_eq!(unsynced(&world.state, node, world.wall()), None);
    }
}

#[test]
fn a_new_node_is_in_sync_when_it_has_all_its_replicas() {
    let mut world = Cluster::settled(3, 3);
    world.slow = true;
    let new = world.join("node-4");
    for _ in 0..20 {
        world.run(Duration::from_millis(50));
        assert!(unsynced(&world.state, new, world.wall()).is_some());
    }
    assert_eq!(unsynced(&world.state, world.nth(1), world.wall()), None);
    world.hurry();
    world.run(Duration::from_secs(1));
    assert_eq!(unsynced(&world.state, new, world.wall()), None);
}

#[test]
fn a_restarted_node_waits_for_its_replicas_but_not_for_a_dead_member() {
    let mut world = Cluster::settled(5, 3);
    let dead = world.nth(5);
    let restarted = world.nth(4);
    world.kill(dead);
    world.kill(restarted);
    world.run(Duration::from_secs(2));
    world.slow = true;
    world.restart(restarted);
    assert!(unsynced(&world.state, restarted, world.wall()).is_some());
    world.hurry();
    world.run(Duration::from_millis(500));
    assert!(!world.state.is_live(dead));
    assert_eq!(unsynced(&world.state, restarted, world.wall()), None);
}

#[test]
fn a_restart_changes_only_the_primaries_of_the_restarted_node() {
    let primaries = |world: &Cluster| {
        Vec::from_iter(
            world
                .state
                .partitions()
                .iter()
                .map(|partition| partition.primary),
        )
    };
    for count in [3, 4, 5] {
        let mut world = Cluster::settled(count, 3);
        let before = primaries(&world);
        for node in 2..=count {
            stop(&mut world, node);
            world.restart(world.nth(node));
            world.run(Duration::from_secs(2));
            assert_eq!(primaries(&world), before, "node {node} of {count}");
        }
    }
}

#[test]
fn a_late_halt_stops_the_rollout_only_on_a_node_that_is_newer_than_the_writer() {
    for (number, is_stopped) in [(1, false), (3, true)] {
        let mut world = Cluster::settled(3, 3);
        let node = world.nth(number);
        let at = world.wall();
        let all = world.state.partitions_by_id().map(|(id, _)| id).collect();
        world.report(node, |report| {
            (report.is_ephemeral, report.halted) = (true, all)
        });
        let alarms = vec![Alarm::new(AlarmKind::ReplicaHalted, "halted", 1, at)];
        let incarnation = world.state.node(node).unwrap().incarnation;
        world
            .apply(&Command::SetAlarms {
                node,
                incarnation,
                alarms,
                at,
            })
            .unwrap();
        assert_eq!(outdated(&world.state, node).is_some(), is_stopped);
    }
}

#[test]
fn replicas_spread_over_machines_and_the_status_names_a_crowded_one() {
    let mut world = Cluster::settled(4, 3);
    for (node, machine) in (1..).zip(["a", "a", "b", "c"]) {
        world.report(world.nth(node), |report| {
            report.machine = Some(machine.into())
        });
    }
    let warnings = |world: &Cluster, voters: [u32; 3]| {
        let voters = voters.map(|node| world.nth(node)).into();
        let votes = Votes {
            voters,
            has_quorum: true,
            ..Votes::default()
        };
        Status::of(&world.state, &votes, world.wall())
            .warnings
            .join("; ")
    };
    let crowded = "the machine a runs node-1, node-2, and so has most of the";
    assert!(warnings(&world, [2, 3, 4]).contains(&format!("{crowded} replicas")));
    world.run(Duration::from_secs(3));
    assert!(!warnings(&world, [2, 3, 4]).contains("machine"));
    assert!(warnings(&world, [1, 2, 3]).contains(&format!("{crowded} voters")));

    let basis = world.state.plan_basis();
    stop(&mut world, 2);
    world.restart(world.nth(2));
    assert_eq!(world.state.plan_basis(), basis, "a restart moves no data");
}

#[test]
fn the_last_replica_that_applies_entries_stays_and_the_status_says_so() {
    let mut world = Cluster::settled(3, 3);
    for node in [world.nth(1), world.nth(2)] {
        world.report(node, |report| report.halted = [PartitionId(0)].into());
    }
    let canary = drain(&mut world, "node-3", true);
    world.run(Duration::from_secs(3));
    assert_eq!(world.state.partitions()[0].primary, Some(canary));
    let votes = Votes {
        has_quorum: true,
        ..Votes::default()
    };
    let status = Status::of(&world.state, &votes, world.wall());
    assert!(
        status.warnings.join("; ").contains("node-3 cannot leave"),
        "{status:?}"
    );
    assert_eq!(status.may_fail, 0);

    world.report(world.nth(1), |report| report.halted.clear());
    world.run(Duration::from_secs(3));
    assert!(world.state.node(canary).is_none());
}
