//! The primaries stay in the best of the configured zones that has an in-sync replica.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::config::{ConfigChange, WritePolicy};
use clusterkit_core::health::{Health, HealthReport};
use clusterkit_core::operation::unsettled;

use crate::cluster::Cluster;

const SETTLES: Duration = Duration::from_secs(3);

fn prefer(world: &mut Cluster, zones: &[&str]) {
    let mut policy = WritePolicy::default();
    policy.primary_zones = Some(zones.iter().map(ToString::to_string).collect());
    let change = ConfigChange::default();
    let at = world.wall();
    world
        .apply(&Command::UpdatePolicy {
            policy,
            change,
            at,
            by: None,
        })
        .unwrap();
    world.run(SETTLES);
}

/// Returns a cluster with a node for each letter, in the zone of that name. It prefers `b`, and
/// then `c`.
fn in_zones(letters: &str, factor: u32) -> Cluster {
    let mut world = Cluster::settled(letters.len().try_into().unwrap(), factor);
    for (number, letter) in (1..).zip(letters.chars()) {
        let node = world.nth(number);
        let zone = Some(letter.to_string().into());
        let at = world.wall();
        world
            .apply(&Command::UpdateNode {
                node,
                weight: None,
                zone,
                at,
                by: None,
            })
            .unwrap();
    }
    world.run(SETTLES);
    prefer(&mut world, &["b", " c "]);
    world
}

/// Returns the share of the primaries that each node has, in sixths.
fn sixths(world: &Cluster) -> Vec<usize> {
    let partitions = world.state.partitions();
    let led = |node| {
        partitions
            .iter()
            .filter(|partition| partition.primary == Some(node))
            .count()
    };
    Vec::from_iter(
        world
            .state
            .nodes()
            .map(|node| (6 * led(node.raft_id) + partitions.len() / 2) / partitions.len()),
    )
}

#[test]
fn primaries_fail_over_to_the_next_zone_and_come_back() {
    let mut world = in_zones("abcabc", 3);
    assert_eq!(
        (sixths(&world), unsettled(&world.state)),
        (vec![0, 3, 0, 0, 3, 0], None)
    );
    let home = [world.nth(2), world.nth(5)];
    home.iter().for_each(|node| world.kill(*node));
    world.run(SETTLES);
    assert_eq!(sixths(&world), [0, 0, 3, 0, 0, 3]);
    home.iter().for_each(|node| world.restart(*node));
    world.run(SETTLES);
    assert_eq!(
        (sixths(&world), unsettled(&world.state)),
        (vec![0, 3, 0, 0, 3, 0], None)
    );
    prefer(&mut world, &[]);
    world.check_settled();
}

#[test]
fn a_partition_without_a_replica_in_the_best_zone_uses_the_next_one() {
    let world = in_zones("abc", 2);
    assert_eq!(
        (sixths(&world), unsettled(&world.state)),
        (vec![0, 4, 2], None)
    );
}

#[test]
fn a_node_in_a_crash_loop_loses_the_preference_of_its_zone() {
    let mut world = in_zones("abc", 3);
    for expected in [[0, 6, 0], [0, 6, 0], [0, 6, 0], [0, 0, 6]] {
        world.restart(world.nth(2));
        world.run(SETTLES);
        assert_eq!(sixths(&world), expected);
    }
}

#[test]
fn primaries_return_to_their_zone_while_a_node_elsewhere_is_down() {
    let mut world = in_zones("cba", 3);
    world.kill(world.nth(3));
    world.run(Duration::from_secs(1));
    world.restart(world.nth(2));
    world.run(SETTLES);
    assert_eq!(sixths(&world), [0, 6, 0]);
}

#[test]
fn primaries_return_to_their_zone_while_a_full_node_stays_behind() {
    let mut world = in_zones("abc", 3);
    let full = world.nth(1);
    let report = HealthReport::new(Health::Unhealthy, "disk full").unwrap();
    world.reports.insert(full, (report, false));
    world.slow = true;
    world.restart(full);
    world.run(Duration::from_secs(1));
    world.lose(Some(full));
    world.hurry();
    world.restart(world.nth(2));
    world.run(SETTLES);
    assert!(
        world
            .state
            .partitions()
            .iter()
            .all(|partition| partition.is_behind(full))
    );
    assert_eq!(sixths(&world), [0, 6, 0]);
}
