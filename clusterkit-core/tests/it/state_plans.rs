//! A plan leads from the current rows to its target rows: with random rows, in parts, with
//! cancelled moves, and after a node failed.

use clusterkit_core::command::Command;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::partition::Stage;
use proptest::prelude::*;

use crate::world::{AT, World, ids, remove};

const NODES: u64 = 6;
const PARTITIONS: u32 = 8;

/// Returns one row per seed: `width` distinct nodes of `nodes`.
fn rows(nodes: u64, width: u8, seeds: &[u64]) -> Vec<Vec<u64>> {
    let row = |seed: &u64| {
        let mut left: Vec<u64> = (1..=nodes).collect();
        let mut seed = *seed;
        let mut row = Vec::new();
        for _ in 0..u64::from(width).min(nodes) {
            let len = left.len() as u64;
            row.push(left.remove(usize::try_from(seed % len).unwrap()));
            seed /= len;
        }
        row
    };
    seeds.iter().map(row).collect()
}

fn targets(rows: &[Vec<u64>]) -> Vec<(u32, &[u64])> {
    (0..).zip(rows.iter().map(Vec::as_slice)).collect()
}

/// Asserts that every partition has the primary and the members of its row, all in sync.
fn assert_reached(world: &World, wanted: &[Vec<u64>]) {
    for (id, wanted) in (0..).zip(wanted) {
        let mut found = world.row(id);
        assert_eq!(found[0], wanted[0], "primary of {id}");
        let mut wanted = wanted.clone();
        found[1..].sort_unstable();
        wanted[1..].sort_unstable();
        assert_eq!(found, wanted, "members of {id}");
        assert!(world.behind(id).is_empty());
    }
    assert!(world.state.plan().is_none());
}

/// Runs the active plan until its moves are done. The partitions in the bit mask `first` start
/// first.
fn execute_plan(world: &mut World, first: u8) {
    for round in 0..4 {
        let Some(plan) = world.state.plan() else {
            break;
        };
        let chosen = plan.targets.keys().copied();
        let chosen: Vec<PartitionId> = chosen
            .filter(|id| round > 0 || first >> id.0 & 1 == 1)
            .collect();
        let command = Command::StartMoves {
            plan: plan.id,
            moves: chosen.into_iter().map(Into::into).collect(),
            at: AT,
        };
        world.ok(command);
        let members: Vec<u64> = world.state.nodes().map(|node| node.raft_id.0).collect();
        for node in members {
            world.write();
            if world.state.is_live(RaftId(node)) {
                world.sync(node);
            }
        }
        world.switch();
        world.write();
        world.release();
    }
}

proptest! {
    #![proptest_config(crate::state_random::config(300))]

    #[test]
    fn a_plan_reaches_its_target_rows(
        nodes in 1..=NODES,
        (before, after) in (1..=4_u8, 1..=4_u8),
        now in prop::collection::vec(any::<u64>(), PARTITIONS as usize),
        then in prop::collection::vec(any::<u64>(), PARTITIONS as usize),
        (first, cancel_once) in any::<(u8, bool)>(),
    ) {
        let mut world = World::formed(nodes, PARTITIONS, 3);
        let now = rows(nodes, before, &now);
        let then = rows(nodes, after, &then);
        world.plan(&targets(&now));
        assert_reached(&world, &now);
        world.write();
        if cancel_once {
            world.start(&targets(&then));
            world.write();
            world.revert();
            world.release();
            for id in world.moving() {
                prop_assert!(false, "{id:?} still moves");
            }
        }
        world.plan(&targets(&then));
        execute_plan(&mut world, first);
        assert_reached(&world, &then);
    }

    #[test]
    fn a_plan_reaches_its_target_rows_after_a_node_failed(
        now in prop::collection::vec(any::<u64>(), PARTITIONS as usize),
        then in prop::collection::vec(any::<u64>(), PARTITIONS as usize),
        lost in 1..=NODES,
        (returns, before_switch) in any::<(bool, bool)>(),
    ) {
        let mut world = World::formed(NODES, PARTITIONS, 3);
        let now = rows(NODES, 3, &now);
        let mut then = rows(NODES, 3, &then);
        world.plan(&targets(&now));
        world.write();
        world.start(&targets(&then));
        world.write();
        if before_switch {
            for node in 1..=NODES {
                world.sync(node);
            }
        }
        world.down(&[lost]);
        world.write();
        world.switch();
        if returns {
            world.up(&[lost]);
        } else {
            world.ok(remove(lost, true));
            for row in &mut then {
                row.retain(|&node| node != lost);
            }
        }
        world.revert();
        world.release();
        for node in (1..=NODES).filter(|&node| returns || node != lost) {
            world.sync(node);
        }
        world.plan(&targets(&then));
        execute_plan(&mut world, 255);
        assert_reached(&world, &then);
    }
}

/// If such a node served before it had deleted its earlier replica, a new write would be deleted
/// together with that replica.
#[test]
fn a_lost_partition_is_placed_on_nodes_that_have_deleted_their_earlier_copy() {
    let mut world = World::placed(3, 1, &[1]);
    world.start(&[(0, &[1, 2, 3])]);
    // The only complete copy is lost, so the two nodes delete what they have copied so far.
    world.ok(remove(1, true));
    let partition = |world: &World| world.state.partition(PartitionId(0)).unwrap().clone();
    assert!(partition(&world).is_unplaced());
    assert_eq!(partition(&world).leaving(), ids(&[2, 3]));
    world.plan(&[(0, &[2, 3])]);
    assert!(partition(&world).is_unplaced(), "no node can serve yet");
    let stage = match partition(&world).stage {
        Stage::Cleanup { id, .. } => id,
        other => panic!("{other:?}"),
    };
    world.ok(Command::Released {
        node: RaftId(2),
        stages: vec![(PartitionId(0), stage)],
        at: AT,
    });
    world.plan(&[(0, &[2, 3])]);
    assert_eq!(partition(&world).primary, Some(RaftId(2)));
    assert_eq!(world.behind(0), [3], "it copies after it has deleted");
}
