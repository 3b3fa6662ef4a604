//! Replicas that have halted, because their build cannot apply an entry.

use std::time::Duration;

use clusterkit_core::adjust::may_stop;

use crate::cluster::Cluster;
use crate::world::remove;

/// The plan makes the halted node the primary of some partitions. That must not keep those
/// partitions from getting new replicas.
#[test]
fn a_new_node_gets_its_replicas_beside_a_halted_one() {
    let mut world = Cluster::settled(3, 3);
    let lost = world.id("node-2");
    let halted = world.id("node-3");
    let all = world.state.partitions_by_id().map(|(id, _)| id).collect();
    world.report(halted, |report| report.halted = all);
    let node = world.state.node(halted).unwrap().clone();
    world.apply(&remove(lost.0, true)).unwrap();
    world.join("node-4");

    world.run(Duration::from_secs(2));
    for (id, partition) in world.state.partitions_by_id() {
        assert_eq!(partition.in_sync().count(), 3, "partition {id}");
        assert_ne!(partition.primary, Some(halted), "partition {id}");
    }
    let answer = may_stop(&world.state, std::slice::from_ref(&node.id), &[]).unwrap();
    assert!(answer.is_yes(), "{answer}");
}
