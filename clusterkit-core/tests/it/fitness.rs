//! Rules 4 and 5: an unhealthy node hands its primaries over without moving data, and a node that
//! goes down repeatedly has a longer repair delay.

use std::assert_matches;
use std::time::Duration;

use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::event::HealthStatus;
use clusterkit_core::health::{Health, HealthReport};
use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_core::node::NodeStatus;
use clusterkit_core::time::UnixMillis;

use crate::cluster::Cluster;
use crate::world::{AT, World};

fn report(world: &mut Cluster, node: RaftId, health: Health, reason: &str) {
    let report = HealthReport::new(health, reason).unwrap();
    world.reports.insert(node, (report, false));
}

fn primaries(world: &Cluster, node: RaftId) -> usize {
    let partitions = world.state.partitions().iter();
    partitions
        .filter(|partition| partition.primary == Some(node))
        .count()
}

#[test]
fn an_unhealthy_node_hands_its_primaries_over_without_moving_data_and_gets_them_back() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    let copies = world.copies;
    assert_eq!(primaries(&world, two), 9);
    report(&mut world, two, Health::Unhealthy, "disk is slow");
    world.run(Duration::from_millis(100));
    assert_eq!(primaries(&world, two), 0);
    for other in ["node-1", "node-3", "node-4"] {
        assert_eq!(primaries(&world, world.id(other)), 12, "evenly distributed");
    }
    let report = world.state.unhealthy_report(two).unwrap();
    assert_eq!(
        (report.health, &*report.reason),
        (Health::Unhealthy, "disk is slow")
    );
    let health = world.state.health();
    assert_eq!(
        (health.status, &health.unhealthy_nodes[..]),
        (HealthStatus::Degraded, &[two][..])
    );
    // Neither a plan nor another leader gives it primaries.
    world.change_leader(world.id("node-3"));
    world.join("node-5");
    world.run(Duration::from_secs(5));
    assert_eq!(primaries(&world, two), 0);
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Active);
    assert!(world.state.holds_anything(two), "it keeps its copies");
    assert!(world.copies < copies + 36, "only the joining node copied");

    let copies = world.copies;
    world.reports.remove(&two);
    world.run(Duration::from_secs(5));
    world.check_settled();
    assert_eq!(world.copies, copies);
    assert_eq!(world.state.unhealthy_report(two), None);
    assert_eq!(world.state.health().status, HealthStatus::Healthy);
}

#[test]
fn an_unhealthy_primary_stays_while_no_healthy_replica_is_in_sync() {
    let mut world = World::placed(3, 2, &[1, 2]);
    world.down(&[2]);
    let report = |node: u64| Command::SetHealth {
        node: RaftId(node),
        incarnation: Incarnation::first(0),
        report: HealthReport::new(Health::Unhealthy, "").unwrap(),
        promotions: Vec::new(),
        at: AT,
    };
    let epoch = world.state.epoch();
    world.ok(report(1));
    assert_eq!((world.row(0), world.state.epoch()), (vec![1, 2], epoch));
    // Another unhealthy node is not promoted either.
    let mut world = World::placed(2, 2, &[1, 2]);
    world.ok(report(2));
    world.ok(report(1));
    assert_eq!(world.row(0), [1, 2]);
}

#[test]
fn a_health_report_ends_with_its_process_and_a_late_one_is_refused() {
    let mut world = World::placed(2, 1, &[1, 2]);
    let report = Command::SetHealth {
        node: RaftId(1),
        incarnation: Incarnation::first(0),
        report: HealthReport::new(Health::Unhealthy, "").unwrap(),
        promotions: Vec::new(),
        at: AT,
    };
    world.ok(report.clone());
    assert_eq!(world.row(0), [2, 1]);
    world.restart(1);
    assert_eq!(world.state.unhealthy_report(RaftId(1)), None);
    let refused = world.refused(report);
    assert_matches!(refused, Rejected::StaleIncarnation { .. }, "{refused}");
}

#[test]
fn a_node_that_reports_down_is_marked_down_until_it_reports_healthy() {
    let mut world = Cluster::settled(4, 3);
    // A new leader marks no node down before one full lease has passed.
    world.run(Duration::from_secs(5));
    let two = world.id("node-2");
    report(&mut world, two, Health::Down, "fire");
    // Its lease has to end first.
    world.run(Duration::from_millis(1_200));
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Down);
    assert_eq!(primaries(&world, two), 0);
    world.run(Duration::from_secs(3));
    assert_eq!(
        world.state.node(two).unwrap().status,
        NodeStatus::Down,
        "it runs and still reports itself as down"
    );
    world.reports.remove(&two);
    world.run(Duration::from_secs(3));
    world.check_settled();
    assert_eq!(world.state.unhealthy_report(two), None);
}

#[test]
fn a_node_that_reports_delays_is_promoted_last() {
    let mut world = Cluster::settled(3, 3);
    let two = world.id("node-2");
    let three = world.id("node-3");
    world.reports.insert(three, (HealthReport::default(), true));
    world.run(Duration::from_secs(1));
    let before = primaries(&world, three);
    world.processes.get_mut(&two).unwrap().up = false;
    world.run(Duration::from_secs(2));
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Down);
    assert_eq!(
        primaries(&world, three),
        before,
        "node-1 takes over all partitions"
    );
}

#[test]
fn a_dead_node_is_marked_down_even_if_all_others_report_delays() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    world.processes.get_mut(&two).unwrap().up = false;
    for name in ["node-1", "node-3", "node-4"] {
        let node = world.id(name);
        world.reports.insert(node, (HealthReport::default(), true));
    }
    world.run(Duration::from_millis(1_600));
    assert!(
        world.state.is_live(two),
        "while nodes report delays, a silent node is marked down later"
    );
    world.run(Duration::from_millis(1_500));
    assert!(world.state.is_live(two), "the leader is late too");
    // This is the longest grace period that a leader allows when it is itself scheduled late.
    world.run(Duration::from_secs(5));
    assert_eq!(world.state.node(two).unwrap().status, NodeStatus::Down);
}

#[test]
fn each_fall_doubles_the_repair_delay_and_is_forgotten_after_a_while() {
    let mut world = World::placed(3, 1, &[1, 2]);
    let mut outage = |at_s: u64| {
        let at = UnixMillis(at_s * 1_000);
        world.ok(Command::MarkDown {
            nodes: vec![RaftId(3)],
            promotions: Vec::new(),
            at,
        });
        let node = world.state.node(RaftId(3)).unwrap();
        let delay = world.state.repair_delay(node).as_secs();
        world.up(&[3]);
        delay
    };
    let delays: Vec<u64> = [10, 20, 30, 40, 50, 60].map(&mut outage).into();
    assert_eq!(delays, [300, 600, 1_200, 2_400, 2_400, 2_400], "bounded");
    // One of six outages is forgotten every ten minutes: after forty minutes two are left, plus the
    // new one.
    assert_eq!(outage(60 + 4 * 600), 1_200);
    assert_eq!(outage(100_000), 300);
}

#[test]
fn a_flapping_node_is_promoted_last() {
    let mut world = World::placed(3, 1, &[1, 2, 3]);
    for _ in 0..2 {
        world.down(&[2]);
        world.up(&[2]);
        world.sync(2);
    }
    assert_eq!(world.row(0), [1, 2, 3]);
    world.down(&[1]);
    assert_eq!(
        world.row(0)[0],
        3,
        "node 2 is first in the row, but it went down twice"
    );
}

/// Lets `node` go down and return `times` times, so quickly that no outage is forgotten.
fn outage(world: &mut Cluster, node: RaftId, times: u32) {
    for _ in 0..times {
        world.processes.get_mut(&node).unwrap().up = false;
        world.run(Duration::from_secs(3));
        assert_eq!(world.state.node(node).unwrap().status, NodeStatus::Down);
        world.restart(node);
        world.run(Duration::from_secs(3));
    }
}

#[test]
fn rule_04_a_flapping_node_gets_fewer_primaries_until_its_falls_are_forgotten() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    let members = |world: &Cluster| {
        let rows = world.state.partitions().iter().map(|partition| {
            let mut row: Vec<RaftId> = partition.members().collect();
            row.sort_unstable();
            row
        });
        rows.collect::<Vec<_>>()
    };
    let before = members(&world);
    outage(&mut world, two, 1);
    assert_eq!(
        primaries(&world, two),
        9,
        "one outage does not count as flapping"
    );
    outage(&mut world, two, 1);
    // The node has half a share, and all shares add up to 3.5: 36 / 7 = 5.1.
    assert!(
        (5..=6).contains(&primaries(&world, two)),
        "{}",
        primaries(&world, two)
    );
    outage(&mut world, two, 1);
    // The node has a quarter of a share, and all shares add up to 3.25: 36 / 13 = 2.8.
    let thrice = primaries(&world, two);
    assert!((2..=3).contains(&thrice), "{thrice}");
    assert_eq!(members(&world), before, "no data moved");
    // Neither a new leader nor the passing of time causes a new plan before the outages are
    // forgotten.
    world.change_leader(world.id("node-3"));
    world.run(Duration::from_secs(5));
    let plans = world.plans;
    world.run(Duration::from_secs(19 * 60));
    assert_eq!((primaries(&world, two), world.plans), (thrice, plans));
    // One outage is forgotten. A plan made for another reason considers the remaining two.
    world.replan();
    world.run(Duration::from_secs(5));
    assert!((5..=6).contains(&primaries(&world, two)));
    let plans = world.plans;
    world.run(Duration::from_secs(60));
    assert_eq!((primaries(&world, two), world.plans), (9, plans + 1));
    world.check_settled();
    world.run(Duration::from_secs(20 * 60));
    assert_eq!(world.plans, plans + 1, "no further plan");
    assert_eq!(members(&world), before);
}

#[test]
fn when_all_nodes_flap_primaries_stay_evenly_distributed() {
    let mut world = Cluster::settled(3, 3);
    for name in ["node-2", "node-3"] {
        let node = world.id(name);
        outage(&mut world, node, 2);
    }
    let one = world.id("node-1");
    assert!(
        primaries(&world, one) >= 18,
        "the other nodes have half shares"
    );
    world.change_leader(world.id("node-2"));
    world.run(Duration::from_secs(5));
    outage(&mut world, one, 2);
    world.check_settled();
}

#[test]
fn a_flapping_node_takes_over_fewer_primaries_in_a_failover() {
    let mut world = Cluster::settled(4, 3);
    let [two, three, four] = ["node-2", "node-3", "node-4"].map(|name| world.id(name));
    outage(&mut world, two, 4);
    world.processes.get_mut(&three).unwrap().up = false;
    world.run(Duration::from_secs(3));
    assert_eq!(world.state.node(three).unwrap().status, NodeStatus::Down);
    // The node has an eighth of a share, and all shares add up to 2.125: 36 / 17 = 2.1.
    assert!(
        (2..=3).contains(&primaries(&world, two)),
        "{}",
        primaries(&world, two)
    );
    assert!(primaries(&world, four) > 15);
}
