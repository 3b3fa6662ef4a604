//! Tests of the coordinator on a virtual cluster. In the end all partitions must be placed,
//! balanced and in sync.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::config::{ClusterConfig, ConfigChange};
use clusterkit_core::coordinator::Coordinator;
use clusterkit_core::detector::{DetectorConfig, Heard};
use clusterkit_core::event::{Event, EventKind, LeaveReason};
use clusterkit_core::id::RaftId;
use clusterkit_core::lease::LeadershipProof;
use clusterkit_core::node::NodeStatus;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::{Instant, UnixMillis};
use proptest::prelude::*;

use crate::cluster::Cluster;
use crate::world::{AT, World, ids, join, spec};

#[test]
fn a_cluster_grows_loses_a_node_and_gets_it_back_without_copying_twice() {
    let mut world = Cluster::new(64);
    world.run(Duration::from_millis(500));
    world.check_settled();
    assert_eq!(world.copies, 0, "the first placement copies nothing");

    let two = world.join("node-2");
    let three = world.join("node-3");
    world.run(Duration::from_secs(1));
    world.check_settled();
    assert_eq!(
        world.copies, 128,
        "each copy is made once although two nodes joined"
    );

    world.processes.get_mut(&three).unwrap().up = false;
    world.run(Duration::from_secs(2));
    assert_eq!(world.state.node(three).unwrap().status, NodeStatus::Down);
    assert_eq!(
        world.copies, 128,
        "a down node is expected back: nothing is copied"
    );
    let led_by_down = world
        .state
        .partitions()
        .iter()
        .any(|p| p.primary == Some(three));
    assert!(!led_by_down, "its partitions failed over");

    world.restart(three);
    world.run(Duration::from_secs(1));
    world.check_settled();
    assert_eq!(
        world.copies, 192,
        "its own copies catch up, nothing else moves"
    );
    assert!(world.state.node(two).is_some());
}

#[test]
fn rule_04_a_node_that_stays_down_is_repaired_after_the_delay_and_not_before() {
    let mut world = Cluster::new(32);
    for id in ["node-2", "node-3", "node-4"] {
        world.join(id);
    }
    world.run(Duration::from_secs(1));
    let four = world.state.node_by_id("node-4").unwrap().raft_id;
    let home: Vec<bool> = world
        .state
        .partitions()
        .iter()
        .map(|p| p.is_member(four))
        .collect();
    let held = home.iter().filter(|member| **member).count();
    let before = world.copies;
    world.processes.get_mut(&four).unwrap().up = false;
    world.run(Duration::from_secs(4));
    assert_eq!(world.copies, before);
    world.run(Duration::from_secs(4));
    assert_eq!(
        world.copies - before,
        held,
        "each of its copies is replaced once"
    );
    assert!(world.state.node(four).unwrap().evicted);
    assert!(!world.state.holds_anything(four));
    world.check_settled();

    // The node returns and gets its old partitions again.
    let before = world.copies;
    world.restart(four);
    world.run(Duration::from_secs(2));
    world.check_settled();
    let again: Vec<bool> = world
        .state
        .partitions()
        .iter()
        .map(|p| p.is_member(four))
        .collect();
    assert_eq!(again, home, "the node gets its old partitions");
    assert_eq!(world.copies - before, held);
}

#[test]
fn after_a_restart_of_all_nodes_the_leader_marks_its_old_process_down_with_the_silent_nodes() {
    let world = World::placed(3, 2, &[1, 2, 3]);
    let known = world.state.node(RaftId(1)).unwrap().incarnation;
    let marked_down_by = |process| {
        let coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
        let mut coordinator = coordinator.with_process(process);
        let mut now = Instant::from_millis(1);
        coordinator.handle_leadership(Some(RaftId(1)), 2, now);
        let term = 2;
        let begun_at = now;
        coordinator.handle_proof(LeadershipProof { term, begun_at }, now);
        loop {
            let decision = coordinator.decide(&world.state, now, AT);
            for command in decision.commands {
                if let Command::MarkDown { nodes, .. } = command {
                    return nodes;
                }
            }
            assert!(now < Instant::from_millis(10_000), "no node is marked down");
            now = decision.next;
        }
    };
    assert_eq!(marked_down_by(known), ids(&[2, 3]));
    assert_eq!(marked_down_by(known.next(7)), ids(&[1, 2, 3]));
}

#[test]
fn a_leaving_node_is_removed_once_it_is_empty() {
    let mut world = Cluster::new(32);
    for id in ["node-2", "node-3", "node-4"] {
        world.join(id);
    }
    world.run(Duration::from_secs(1));
    let two = world.state.node_by_id("node-2").unwrap().raft_id;
    let at = world.wall();
    world
        .apply(&Command::Drain {
            node: two,
            on: true,
            leave: true,
            at,
            by: None,
        })
        .unwrap();
    world.run(Duration::from_secs(1));
    assert!(world.state.node(two).is_none());
    world.check_settled();
}

/// Returns a settled cluster with five nodes.
fn five() -> (Cluster, Vec<RaftId>) {
    let mut world = Cluster::new(32);
    let mut nodes = vec![RaftId::BOOTSTRAP];
    for number in 2..=5 {
        nodes.push(world.join(&format!("node-{number}")));
    }
    world.run(Duration::from_secs(3));
    world.check_settled();
    (world, nodes)
}

#[test]
fn a_leader_cut_off_from_one_node_cannot_remove_it() {
    let (mut world, nodes) = five();
    let leader = world.leader;
    let node = nodes[2];
    let epoch = world.state.epoch();
    world.cut.insert((leader, node));
    let cut_at = world.now;
    world.run(Duration::from_secs(60));
    // The topology is unchanged, and the new leader hears the node.
    assert_eq!(world.state.epoch(), epoch);
    let [(at, from, to)] = world.yielded[..] else {
        panic!("{:?}", world.yielded);
    };
    assert_eq!(from, leader);
    assert!(to != node && to == world.leader);
    let took = at.saturating_since(cut_at);
    assert!(took <= Duration::from_millis(1_450), "after {took:?}");
    world.check_settled();
}

#[test]
fn leaders_that_each_miss_a_node_hand_over_once_each_and_then_one_marks_nodes_down() {
    // Links are cut in a ring: no leader hears the next node.
    let (mut world, nodes) = five();
    for at in 0..nodes.len() {
        world.cut.insert((nodes[at], nodes[(at + 1) % nodes.len()]));
    }
    world.run(Duration::from_secs(120));
    let mut handed_over: Vec<RaftId> = world.yielded.iter().map(|&(_, from, _)| from).collect();
    handed_over.sort_unstable();
    let times = handed_over.len();
    handed_over.dedup();
    assert_eq!(handed_over.len(), times, "each once: {:?}", world.yielded);
    let down = world.state.nodes();
    let down = down.filter(|node| node.status == NodeStatus::Down).count();
    assert!((1..=2).contains(&down), "{down} are down");
}

#[test]
fn a_leader_with_one_other_node_marks_it_down_without_a_handover() {
    let mut world = Cluster::new(8);
    let other = world.join("node-2");
    world.run(Duration::from_secs(2));
    world.cut.insert((world.leader, other));
    world.run(Duration::from_secs(2));
    assert_eq!(world.state.node(other).unwrap().status, NodeStatus::Down);
    assert_eq!(world.yielded, []);
}

#[test]
fn a_node_that_never_became_active_is_removed_after_the_repair_delay() {
    let mut world = Cluster::new(32);
    for id in ["node-2", "node-3"] {
        world.join(id);
    }
    world.run(Duration::from_secs(1));
    let late = world.join("node-4");
    let lost = world.join("node-5");
    for node in [late, lost] {
        world.processes.get_mut(&node).unwrap().up = false;
    }
    // Both are marked down and get the same repair delay as any other node.
    world.run(Duration::from_secs(4));
    for node in [late, lost] {
        assert_eq!(world.state.node(node).unwrap().status, NodeStatus::Down);
    }
    world.restart(late);
    world.run(Duration::from_secs(4));
    assert_eq!(
        world.state.node(late).unwrap().status,
        NodeStatus::Active,
        "it came back in time"
    );
    assert!(world.state.node(lost).is_none());
    assert!(
        world.state.failed_while_joining(lost),
        "it may join again as a new node"
    );
    // The id and address of the removed node are free again.
    let again = world.join("node-5");
    world.run(Duration::from_secs(1));
    assert_eq!(world.state.node(again).unwrap().status, NodeStatus::Active);
    world.check_settled();
}

/// A change or fault in a random history.
#[derive(Clone, Copy, Debug)]
enum Act {
    Join,
    Kill(usize),
    Restart(usize),
    Pause(usize),
    Drain(usize, bool),
    Wait(u64),
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        Just(Act::Join),
        (0..8_usize).prop_map(Act::Kill),
        (0..8_usize).prop_map(Act::Restart),
        (0..8_usize).prop_map(Act::Pause),
        (0..8_usize, any::<bool>()).prop_map(|(i, on)| Act::Drain(i, on)),
        (0..8_u64).prop_map(Act::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn after_any_history_a_quiet_cluster_is_placed_balanced_and_in_sync(
        acts in prop::collection::vec(act(), 1..24),
    ) {
        let mut world = Cluster::new(16);
        let mut joined = 1;
        for act in acts {
            let others: Vec<RaftId> =
                world.processes.keys().copied().filter(|&id| id != RaftId::BOOTSTRAP).collect();
            let pick = |i: usize| others.get(i % others.len().max(1)).copied();
            match act {
                Act::Join if joined < 6 => {
                    joined += 1;
                    world.join(&format!("node-{joined}"));
                }
                Act::Join => {}
                Act::Kill(i) | Act::Pause(i) => {
                    if let Some(node) = pick(i) {
                        world.processes.get_mut(&node).unwrap().up = false;
                    }
                }
                Act::Restart(i) => {
                    if let Some(node) = pick(i) {
                        world.restart(node);
                    }
                }
                Act::Drain(i, on) => {
                    if let Some(node) = pick(i).filter(|&node| world.state.node(node).is_some()) {
                        let at = world.wall();
                        let _ = world.apply(&Command::Drain { node, on, leave: false, at,
                            by: None });
                    }
                }
                Act::Wait(ticks) => world.run(Duration::from_millis(200 * ticks)),
            }
        }
        // Some nodes continue as the same process, others restart. After that there are no faults.
        let all: Vec<RaftId> = world.processes.keys().copied().collect();
        for node in all {
            if !world.processes[&node].up {
                if node.0 % 2 == 0 {
                    world.resume(node);
                } else {
                    world.restart(node);
                }
            }
        }
        world.run(Duration::from_secs(60));
        world.forgive();
        world.check_settled();
    }
}

#[test]
fn the_limit_of_down_nodes_for_copying_can_change_at_any_time() {
    let mut world = Cluster::settled(5, 3);
    let before = world.copies;
    for id in ["node-4", "node-5"] {
        let node = world.id(id);
        world.processes.get_mut(&node).unwrap().up = false;
    }
    world.run(Duration::from_secs(20));
    assert_eq!(world.view(world.leader).protected, Some(true));
    assert_eq!(world.copies, before, "two of five are more than a third");
    let change = ConfigChange {
        max_down_permille: Some(800),
        ..ConfigChange::default()
    };
    let at = world.wall();
    let by = None;
    world
        .apply(&Command::UpdateConfig { change, at, by })
        .unwrap();
    world.run(Duration::from_secs(10));
    assert_eq!(world.view(world.leader).protected, Some(false));
    assert!(world.copies > before);
    world.check_settled();
}

#[test]
fn a_failover_changes_only_the_primaries_of_the_down_node() {
    let mut world = Cluster::new(60);
    for id in ["node-2", "node-3", "node-4", "node-5"] {
        world.join(id);
    }
    world.run(Duration::from_secs(1));
    world.check_settled();
    let before = world.state.partitions().clone();
    let three = world.state.node_by_id("node-3").unwrap().raft_id;
    world.processes.get_mut(&three).unwrap().up = false;
    world.run(Duration::from_secs(3));
    let mut primaries: BTreeMap<RaftId, usize> = BTreeMap::new();
    let mut orphans = 0;
    for (was, is) in before.iter().zip(world.state.partitions()) {
        let mut old: Vec<_> = was.members().collect();
        let mut new: Vec<_> = is.members().collect();
        old.sort_unstable();
        new.sort_unstable();
        assert_eq!(old, new, "the holders stay the same");
        if was.primary == Some(three) {
            orphans += 1;
            assert_ne!(is.primary, Some(three));
        } else {
            assert_eq!(is.primary, was.primary, "its primary is up");
        }
        *primaries
            .entry(is.primary.expect("every partition has a primary"))
            .or_default() += 1;
    }
    assert_eq!((orphans, primaries.len()), (12, 4));
    assert!(
        primaries.values().all(|&primaries| primaries == 15),
        "primaries are balanced: {primaries:?}"
    );
}

#[test]
fn rule_07_a_leader_change_alone_moves_nothing() {
    let mut world = Cluster::new(32);
    for id in ["node-2", "node-3", "node-4"] {
        world.join(id);
    }
    world.run(Duration::from_secs(1));
    let two = world.state.node_by_id("node-2").unwrap().raft_id;
    let settled = world.state.clone();
    for leader in [two, RaftId::BOOTSTRAP, two] {
        world.change_leader(leader);
        world.run(Duration::from_secs(20));
        assert_eq!(world.state.epoch(), settled.epoch());
        assert_eq!(world.state.partitions(), settled.partitions());
    }
    let (told, _) = world.state.events_after(settled.last_event());
    let is_lead = |event: &Arc<Event>| matches!(event.kind, EventKind::LeaderChanged { .. });
    assert!(told.len() == 3 && told.iter().all(is_lead), "{told:?}");
    // The same holds during a plan: the new leader continues the plan in the log.
    world.slow = true;
    world.join("node-5");
    world.run(Duration::from_secs(1));
    let plan = world.state.plan().unwrap().clone();
    let plans = world.plans;
    world.change_leader(RaftId::BOOTSTRAP);
    world.run(Duration::from_secs(5));
    assert_eq!((world.state.plan(), world.plans), (Some(&plan), plans));
    let copies = world.copies;
    world.hurry();
    world.run(Duration::from_secs(1));
    world.check_settled();
    assert_eq!(world.plans, plans, "no new plan was made");
    assert_eq!(world.copies, copies, "nothing was copied twice");
}

/// If such a node did not count, the first placement would wait forever.
#[test]
fn a_node_that_takes_no_data_counts_as_expected_node() {
    let mut world = Cluster::new(8);
    world.expect(2, 1);
    let two = world.join("node-2");
    let weightless = Command::UpdateNode {
        node: two,
        weight: Some(0),
        zone: None,
        at: world.wall(),
        by: None,
    };
    world.apply(&weightless).unwrap();
    world.run(Duration::from_secs(1));
    world.check_settled();
}

#[test]
fn the_first_placement_does_not_wait_for_a_removed_node() {
    let mut world = Cluster::new(8);
    world.expect(3, 1);
    let two = world.join("node-2");
    world.run(Duration::from_secs(1));
    world.apply(&remove(two, world.wall())).unwrap();
    world.run(Duration::from_secs(1));
    assert_eq!(world.plans, 0, "node-3 has not come yet");
    // A node that joins again under the same id is not an additional node.
    assert!(
        !world.state.failed_while_joining(two),
        "an operator removed it, so it may not join by itself"
    );
    let again = world.join("node-2");
    world.run(Duration::from_secs(1));
    assert_eq!(world.plans, 0, "node-3 has not come yet");
    world.apply(&remove(again, world.wall())).unwrap();
    world.join("node-3");
    world.run(Duration::from_secs(1));
    world.check_settled();
}

#[test]
fn the_first_placement_does_not_wait_for_a_node_removed_before_it_was_active() {
    let mut world = Cluster::new(8);
    world.expect(3, 1);
    world.join("node-2");
    let three = world.join("node-3");
    world.processes.get_mut(&three).unwrap().up = false;
    world.run(Duration::from_secs(1));
    assert!(world.state.was_never_active(three));
    assert_eq!(world.plans, 0, "node-3 may still become active");
    world.apply(&remove(three, world.wall())).unwrap();
    world.run(Duration::from_secs(1));
    world.check_settled();
    assert_eq!(world.plans, 1);
}

const fn remove(node: RaftId, at: UnixMillis) -> Command {
    Command::Remove {
        node,
        reason: LeaveReason::Removed,
        force: false,
        at,
        by: None,
    }
}

#[test]
fn nodes_that_start_together_are_placed_together_and_copy_nothing() {
    let mut world = Cluster::new(64);
    world.expect(1, 3);
    world.run(Duration::from_millis(500));
    assert_eq!(world.plans, 0, "two more nodes are expected");
    world.join("node-2");
    world.run(Duration::from_millis(500));
    world.join("node-3");
    world.run(Duration::from_secs(1));
    world.check_settled();
    assert_eq!((world.plans, world.copies), (1, 0));
}

#[test]
fn the_first_placement_waits_a_limited_time_for_nodes_that_never_join() {
    let mut world = Cluster::new(8);
    world.expect(1, 3);
    world.run(Duration::from_secs(3));
    assert_eq!(world.plans, 1);
    assert!(
        world
            .state
            .partitions()
            .iter()
            .all(|partition| partition.primary.is_some())
    );
}

#[test]
fn an_empty_partition_does_not_wait_for_a_node_that_is_down() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 12,
        replication_factor: 1,
        ..ClusterConfig::default()
    });
    world.expect(3, 1);
    let two = world.join("node-2");
    world.run(Duration::from_secs(1));
    world.processes.get_mut(&two).unwrap().up = false;
    world.run(Duration::from_secs(3));
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Down);
    assert_eq!(world.plans, 0, "the first placement waits for three nodes");
    world.join("node-3");
    // One down node out of two exceeded the limit on down nodes. One out of three does not, which
    // takes effect after a while.
    world.run(Duration::from_secs(15));
    let served = |world: &Cluster| {
        let partitions = world.state.partitions().iter();
        partitions
            .filter(|partition| partition.primary.is_some())
            .count()
    };
    assert_eq!(
        served(&world),
        12,
        "empty partitions need no copy and are placed at once"
    );
    assert_eq!(world.plans, 1, "the same plan is not repeated");
    world.restart(two);
    world.run(Duration::from_secs(2));
    world.check_settled();
}

#[test]
fn rule_06_the_most_urgent_moves_start_first_and_no_node_exceeds_its_copy_limit() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 48,
        replication_factor: 2,
        moves_in_flight: 6,
        moves_per_node: 2,
        repair_delay_ms: 1_000,
        ..ClusterConfig::default()
    });
    for id in ["node-2", "node-3", "node-4"] {
        world.join(id);
    }
    world.run(Duration::from_secs(2));
    world.check_settled();
    // One node is drained, one stays down and one joins: one plan covers all three.
    world.slow = true;
    let [two, three] = ["node-2", "node-3"].map(|id| world.state.node_by_id(id).unwrap().raft_id);
    world.processes.get_mut(&three).unwrap().up = false;
    world.run(Duration::from_secs(2));
    let at = world.wall();
    let drain = Command::Drain {
        node: two,
        on: true,
        leave: false,
        at,
        by: None,
    };
    world.apply(&drain).unwrap();
    let five = world.join("node-5");
    world.run(Duration::from_secs(2));
    assert!(world.state.node(three).unwrap().evicted);
    let plan = world.state.plan().expect("a plan is in force").clone();
    let lost = |world: &Cluster| {
        let rows = plan
            .targets
            .keys()
            .map(|&id| world.state.partition(id).unwrap());
        rows.filter(|partition| partition.is_member(three) && partition.joining().is_empty())
            .count()
    };
    let others = |world: &Cluster| {
        let rows = plan
            .targets
            .keys()
            .map(|&id| world.state.partition(id).unwrap());
        let moving = rows.filter(|partition| !partition.joining().is_empty());
        moving
            .filter(|partition| !partition.is_member(three))
            .count()
    };
    assert!(world.state.moves_in_flight() > 0);
    let crowded = world.state.moves_in_flight() < 6;
    assert!(
        lost(&world) == 0 || others(&world) == 0 || crowded,
        "repairs begin first"
    );
    for turn in 0.. {
        if world.state.plan().is_none() {
            break;
        }
        assert!(turn < 1_000, "the plan ends");
        world.finish(0);
        world.run(Duration::from_millis(50));
    }
    world.hurry();
    world.run(Duration::from_secs(2));
    world.check_settled();
    assert!(world.state.holds_anything(five) && !world.state.holds_anything(two));
}

#[test]
fn a_node_is_marked_down_only_when_its_lease_is_over() {
    let mut world = Cluster::new(12);
    let two = world.join("node-2");
    world.join("node-3");
    world.run(Duration::from_secs(3));
    assert!(world.view(two).lease.is_live(world.now));
    world.processes.get_mut(&two).unwrap().up = false;
    let stopped_at = world.now;
    let timing = DetectorConfig::default().lease_timing();
    while world.state.is_live(two) {
        world.run(Duration::from_millis(50));
        assert!(
            world.now < stopped_at + 3 * timing.wait(),
            "it must be marked down"
        );
    }
    assert!(!world.view(two).lease.is_live(world.now));
}

#[test]
fn a_leader_elected_while_it_was_joining_activates_itself() {
    let mut world = World::formed(1, 4, 1);
    let joined = world.ok(join(spec(2), None)).node;
    let mut coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
    let now = Instant::from_millis(10);
    coordinator.handle_leadership(joined, 2, now);
    let decision = coordinator.decide(&world.state, now, AT);
    let activate = Command::Activate {
        node: joined.unwrap(),
        at: AT,
    };
    assert!(decision.commands.contains(&activate), "{decision:?}");
}

/// Covers a leaving leader whose only other node has lost its disk, which the leader does not know
/// yet.
#[test]
fn a_leader_leaves_only_while_another_node_sends_heartbeats() {
    let mut world = World::formed(1, 4, 1);
    let other = world.ok(join(spec(2), None)).node.unwrap();
    let leader = RaftId::BOOTSTRAP;
    let leave = Command::Drain {
        node: leader,
        on: true,
        leave: true,
        at: AT,
        by: None,
    };
    world.ok(Command::Activate {
        node: other,
        at: AT,
    });
    world.ok(leave);
    let leaves =
        |command: &Command| matches!(command, Command::Remove { node, .. } if *node == leader);
    let mut coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
    let now = Instant::from_millis(10);
    coordinator.handle_leadership(Some(leader), 2, now);
    let decision = coordinator.decide(&world.state, now, AT);
    assert!(!decision.commands.iter().any(leaves), "{decision:?}");
    let incarnation = world.state.node(other).unwrap().incarnation;
    let heard = coordinator.handle_heartbeat(other, incarnation, world.state.applied(), now);
    assert_eq!(heard, Heard::Counted);
    let decision = coordinator.decide(&world.state, now, AT);
    assert!(decision.commands.iter().any(leaves), "{decision:?}");
}

#[test]
fn a_leader_that_skips_states_does_not_count_an_earlier_outage() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    let mut coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
    coordinator.handle_leadership(Some(RaftId(1)), 1, Instant::ZERO);
    let mut evicts = |state: &ClusterState, now: Duration| {
        let decision = coordinator.decide(state, Instant::ZERO + now, AT);
        let mut commands = decision.commands.iter();
        commands.any(|command| matches!(command, Command::Evict { .. }))
    };
    let delay = Duration::from_millis(world.state.config().repair_delay_ms);
    world.down(&[3]);
    assert!(!evicts(&world.state, Duration::ZERO));
    // The leader sees only the second outage.
    world.up(&[3]);
    world.ok(Command::MarkDown {
        nodes: ids(&[3]),
        promotions: Vec::new(),
        at: UnixMillis(AT.0 + 1_000),
    });
    assert!(!evicts(&world.state, delay));
    // The node went down for the second time, so the repair delay is longer.
    assert!(evicts(&world.state, delay * 3));
}

/// After a restart of all nodes, one node is still catching up and another starts late.
#[test]
fn too_few_replicas_shorten_the_repair_delay_only_if_another_node_can_take_one() {
    for (nodes, evicts_at_once) in [(3, false), (4, true)] {
        let mut world = World::placed(nodes, 4, &[1, 2, 3]);
        world.configure(ConfigChange {
            min_in_sync: Some(2),
            ..ConfigChange::default()
        });
        world.down(&[2]);
        world.up(&[2]);
        world.down(&[3]);
        let partition = world.state.partitions().iter().next().unwrap();
        assert_eq!(world.state.usable_replicas(partition), 1);
        let mut coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
        coordinator.handle_leadership(Some(RaftId(1)), 1, Instant::ZERO);
        let mut evicts = |now: Duration| {
            let decision = coordinator.decide(&world.state, Instant::ZERO + now, AT);
            let mut commands = decision.commands.iter();
            commands.any(|command| matches!(command, Command::Evict { .. }))
        };
        assert_eq!(evicts(Duration::ZERO), evicts_at_once, "{nodes} nodes");
        let delay = Duration::from_millis(world.state.config().repair_delay_ms);
        assert!(evicts(delay), "{nodes} nodes");
    }
}
