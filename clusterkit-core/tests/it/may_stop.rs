//! [`may_stop`] tells an operator which risks there are if given nodes stop together.

use clusterkit_core::adjust::{MayStop, StopRisk, may_stop};
use clusterkit_core::command::Command;
use clusterkit_core::config::ConfigChange;
use clusterkit_core::id::{NodeId, PartitionId, RaftId};

use crate::world::{AT, World, ids};

fn ask(world: &World, nodes: &[u64], voters: &[u64]) -> MayStop {
    let named = nodes.iter().map(|node| NodeId::new(format!("n{node}")));
    let named: Vec<NodeId> = named.map(Result::unwrap).collect();
    may_stop(&world.state, &named, &ids(voters)).unwrap()
}

fn all(partitions: u32) -> Vec<PartitionId> {
    (0..partitions).map(PartitionId).collect()
}

#[test]
fn nodes_that_hold_the_last_live_copies_may_not_stop_together() {
    let mut world = World::placed(5, 12, &[1, 2, 3]);
    assert!(ask(&world, &[], &[]).is_yes());
    assert!(ask(&world, &[1, 2, 4, 5], &[]).is_yes());
    let all_three = ask(&world, &[3, 1, 2, 1], &[]);
    let lost = [StopRisk::NoCopy {
        partitions: all(12),
    }];
    assert_eq!(all_three.risks, lost);
    assert_eq!(
        all_three.to_string(),
        "no live in-sync replica would be left of 12 partitions (0, 1, 2, 3, 4, 5, 6, 7, ..)"
    );
    // Copies on down nodes do not count, nor do copies that are behind.
    world.down(&[3]);
    world.write();
    assert_eq!(ask(&world, &[1, 2], &[]).risks, lost);
    world.up(&[3]);
    assert_eq!(ask(&world, &[1, 2], &[]).risks, lost);
    assert!(ask(&world, &[3], &[]).is_yes(), "its copies are behind");
    world.sync(3);
    assert!(ask(&world, &[1, 2], &[]).is_yes());
    // A partition without live replicas is no reason against stopping nodes that have none of its
    // replicas.
    world.down(&[1, 2, 3]);
    assert!(ask(&world, &[1, 4], &[]).is_yes());
}

#[test]
fn nodes_may_not_stop_if_too_few_copies_in_sync_would_be_left() {
    let mut world = World::placed(4, 2, &[1, 2, 3]);
    world.configure(ConfigChange {
        min_in_sync: Some(2),
        ..ConfigChange::default()
    });
    assert!(ask(&world, &[2, 4], &[]).is_yes());
    let two = ask(&world, &[2, 3], &[]);
    let short = StopRisk::BelowMinInSync {
        partitions: all(2),
        min_in_sync: 2,
    };
    assert_eq!(two.risks, [short]);
    assert_eq!(
        two.to_string(),
        "fewer than 2 live in-sync replicas would be left of 2 partitions (0, 1)"
    );
    // Too few replicas are in sync already, but a node without in-sync replicas may still stop.
    world.down(&[2, 3]);
    assert!(ask(&world, &[3, 4], &[]).is_yes());
}

#[test]
fn nodes_may_not_stop_if_the_log_would_lose_its_majority() {
    let mut world = World::placed(5, 1, &[1, 2, 3]);
    let voters = [1, 4, 5];
    assert!(ask(&world, &[4], &voters).is_yes());
    let two = ask(&world, &[4, 5], &voters);
    let lost = StopRisk::NoMajority {
        voters: 3,
        live: 1,
        needed: 2,
    };
    assert_eq!(two.risks, [lost]);
    assert_eq!(
        two.to_string(),
        "1 of 3 voters would be left, a quorum needs 2"
    );
    world.down(&[5]);
    assert!(
        !ask(&world, &[4], &voters).is_yes(),
        "another voter is down"
    );
    assert!(
        ask(&world, &[2, 3], &voters).is_yes(),
        "they are not voters"
    );
    let all_nodes = ask(&world, &[1, 2, 3, 4, 5], &voters);
    assert_eq!(all_nodes.risks.len(), 2);
}

#[test]
fn an_unknown_node_is_refused_by_name() {
    let world = World::placed(3, 1, &[1, 2, 3]);
    let nodes = ["n1", "n9"].map(|id| NodeId::new(id).unwrap());
    let refused = may_stop(&world.state, &nodes, &[]).unwrap_err();
    assert_eq!(refused.node, nodes[1]);
    assert_eq!(refused.to_string(), "no member is called `n9`");
}

#[test]
fn a_reserved_stop_counts_against_the_next_one_until_the_node_has_restarted() {
    let reserve = |node: u64| Command::ReserveStop {
        node: RaftId(node),
        ttl_ms: 60_000,
        voters: ids(&[1, 2, 3]),
        promotions: Vec::new(),
        at: AT,
        by: None,
    };
    let mut world = World::placed(3, 2, &[1, 2, 3]);
    world.ok(reserve(1));
    world.ok(reserve(1));
    assert!(!ask(&world, &[2], &[1, 2, 3]).is_yes());
    assert_eq!(
        world.refused(reserve(2)).to_string(),
        "node `n2` may not stop now: 1 of 3 voters would be left, a quorum needs 2"
    );
    world.restart(1);
    world.sync(1);
    world.ok(reserve(2));
}
