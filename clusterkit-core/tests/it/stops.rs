//! A node whose process announces its stop hands its primaries over and is expected back.

use std::assert_matches;
use std::time::Duration;

use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::coordinator::promotions_without;
use clusterkit_core::event::{EventKind, LeaveReason, NodeLeft};
use clusterkit_core::id::RaftId;
use clusterkit_core::member::departure::{Step, next_step};
use clusterkit_core::node::NodeStatus;
use clusterkit_core::placement::MinimalMove;

use crate::cluster::Cluster;

/// Returns the stop and goodbye commands of the current process of `node`.
fn stop_commands(world: &Cluster, node: RaftId) -> [Command; 2] {
    let incarnation = world.state.node(node).unwrap().incarnation;
    let at = world.wall();
    let promotions = promotions_without(&MinimalMove::default(), &world.state, node, at);
    [
        Command::Stop {
            node,
            incarnation,
            promotions: promotions.clone(),
            at,
        },
        Command::Goodbye {
            node,
            incarnation,
            promotions,
            at,
        },
    ]
}

/// Stops the process of `node` as an embedding node does. Returns the steps, without repetitions.
fn stop(world: &mut Cluster, node: RaftId) -> Vec<Step> {
    let mut steps = Vec::new();
    loop {
        let incarnation = world.state.node(node).unwrap().incarnation;
        let step = next_step(&world.state, node, incarnation, world.leader == node, false);
        let [stop, goodbye] = stop_commands(world, node);
        match step {
            Step::Announce => drop(world.apply(&stop).unwrap()),
            Step::AwaitSuccessors | Step::AwaitLeader => world.run(Duration::from_millis(50)),
            Step::SayGoodbye => drop(world.apply(&goodbye).unwrap()),
            Step::End => {
                world.processes.get_mut(&node).unwrap().up = false;
                return steps;
            }
        }
        if steps.last() != Some(&step) {
            steps.push(step);
        }
    }
}

/// Returns the members of all partitions, and the number of partitions of which `node` is primary.
fn held(world: &Cluster, node: RaftId) -> (Vec<Vec<RaftId>>, usize) {
    let rows = world.state.partitions().iter().map(|partition| {
        let mut row: Vec<RaftId> = partition.members().collect();
        row.sort_unstable();
        row
    });
    let owned = world.state.partitions().iter();
    let owned = owned.filter(|partition| partition.primary == Some(node));
    (rows.collect(), owned.count())
}

#[test]
fn rule_16_a_stopping_node_is_replaced_at_once_and_gets_its_primaries_back() {
    let mut world = Cluster::settled(4, 3);
    let one = world.id("node-1");
    let two = world.id("node-2");
    let (members, share) = held(&world, two);
    let before = world.state.last_event();
    let plans = world.plans;
    let begun = world.now;
    assert_eq!(stop(&mut world, two), [Step::Announce, Step::SayGoodbye]);
    assert_eq!(world.now, begun, "no step waits for a timeout");
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Down);
    assert_eq!(held(&world, two), (members.clone(), 0));
    let (events, _) = world.state.events_after(before);
    let left = events.iter().find_map(|event| match &event.kind {
        EventKind::NodeLeft(NodeLeft { node, reason, .. }) => Some((*node, *reason)),
        _ => None,
    });
    assert_eq!(left, Some((two, LeaveReason::Stopped)));

    world.run(Duration::from_secs(3));
    world.restart(two);
    world.run(Duration::from_secs(3));
    world.check_settled();
    assert_eq!(held(&world, two), (members.clone(), share), "no data moved");
    assert_eq!(world.state.outages(two), None);
    assert_eq!(
        world.plans,
        plans + 1,
        "one plan gives the node its primaries back"
    );

    // When the leader stops, another node becomes leader and no partition lacks a primary.
    let steps = [Step::Announce, Step::AwaitLeader, Step::SayGoodbye];
    assert_eq!(stop(&mut world, one), steps);
    assert_ne!(world.leader, one);
    world.restart(one);
    world.run(Duration::from_secs(5));
    world.check_settled();
    assert_eq!(held(&world, two), (members, share));
}

#[test]
fn rule_16_stop_commands_of_an_earlier_process_are_refused() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    let late = stop_commands(&world, two);
    // The node restarts before the commands arrive.
    world.restart(two);
    world.run(Duration::from_secs(5));
    let before = world.state.clone();
    for command in &late {
        let refused = world.apply(command).unwrap_err();
        assert_matches!(refused, Rejected::StaleIncarnation { .. }, "{refused}");
    }
    assert!(world.state.is_live(two) && !world.state.is_stopping(two));
    assert_eq!(world.state.partitions(), before.partitions());
}

#[test]
fn rule_16_late_reports_do_not_mark_a_node_up_after_its_goodbye() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    stop(&mut world, two);
    // Late reports of the stopped process arrive.
    world.processes.get_mut(&two).unwrap().up = true;
    world.run(Duration::from_secs(2));
    let at = world.wall();
    let nodes = vec![two];
    world.apply(&Command::MarkUp { nodes, at }).unwrap();
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Down);
}

#[test]
fn rule_16_min_in_sync_does_not_shorten_the_repair_delay_of_stopped_nodes() {
    // With two of seven nodes down the cluster still copies data.
    let mut world = Cluster::settled(7, 3);
    let change = ConfigChange {
        min_in_sync: Some(2),
        ..ConfigChange::default()
    };
    let at = world.wall();
    world
        .apply(&Command::UpdateConfig {
            change,
            at,
            by: None,
        })
        .unwrap();
    let copies = world.copies;
    let [two, three] = ["node-2", "node-3"].map(|name| world.id(name));
    stop(&mut world, two);
    stop(&mut world, three);
    // Some partitions have one copy left, fewer than `min_in_sync`.
    world.run(Duration::from_secs(4));
    assert_eq!(world.copies, copies, "within the repair delay of 5 s");
    world.run(Duration::from_secs(10));
    assert!(world.copies > copies, "the repair delay has passed");
}

#[test]
fn rule_16_no_node_waits_for_a_successor_when_all_nodes_stop() {
    let mut world = Cluster::settled(3, 3);
    let nodes = ["node-2", "node-3", "node-1"].map(|name| world.id(name));
    // All nodes stop at the same time. Each hands over to nodes that have not announced their stop
    // yet.
    for node in nodes {
        let [stop, _] = stop_commands(&world, node);
        world.apply(&stop).unwrap();
    }
    for node in nodes {
        assert_eq!(stop(&mut world, node), [], "node {node}");
    }
    for node in nodes {
        world.restart(node);
    }
    world.run(Duration::from_secs(5));
    world.check_settled();
}

#[test]
fn a_leader_stays_although_an_earlier_process_of_its_node_announced_a_stop() {
    for restarted in [false, true] {
        let mut world = Cluster::settled(3, 2);
        let leader = world.leader;
        let [stop, _] = stop_commands(&world, leader);
        world.apply(&stop).unwrap();
        world.change_leader(leader);
        if restarted {
            world.boot_again(leader);
        }
        world.run(Duration::from_secs(1));
        assert_eq!(world.yielded.is_empty(), restarted, "{:?}", world.yielded);
    }
}
