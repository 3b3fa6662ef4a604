//! Tests of the published topology: the results of its lookups, its validation, and that lookups do
//! not allocate.

use std::assert_matches;
use std::hint::black_box;

use clusterkit_core::config::ConfigError;
use clusterkit_core::id::{Epoch, PartitionId, RaftId};
use clusterkit_core::node::NodeStatus;
use clusterkit_core::topology::{LookupError, Topology, TopologyParts};

use crate::world::World;

/// Returns a cluster with a move under way, one copy behind, and a partition without primary.
fn lively() -> World {
    let mut world = World::formed(4, 4, 3);
    world.plan(&[(0, &[1, 2, 3]), (1, &[2, 1]), (2, &[4]), (3, &[3, 4])]);
    world.down(&[4]);
    world.start(&[(1, &[3, 2])]);
    world
}

fn numbers<'a>(nodes: impl Iterator<Item = &'a clusterkit_core::node::Node>) -> Vec<u64> {
    nodes.map(|node| node.raft_id.0).collect()
}

/// Three blocks of the topology, whose rows change until their slots are compacted several times.
#[test]
fn a_topology_that_follows_a_large_table_equals_a_new_one() {
    let mut world = World::formed(4, 600, 3);
    let this = RaftId(2);
    let mut topology = world.state.topology(this);
    for turn in 0..40_u32 {
        let rows: [&[u64]; 3] = [&[1, 2, 3], &[4], &[2, 4]];
        let row = rows[turn as usize % rows.len()];
        let first = turn * 13 % 7;
        let step = 1 + turn % 5;
        let partitions = (first..600).step_by(step as usize);
        let plan: Vec<(u32, &[u64])> = partitions.map(|partition| (partition, row)).collect();
        let before = world.state.clone();
        world.plan(&plan);
        topology = world.state.topology_after(&before, &topology, this);
        assert_eq!(topology.parts(), world.state.topology(this).parts());
    }
    assert!(topology.location(PartitionId(600)).is_err());
}

#[test]
fn a_topology_agrees_with_the_state() {
    let world = lively();
    let topology = world.state.topology(RaftId(2));
    assert_eq!(topology.epoch(), world.state.epoch());
    assert_eq!(topology.partitions().len(), 4);
    for (id, partition) in world.state.partitions_by_id() {
        let primary = topology.primary(id).map(|node| node.raft_id);
        assert_eq!(primary, partition.primary);
        let ids = |nodes: &mut dyn Iterator<Item = RaftId>| -> Vec<u64> {
            nodes.map(|node| node.0).collect()
        };
        assert_eq!(numbers(topology.members(id)), ids(&mut partition.members()));
        assert_eq!(numbers(topology.in_sync(id)), ids(&mut partition.in_sync()));
        assert_eq!(
            topology.is_primary(id),
            partition.primary == Some(RaftId(2))
        );
        assert_eq!(
            topology.is_replica(id),
            partition.replicas.contains(&RaftId(2))
        );
        assert_eq!(topology.partition_epoch(id), partition.epoch);
        match topology.location(id) {
            Ok(found) => {
                assert_eq!(Some(found.primary.raft_id), partition.primary);
                assert_eq!(
                    numbers(found.replicas()),
                    ids(&mut partition.replicas.iter().copied())
                );
            }
            Err(error) => {
                let epoch = topology.epoch();
                assert_eq!(
                    error,
                    LookupError::NoPrimary {
                        partition: id,
                        epoch
                    }
                );
            }
        }
    }
    assert_eq!(numbers(topology.joining(PartitionId(1))), [3]);
    assert_eq!(numbers(topology.write_set(PartitionId(1))), [2, 1, 3]);
    assert_eq!(numbers(topology.write_set(PartitionId(3))), [3]);
    assert_eq!(topology.node("n4").unwrap().status, NodeStatus::Down);
    assert_eq!(topology.node("n9"), None);
    assert_eq!(topology.node_id().unwrap().as_str(), "n2");
    assert_matches!(
        topology.location(PartitionId(4)),
        Err(LookupError::NoSuchPartition { count: 4, .. })
    );
}

#[test]
fn a_topology_can_be_rebuilt_from_its_parts() {
    let parts = lively().state.topology(RaftId(1)).parts();
    let again = Topology::new(parts.clone()).unwrap();
    assert_eq!(again.parts(), parts);
    assert_eq!(again.node_id(), None, "a client is not a node");
    assert!(
        again
            .partitions()
            .all(|id| !again.is_primary(id) && !again.is_replica(id))
    );
}

#[test]
fn a_cluster_not_yet_formed_has_no_primary() {
    let topology = clusterkit_core::state::ClusterState::new().topology(RaftId(1));
    assert!(topology.locate(b"user:123").is_err());
    assert_eq!((topology.epoch(), topology.nodes().len()), (Epoch(0), 0));
}

#[test]
fn invalid_parts_are_refused() {
    let parts = lively().state.topology(RaftId(1)).parts();
    let check = |change: fn(&mut TopologyParts), field: &str| {
        let mut broken = parts.clone();
        change(&mut broken);
        let error: ConfigError = Topology::new(broken).unwrap_err();
        assert_eq!(error.field, field);
    };
    check(|parts| parts.rows.clear(), "partition_count");
    check(|parts| parts.nodes.reverse(), "nodes");
    check(|parts| parts.nodes[1] = parts.nodes[0].clone(), "nodes");
    check(
        |parts| parts.rows[0].primary = Some(RaftId(77)),
        "partition member",
    );
    check(
        |parts| parts.rows[0].joining.push(RaftId(77)),
        "partition member",
    );
    check(
        |parts| parts.rows[0].replicas = vec![RaftId(1); 300],
        "partition members",
    );
}

#[test]
fn a_lookup_allocates_nothing() {
    let topology = lively().state.topology(RaftId(1));
    let lookups = || {
        for number in 0..100_u32 {
            let key = number.to_be_bytes();
            let id = topology.partition(&key);
            black_box(
                topology
                    .locate(&key)
                    .map(|found| found.replicas().count())
                    .ok(),
            );
            black_box(topology.primary(id));
            black_box(topology.replicas(id).last());
            black_box((topology.is_primary(id), topology.is_replica(id)));
            black_box((topology.write_set(id).count(), topology.in_sync(id).count()));
            black_box((topology.node("n3"), topology.node_id(), topology.nodes()));
        }
    };
    let counted = allocation_counter::measure(lookups);
    assert_eq!(counted.count_total, 0);
    let proof = allocation_counter::measure(|| drop(black_box(Box::new(1))));
    assert_eq!(proof.count_total, 1, "the counter must see allocations");
}
