//! Nodes with an intact data directory and a lost store, an old copy of the store, or a damaged
//! partition. [`crate::oracle`] checks the data of the nodes after each step.

use std::assert_matches;

use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::event::{ChangeStage, EventKind, PartitionLost};
use clusterkit_core::id::{Epoch, PartitionId, RaftId, StoreId};
use clusterkit_core::store::StoreSpec;

use crate::world::{AT, World, mark_down, restarted};

const P: PartitionId = PartitionId(0);

/// The condition of the store that a starting process finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Store,
    OldCopy,
    Nothing,
}

/// Returns a cluster whose partitions have the members `row`, and whose nodes have announced their
/// stores.
pub(crate) fn placed(nodes: u64, partitions: u32, row: &[u64]) -> World {
    let mut world = World::placed(nodes, partitions, row);
    for node in 1..=nodes {
        start(&mut world, node, Found::Store);
        world.sync(node);
    }
    world.write();
    world
}

/// Restarts the process of `node`, which finds its store as given by `found`.
pub(crate) fn start(world: &mut World, node: u64, found: Found) -> Applied {
    let mut command = restarted(&world.state, node);
    if let Command::Announce { spec, .. } = &mut command {
        let known = spec.store.unwrap_or_else(|| StoreSpec {
            id: StoreId::from_bytes([u8::try_from(node).unwrap(); 16]),
            since: 1,
        });
        let minted = StoreId::from_bytes([0xee; 16]);
        let since = spec.incarnation.count;
        spec.store = Some(match found {
            Found::Store => known,
            Found::OldCopy => StoreSpec { since, ..known },
            Found::Nothing => StoreSpec { id: minted, since },
        });
    }
    world.ok(command)
}

/// Returns the partitions reported as lost, each with the node from which it was recovered.
pub(crate) fn lost(applied: &Applied) -> Vec<(u32, Option<u64>)> {
    let lost = applied.events.iter().filter_map(|event| match event.kind {
        EventKind::PartitionLost(PartitionLost {
            partition,
            recovered_from,
        }) => Some((partition.0, recovered_from.map(|node| node.0))),
        _ => None,
    });
    lost.collect()
}

#[test]
fn after_a_restart_of_all_nodes_a_node_with_a_lost_store_is_not_promoted() {
    for found in [Found::Nothing, Found::OldCopy] {
        let mut world = placed(3, 2, &[1, 2, 3]);
        world.ok(mark_down(&[1, 2, 3]));
        let first = start(&mut world, 1, found);
        assert_eq!(lost(&first), [], "{found:?}: other nodes have all data");
        assert_eq!((world.row(0)[0], world.behind(0)), (0, vec![1]));
        start(&mut world, 2, Found::Store);
        assert_eq!((world.row(0)[0], world.behind(0)), (2, vec![1, 3]));
        start(&mut world, 3, Found::Store);
        world.sync(1);
        world.sync(3);
        assert!(world.behind(0).is_empty());
    }
}

#[test]
fn a_primary_that_restarts_without_its_store_is_demoted_and_copies_everything() {
    let mut world = placed(3, 1, &[1, 2, 3]);
    let primary = world.row(0)[0];
    let back = start(&mut world, primary, Found::Nothing);
    assert_eq!(lost(&back), []);
    assert_ne!(world.row(0)[0], primary);
    let mut changes = back.events.iter().flat_map(|event| event.kind.changes());
    let asked = changes.find(|change| change.stage == ChangeStage::Syncing);
    let asked = asked.map(|change| (change.target.0, change.behind_since));
    assert_eq!(asked, Some((primary, None)), "a delta is not enough");
    // The next process finds the store that the last one created.
    start(&mut world, primary, Found::Store);
    assert_eq!(world.behind(0), [primary]);
    world.sync(primary);
    assert!(world.behind(0).is_empty());
}

#[test]
fn losing_the_store_of_the_last_in_sync_copy_emits_partition_lost() {
    let mut world = placed(2, 1, &[1, 2]);
    world.down(&[2]);
    world.write();
    let back = start(&mut world, 1, Found::Nothing);
    assert_eq!(lost(&back), [(0, Some(2))]);
    assert_eq!(
        (world.row(0)[0], world.behind(0)),
        (0, vec![1]),
        "node 2 is down"
    );
    world.up(&[2]);
    world.sync(1);
    assert_eq!((world.row(0), world.behind(0)), (vec![2, 1], vec![]));
}

#[test]
fn a_member_that_catches_up_is_promoted_when_the_store_of_the_last_copy_is_lost() {
    let mut world = placed(3, 1, &[1, 2, 3]);
    world.down(&[2, 3]);
    world.write();
    world.up(&[2, 3]);
    let back = start(&mut world, 1, Found::Nothing);
    assert_eq!(lost(&back), [(0, Some(3))]);
    assert_eq!((world.row(0)[0], world.behind(0)), (3, vec![2, 1]));
    world.sync(1);
    world.sync(2);
    assert!(world.behind(0).is_empty());
}

#[test]
fn a_single_node_without_its_store_reports_its_partitions_as_lost() {
    for (found, from) in [(Found::Nothing, None), (Found::OldCopy, Some(1))] {
        let mut world = placed(1, 2, &[1]);
        let back = start(&mut world, 1, found);
        assert_eq!(lost(&back), [(0, from), (1, from)]);
        assert_eq!((world.row(0), world.behind(0)), (vec![1], vec![]));
        world.write();
    }
}

#[test]
fn when_all_stores_are_lost_an_old_copy_is_preferred_to_an_empty_one() {
    for (third, from) in [(Found::Nothing, None), (Found::OldCopy, Some(3))] {
        let mut world = placed(3, 1, &[1, 2, 3]);
        world.ok(mark_down(&[1, 2, 3]));
        assert_eq!(lost(&start(&mut world, 1, Found::Nothing)), []);
        assert_eq!(lost(&start(&mut world, 2, Found::Nothing)), []);
        assert_eq!(lost(&start(&mut world, 3, third)), [(0, from)]);
        assert_ne!(world.row(0)[0], 0, "the partition has a primary");
        (1..=3).for_each(|node| drop(world.sync(node)));
        assert!(world.behind(0).is_empty());
    }
}

/// Returns a report from `by` that the replica of the first partition on `node` is lost. Uses the
/// current epoch unless `epoch` is given.
fn report(world: &World, by: u64, node: u64, epoch: Option<Epoch>) -> Command {
    let current = world.state.partition(P).unwrap().epoch;
    Command::Lagging {
        reporter: RaftId(by),
        incarnation: world.state.node(RaftId(by)).unwrap().incarnation,
        copies: vec![(P, epoch.unwrap_or(current), RaftId(node))],
        lost: true,
        at: AT,
    }
}

#[test]
fn a_primary_that_reports_a_damaged_copy_is_demoted_and_copies_again() {
    let mut world = placed(3, 2, &[1, 2, 3]);
    let primary = world.row(0)[0];
    let other = world.row(1)[0];
    let command = report(&world, primary, primary, None);
    let applied = world.ok(command);
    assert_eq!(lost(&applied), []);
    assert_ne!(world.row(0)[0], primary);
    assert_eq!(world.behind(0), [primary]);
    assert_eq!(
        (world.row(1)[0], world.behind(1)),
        (other, vec![]),
        "the other partition does not change"
    );
    // A second report during the copy starts the copy again.
    let command = report(&world, primary, primary, None);
    world.ok(command);
    world.sync(primary);
    assert!(world.behind(0).is_empty());
}

#[test]
fn the_only_copy_stays_primary_when_it_is_damaged_and_is_reported_as_lost() {
    let mut world = placed(1, 1, &[1]);
    let command = report(&world, 1, 1, None);
    assert_eq!(lost(&world.ok(command)), [(0, None)]);
    assert_eq!(world.row(0), [1]);
}

#[test]
fn a_report_about_another_node_or_an_earlier_epoch_is_refused() {
    let mut world = placed(3, 1, &[1, 2, 3]);
    let foreign = report(&world, 1, 2, None);
    let refused = world.refused(foreign);
    assert_matches!(refused, Rejected::ForeignReport { .. }, "{refused}");
    let stale = report(&world, 1, 1, Some(Epoch(1)));
    let refused = world.refused(stale);
    assert_matches!(refused, Rejected::StaleReport { .. }, "{refused}");
}

#[test]
fn rule_19_a_copy_that_its_primary_does_not_reach_is_behind_but_not_below_the_minimum() {
    let mut world = placed(3, 1, &[1, 2, 3]);
    let primary = world.row(0)[0];
    let others: Vec<u64> = (1..=3).filter(|node| *node != primary).collect();
    let unreached = |world: &World, by: u64, node: u64| {
        let mut command = report(world, by, node, None);
        if let Command::Lagging { lost, .. } = &mut command {
            *lost = false;
        }
        command
    };
    // Only the primary may report a replica as unreachable, and it may not report itself.
    for (by, node) in [(others[0], others[1]), (primary, primary)] {
        let command = unreached(&world, by, node);
        world.ok(command);
        assert!(world.behind(0).is_empty(), "{by} about {node}");
    }
    let command = unreached(&world, primary, others[0]);
    world.ok(command);
    assert_eq!(world.behind(0), [others[0]]);
    world.sync(others[0]);
    assert!(world.behind(0).is_empty(), "it can catch up");
    let change = ConfigChange {
        min_in_sync: Some(3),
        ..ConfigChange::default()
    };
    world.configure(change);
    let command = unreached(&world, primary, others[0]);
    world.ok(command);
    assert!(world.behind(0).is_empty(), "three copies must be in sync");
}

#[test]
fn an_admission_counts_only_in_the_epoch_of_its_primary() {
    let mut world = placed(2, 1, &[1, 2]);
    let primary = world.row(0)[0];
    let other = world.row(0)[1];
    world.down(&[other]);
    world.write();
    world.up(&[other]);
    let epoch = world.state.partition(P).unwrap().epoch;
    for (admitted_in, behind) in [(Epoch(epoch.0 - 1), vec![other]), (epoch, vec![])] {
        let stage = world.oracle.copy(&world.state, RaftId(other), P).unwrap();
        world.ok(Command::Admitted {
            node: RaftId(other),
            stages: vec![(P, stage, admitted_in)],
            at: AT,
        });
        assert_eq!(world.behind(0), behind, "admitted in epoch {admitted_in}");
        assert_eq!(world.row(0)[0], primary);
    }
}
