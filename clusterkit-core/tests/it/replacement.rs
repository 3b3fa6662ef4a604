//! Dead members are replaced without an operator: new nodes take their replicas, and the cluster
//! forgets them.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::coordinator::FORGET_DELAY;
use clusterkit_core::status::{Status, Votes};

use crate::cluster::Cluster;

/// Returns a settled cluster whose repair delay does not expire in these tests.
fn patient(nodes: u32) -> Cluster {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 36,
        ..ClusterConfig::default()
    });
    for number in 2..=nodes {
        world.join(&format!("node-{number}"));
    }
    world.run(Duration::from_secs(2));
    world
}

fn kill(world: &mut Cluster, nodes: &[u32]) {
    nodes.iter().for_each(|node| world.kill(world.nth(*node)));
    world.run(Duration::from_secs(3));
}

fn recommends_ephemeral(world: &Cluster) -> bool {
    let votes = Votes {
        standbys: Vec::new(),
        voters: Vec::new(),
        has_quorum: true,
    };
    let warnings = Status::of(&world.state, &votes, world.wall()).warnings;
    warnings
        .iter()
        .any(|warning| warning.contains("CLUSTERKIT_EPHEMERAL=true"))
}

#[test]
fn each_new_node_takes_the_replicas_of_one_dead_node_even_in_protected_mode() {
    let mut world = patient(5);
    let copies = world.copies;
    kill(&mut world, &[4, 5]);
    assert_eq!(world.copies, copies);
    assert!(!recommends_ephemeral(&world));

    world.join("new-1");
    world.run(Duration::from_secs(3));
    assert_eq!(world.state.nodes().filter(|node| node.evicted).count(), 1);
    assert!(recommends_ephemeral(&world));

    world.join("new-2");
    world.run(Duration::from_secs(3));
    world.check_settled();
}

#[test]
fn a_returning_node_whose_partitions_have_no_primary_replaces_nobody() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 3,
        replication_factor: 2,
        ..ClusterConfig::default()
    });
    for number in 2..=6 {
        world.join(&format!("node-{number}"));
    }
    world.run(Duration::from_secs(2));
    let partitions = world.state.partitions().iter();
    let rows = partitions.map(|partition| Vec::from_iter(partition.members()));
    let rows = Vec::from_iter(rows.filter(|row| !row.contains(&world.nth(1))));
    let stale = rows[0][0];
    let last_holder = rows[0][1];
    let other = rows[1][0];
    for node in [stale, last_holder, other] {
        world.kill(node);
        world.run(Duration::from_secs(3));
    }

    world.restart(stale);
    world.run(Duration::from_secs(3));
    assert!(world.state.is_live(stale));
    assert_eq!(world.state.nodes().filter(|node| node.evicted).count(), 0);
}

#[test]
fn a_crashed_ephemeral_node_is_repaired_at_once_and_then_forgotten() {
    let mut world = patient(4);
    let node = world.nth(4);
    world.report(node, |report| report.is_ephemeral = true);
    kill(&mut world, &[4]);
    assert!(!world.state.holds_anything(node));
    world.check_settled();
    world.run(Duration::from_secs(10));
    assert!(world.state.node(node).is_none());

    world.report(world.nth(3), |report| report.is_ephemeral = true);
    kill(&mut world, &[3]);
    world.run(Duration::from_secs(10));
    assert_eq!(world.state.nodes().len(), 2);
}

#[test]
fn a_dead_member_is_forgotten_after_the_delay_unless_three_voters_would_become_one() {
    let mut world = Cluster::settled(4, 2);
    kill(&mut world, &[4]);
    world.run(Duration::from_secs(10));
    kill(&mut world, &[3]);
    world.run(FORGET_DELAY.saturating_sub(Duration::from_secs(60)));
    assert_eq!(world.state.nodes().len(), 4);
    world.run(Duration::from_secs(120));
    assert!(world.state.node(world.nth(4)).is_none());
    assert!(world.state.may_join_again(world.nth(4)));
    assert_eq!(world.state.nodes().len(), 3);
}

#[test]
fn a_dead_member_holds_back_no_upgrade() {
    let mut world = Cluster::settled(4, 3);
    kill(&mut world, &[4]);
    world.run(Duration::from_secs(10));
    for node in 1..=3 {
        assert_eq!(world.state.nodes().len(), 4);
        world.report(world.nth(node), |report| {
            report.versions.insert("state".into(), 2);
        });
        world.run(Duration::from_secs(1));
    }
    assert_eq!(world.state.application_versions().get("state"), Some(&2));
}

#[test]
fn a_node_that_may_have_the_last_replica_on_its_disk_is_never_forgotten() {
    let mut world = Cluster::settled(4, 1);
    kill(&mut world, &[4]);
    world.join("new-1");
    world.run(FORGET_DELAY + Duration::from_secs(60));
    assert!(world.state.holds_anything(world.nth(4)));
}

#[test]
fn failures_in_turn_never_shrink_a_partition_below_min_in_sync() {
    let mut world = Cluster::with(ClusterConfig {
        partition_count: 12,
        min_in_sync: 2,
        repair_delay_ms: 5_000,
        ..ClusterConfig::default()
    });
    for number in 2..=4 {
        world.join(&format!("node-{number}"));
    }
    world
        .apply(&Command::EnforceMinInSync { at: world.wall() })
        .unwrap();
    world.run(Duration::from_secs(2));
    for node in [4, 3, 2] {
        kill(&mut world, &[node]);
        world.run(Duration::from_secs(30));
    }
    assert_eq!(world.state.nodes().filter(|node| node.evicted).count(), 2);
    assert!(
        world
            .state
            .partitions()
            .iter()
            .all(|partition| world.state.is_below_min_in_sync(partition))
    );
    world.join("new-1");
    world.run(Duration::from_secs(5));
    assert!(!world.state.holds_anything(world.nth(2)));
}
