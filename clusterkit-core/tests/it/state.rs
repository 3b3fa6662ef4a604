//! Scenario tests for the rules of the replicated state. Tests for fixed bugs are named after the
//! symptom. Random and exhaustive histories are in `state_random.rs` and `state_exhaustive.rs`.

use std::assert_matches;

use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::event::{ChangeStage, CopyState, EventKind, NodeRejoined};
use clusterkit_core::id::{EventSeq, Incarnation, PartitionId, RaftId};
use clusterkit_core::node::NodeStatus;
use clusterkit_core::partition::Stage;

use crate::world::{
    AT, World, activate, disk, drain, ids, join, mark_down, plan, remove, restarted, spec,
};

const P: PartitionId = PartitionId(0);

fn status(world: &World, node: u64) -> NodeStatus {
    world.state.node(RaftId(node)).unwrap().status
}

fn verdict(events: &[clusterkit_core::event::Event], node: u64) -> Vec<CopyState> {
    let rejoined = events.iter().filter_map(|event| match &event.kind {
        EventKind::NodeRejoined(NodeRejoined {
            node: who,
            verdicts,
            ..
        }) if who.0 == node => Some(verdicts),
        _ => None,
    });
    rejoined.flatten().map(|judged| judged.verdict).collect()
}

fn has_lost(events: &[clusterkit_core::event::Event]) -> bool {
    let lost = |event: &clusterkit_core::event::Event| {
        matches!(event.kind, EventKind::PartitionLost { .. })
    };
    events.iter().any(lost)
}

#[test]
fn a_returning_node_copies_only_the_writes_it_missed() {
    let mut world = World::placed(3, 2, &[1, 2, 3]);
    world.down(&[1]);
    assert_eq!((world.row(0), world.behind(0)), (vec![2, 3, 1], vec![1]));
    world.write();
    let back = world.up(&[1]);
    assert_eq!(verdict(&back.events, 1).len(), 2);
    world.write();
    world.sync(1);
    assert!(world.behind(0).is_empty());
}

#[test]
fn copies_stay_in_sync_when_all_members_go_down_together() {
    let mut world = World::placed(3, 1, &[1, 2, 3]);
    world.down(&[1, 2, 3]);
    assert_eq!((world.row(0), world.behind(0)), (vec![0, 2, 3, 1], vec![]));
    let back = world.up(&[3, 2, 1]);
    for node in 1..=3 {
        assert_eq!(verdict(&back.events, node), [CopyState::Current]);
    }
    assert_eq!((world.row(0), world.behind(0)), (vec![3, 2, 1], vec![]));
}

#[test]
fn no_member_catches_up_while_the_partition_has_no_primary() {
    let mut world = World::placed(2, 1, &[1, 2]);
    world.down(&[2]);
    world.write();
    world.up(&[2]);
    world.down(&[1]);
    assert_eq!(world.behind(0), [2]);
    let late = world.oracle.history.last().copied().unwrap();
    let answer = world.ok(Command::Synced {
        node: RaftId(2),
        stages: vec![(P, late.2)],
        at: AT,
    });
    assert_eq!(
        answer.refused,
        [(P, late.2)],
        "the partition has no primary"
    );
    world.up(&[1]);
    world.sync(2);
    assert_eq!((world.row(0), world.behind(0)), (vec![1, 2], vec![]));
}

#[test]
fn a_switch_without_a_primary_marks_members_that_are_down_as_behind() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    world.write();
    world.sync(3);
    world.down(&[1, 2]);
    world.switch();
    world.write();
    assert_eq!((world.row(0), world.behind(0)), (vec![3, 1], vec![1]));
    let back = world.up(&[1]);
    assert_matches!(verdict(&back.events, 1)[..], [CopyState::Behind(_)]);
}

#[test]
fn a_copying_node_removed_by_force_gets_no_more_tasks() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    let removed = world.ok(remove(3, true));
    assert_eq!(world.row(0), [1, 2]);
    assert_eq!(world.state.partition(P).unwrap().stage, Stage::Stable);
    let mut changes = removed.events.iter().flat_map(|event| event.kind.changes());
    assert!(!changes.any(|change| change.target == RaftId(3)));
}

#[test]
fn a_synced_joining_node_replaces_the_removed_last_member() {
    for target in [&[2][..], &[1, 2]] {
        let mut world = World::placed(2, 1, &[1]);
        world.start(&[(0, target)]);
        world.write();
        world.sync(2);
        let removed = world.ok(remove(1, true));
        assert!(!has_lost(&removed.events));
        assert_eq!(world.row(0), [2]);
    }
}

#[test]
fn an_unfinished_copy_of_a_lost_partition_is_cancelled() {
    let mut world = World::placed(2, 1, &[1]);
    world.start(&[(0, &[2])]);
    let removed = world.ok(remove(1, true));
    assert!(has_lost(&removed.events));
    assert!(world.moving().is_empty());
    // Node 2 deletes what it has copied so far.
    world.release();
    world.plan(&[(0, &[2])]);
    assert_eq!(world.row(0), [2]);
}

#[test]
fn a_lost_partition_waits_for_its_newest_member_and_the_others_have_diverged() {
    let mut world = World::placed(4, 1, &[1, 2, 3]);
    world.down(&[3]);
    world.write();
    world.down(&[2]);
    world.write();
    let removed = world.ok(remove(1, true));
    assert!(has_lost(&removed.events));
    let back = world.up(&[3]);
    assert_eq!(verdict(&back.events, 3), [CopyState::Diverged]);
    assert_eq!(world.row(0)[0], 0, "node 2 has newer writes");
    world.up(&[2]);
    assert_eq!(world.row(0)[0], 2);
    world.sync(3);
    assert!(world.behind(0).is_empty());
}

#[test]
fn rule_09_a_returning_node_gets_a_verdict_for_each_partition() {
    let mut world = World::formed(4, 4, 3);
    world.plan(&[(0, &[2]), (1, &[4, 2]), (2, &[4]), (3, &[1, 2, 3])]);
    world.write();
    // Node 2 joins partition 2. Partition 3 is lost, and continues from a replica that is newer
    // than the replica on node 2.
    world.start(&[(0, &[2]), (1, &[4, 2]), (2, &[4, 2]), (3, &[1, 2, 3])]);
    world.down(&[2]);
    world.revert();
    let away = world.state.partition(PartitionId(1)).unwrap().epoch;
    world.write();
    world.down(&[3]);
    world.write();
    world.up(&[3]);
    world.ok(remove(1, true));
    let back = world.up(&[2]);
    let verdicts = verdict(&back.events, 2);
    let [
        CopyState::Current,
        CopyState::Behind(since),
        CopyState::Foreign,
        CopyState::Diverged,
    ] = verdicts[..]
    else {
        panic!("{verdicts:?}")
    };
    assert!(
        since <= away,
        "node 2 is behind since epoch {since}, expected {away} or earlier"
    );
    // The event with the verdicts precedes all tasks for the node.
    let is_rejoin = |event: &clusterkit_core::event::Event| {
        matches!(event.kind, EventKind::NodeRejoined { .. })
    };
    let is_task = |event: &clusterkit_core::event::Event| match &event.kind {
        EventKind::RebalanceStarted { .. } => true,
        kind => kind
            .changes()
            .iter()
            .any(|change| change.target == RaftId(2)),
    };
    let rejoin = back.events.iter().position(is_rejoin).unwrap();
    let task = back.events.iter().position(is_task);
    assert!(task.is_some_and(|task| rejoin < task), "{:?}", back.events);
}

#[test]
fn a_switch_waits_while_it_would_reduce_the_in_sync_copies() {
    let mut world = World::placed(4, 1, &[1, 2, 3]);
    world.down(&[1]);
    world.write();
    world.start(&[(0, &[1, 4])]);
    world.sync(4);
    // Nodes 2 and 3 are in sync. After the switch only node 4 would be.
    assert!(!world.state.can_switch(P));
    assert_eq!(world.switch().refused.len(), 1);
    world.up(&[1]);
    assert_eq!(world.switch().refused.len(), 1);
    world.sync(1);
    assert!(world.state.can_switch(P));
    assert!(world.switch().refused.is_empty());
    assert_eq!(world.row(0), [1, 4]);
}

#[test]
fn a_smaller_row_waits_until_its_members_are_up() {
    let mut world = World::placed(3, 1, &[1, 2, 3]);
    world.down(&[1]);
    world.start(&[(0, &[1, 2])]);
    assert_eq!(world.row(0), [2, 3, 1]);
    assert!(!world.state.can_start_move(P, &ids(&[1, 2])));
    world.up(&[1]);
    world.sync(1);
    world.start_all();
    assert_eq!(world.row(0), [1, 2]);
}

#[test]
fn a_plan_ends_although_its_wanted_primary_cannot_be_promoted_yet() {
    let mut world = World::placed(2, 1, &[1, 2]);
    world.down(&[1]);
    let epoch = world.state.epoch();
    world.start(&[(0, &[1, 2])]);
    assert!(world.state.plan().is_none(), "the plan has ended");
    assert_eq!(world.state.epoch(), epoch, "nothing changed");
    assert!(world.state.primaries_outdated(), "a new plan is needed");
}

#[test]
fn primaries_are_planned_again_after_a_member_has_caught_up() {
    let mut world = World::placed(2, 1, &[1, 2]);
    world.down(&[1]);
    world.plan(&[(0, &[2, 1])]);
    assert!(!world.state.primaries_outdated(), "the plan is current");
    world.up(&[1]);
    world.sync(1);
    assert!(world.state.primaries_outdated(), "a new plan is needed");
}

#[test]
fn primaries_are_planned_again_when_a_node_without_data_returns() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.down(&[3]);
    world.plan(&[(0, &[1, 2])]);
    assert!(!world.state.primaries_outdated(), "the plan is current");
    world.up(&[3]);
    assert!(world.state.primaries_outdated(), "a new plan is needed");
}

#[test]
fn a_move_of_an_earlier_plan_ends_with_the_primary_of_the_later_plan() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    world.plan(&[(0, &[3, 1])]);
    world.sync(3);
    world.switch();
    assert_eq!(world.row(0), [3, 1]);
    assert!(world.state.plan().is_none());
}

#[test]
fn a_node_that_is_down_at_the_first_placement_gets_its_copy_later() {
    let mut world = World::formed(3, 1, 3);
    world.down(&[2]);
    world.plan(&[(0, &[2, 1, 3])]);
    assert_eq!((world.row(0), world.behind(0)), (vec![1, 2, 3], vec![2]));
    world.write();
    world.up(&[2]);
    world.sync(2);
    assert!(world.behind(0).is_empty());
}

#[test]
fn an_old_copy_of_a_lost_partition_has_diverged() {
    let mut world = World::placed(3, 1, &[1]);
    world.start(&[(0, &[2])]);
    world.write();
    world.down(&[2]);
    world.ok(remove(1, true));
    world.plan(&[(0, &[3, 2])]);
    assert_eq!(world.behind(0), [2]);
    world.write();
    let back = world.up(&[2]);
    assert_eq!(verdict(&back.events, 2), [CopyState::Diverged]);
    world.sync(2);
    assert!(world.behind(0).is_empty());
}

#[test]
fn a_placement_on_nodes_that_are_all_down_is_planned_again() {
    let mut world = World::formed(3, 1, 1);
    world.down(&[2]);
    world.plan(&[(0, &[2])]);
    assert!(world.state.partition(P).unwrap().is_unplaced());
    assert_ne!(world.state.planned_basis(), world.state.plan_basis());
}

#[test]
fn the_epoch_stays_when_nothing_published_changes() {
    let mut world = World::placed(2, 1, &[1, 2]);
    world.down(&[2]);
    let evict = || Command::Evict {
        nodes: ids(&[2]),
        at: AT,
    };
    world.ok(evict());
    let epoch = world.state.epoch();
    world.ok(evict());
    world.ok(Command::UpdateNode {
        node: RaftId(1),
        weight: Some(1),
        zone: None,
        at: AT,
        by: None,
    });
    world.configure(ConfigChange {
        repair_delay_ms: Some(9),
        ..ConfigChange::default()
    });
    assert_eq!(world.state.config().repair_delay_ms, 9);
    assert_eq!(world.state.epoch(), epoch);
}

#[test]
fn a_joining_node_that_goes_down_continues_to_join_when_it_returns() {
    let mut world = World::formed(1, 1, 1);
    let joined = world.ok(join(spec(2), None)).node.unwrap().0;
    world.down(&[joined]);
    world.up(&[joined]);
    assert_eq!(status(&world, joined), NodeStatus::Joining);
    world.restart(joined);
    assert_eq!(status(&world, joined), NodeStatus::Joining);
    let active = world.ok(activate(joined));
    assert_matches!(active.events[0].kind, EventKind::NodeJoined { .. });
    assert_eq!(status(&world, joined), NodeStatus::Active);
}

#[test]
fn a_drain_requested_while_joining_starts_with_the_activation() {
    let mut world = World::formed(1, 1, 1);
    let joined = world.ok(join(spec(2), None)).node.unwrap().0;
    world.ok(drain(joined, true, false));
    world.ok(activate(joined));
    assert_eq!(status(&world, joined), NodeStatus::Draining);
    world.ok(drain(joined, false, false));
    assert_eq!(status(&world, joined), NodeStatus::Active);
}

#[test]
fn two_live_nodes_never_share_an_address() {
    let mut world = World::formed(2, 1, 1);
    world.down(&[2]);
    let mut moved = spec(3);
    moved.address = spec(2).address;
    world.ok(join(moved, None));
    world.up(&[2]);
    assert_eq!(
        status(&world, 2),
        NodeStatus::Down,
        "another node uses its address, so it must announce itself"
    );
    let command = restarted(&world.state, 2);
    assert_matches!(world.refused(command), Rejected::AddressInUse { .. });
}

#[test]
fn the_event_of_a_restart_precedes_the_failover_that_it_causes() {
    let mut world = World::placed(2, 1, &[1, 2]);
    let applied = world.restart(1);
    let kinds: Vec<_> = applied.events.iter().map(|event| &event.kind).collect();
    assert_matches!(kinds[0], EventKind::NodeRejoined { .. });
    let first = &kinds[1].changes()[0];
    assert_eq!(
        (first.target, first.stage),
        (RaftId(2), ChangeStage::Switched)
    );
    assert_eq!((world.row(0), world.behind(0)), (vec![2, 1], vec![1]));
}

#[test]
fn a_partition_whose_copy_was_cancelled_is_foreign_to_the_returning_node() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    world.down(&[3]);
    world.revert();
    let back = world.up(&[3]);
    assert_eq!(verdict(&back.events, 3), [CopyState::Foreign]);
}

#[test]
fn cancelling_a_move_keeps_the_row_of_a_newer_plan() {
    let mut world = World::placed(4, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    world.plan(&[(0, &[1, 4])]);
    world.revert();
    assert_eq!(world.state.plan().unwrap().targets[&P], ids(&[1, 4]));
    world.release();
    world.start_all();
    world.sync(4);
    world.switch();
    assert_eq!(world.row(0), [1, 4]);
}

#[test]
fn a_cancelled_move_causes_a_new_plan() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    let epoch = world.state.partition(P).unwrap().epoch;
    world.revert();
    assert!(world.state.plan().is_none());
    assert_ne!(world.state.planned_basis(), world.state.plan_basis());
    assert_eq!(world.state.partition(P).unwrap().epoch, epoch);
}

#[test]
fn a_row_with_too_many_nodes_is_refused() {
    let mut world = World::formed(9, 1, 3);
    let row: Vec<u64> = (1..=9).collect();
    let command = plan(&world.state, &[(0, &row)]);
    assert_matches!(world.refused(command), Rejected::BadTarget { .. });
}

#[test]
fn a_plan_cannot_name_a_node_that_was_never_active() {
    let mut world = World::formed(1, 1, 1);
    let joined = world.ok(join(spec(2), None)).node.unwrap().0;
    let command = plan(&world.state, &[(0, &[joined])]);
    for goes_down in [false, true] {
        if goes_down {
            world.down(&[joined]);
        }
        let rejected = world.refused(command.clone());
        assert!(!goes_down || matches!(rejected, Rejected::StaleEpoch { .. }));
        let now = plan(&world.state, &[(0, &[1, joined])]);
        assert_matches!(world.refused(now), Rejected::BadTarget { .. });
    }
}

#[test]
fn a_cursor_beyond_the_last_event_returns_no_events() {
    let world = World::formed(1, 1, 1);
    let (events, missed) = world.state.events_after(EventSeq(u64::MAX));
    assert!(events.is_empty() && !missed);
}

#[test]
fn the_write_set_excludes_a_joining_node_that_is_down() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    world.down(&[3]);
    let topology = world.state.topology(RaftId(1));
    let reached: Vec<u64> = topology.write_set(P).map(|node| node.raft_id.0).collect();
    assert_eq!(reached, [1, 2]);
}

#[test]
fn a_wiped_node_can_replace_only_its_own_record_and_only_when_it_is_down() {
    let mut world = World::placed(3, 1, &[1, 2, 3]);
    let mut wiped = spec(3);
    wiped.disk = disk(33);
    for replaces in [None, Some(3), Some(1)] {
        let rejected = world.refused(join(wiped.clone(), replaces));
        assert_matches!(rejected, Rejected::NodeIdInUse { .. });
    }
    world.ok(mark_down(&[3]));
    assert!(world.apply(join(wiped.clone(), None)).is_err());
    let joined = world.ok(join(wiped.clone(), Some(3)));
    assert_ne!(joined.node, Some(RaftId(3)));
    assert_eq!(world.row(0), [1, 2]);
    assert_eq!(
        world.state.node_record(RaftId(3)).unwrap().status,
        NodeStatus::Left
    );
    assert_eq!(
        world.ok(join(wiped, Some(3))).node,
        joined.node,
        "a repeated join returns the same member"
    );
}

#[test]
fn nodes_that_swapped_addresses_can_announce_them_in_turn() {
    let mut world = World::formed(3, 1, 1);
    for node in 1..=3 {
        let mut command = restarted(&world.state, node);
        if let Command::Announce { spec: moved, .. } = &mut command {
            moved.address = spec(node % 3 + 1).address;
        }
        world.ok(command);
        let mut addresses: Vec<_> = world
            .state
            .nodes()
            .map(|member| member.address.clone())
            .collect();
        addresses.sort();
        assert_eq!(addresses, [1, 2, 3].map(|node| spec(node).address));
    }
    for node in 1..=3 {
        let record = world.state.node(RaftId(node)).unwrap();
        assert_eq!(record.address, spec(node % 3 + 1).address);
    }
}

#[test]
fn an_impossible_start_count_is_refused_and_the_node_can_still_start() {
    let mut world = World::formed(2, 1, 1);
    for count in [u64::MAX, 2 + Incarnation::AHEAD_MAX] {
        let mut forged = restarted(&world.state, 2);
        if let Command::Announce { spec, .. } = &mut forged {
            spec.incarnation.count = count;
        }
        let refused = world.refused(forged);
        let expected = format!("incarnation {count}-0 of node `n2` is more than 4294967296 starts");
        assert!(refused.to_string().starts_with(&expected), "{refused}");
    }
    let mut joins = spec(3);
    joins.incarnation.count = u64::MAX;
    let refused = world.refused(join(joins, None));
    assert_matches!(refused, Rejected::IncarnationTooFar { .. }, "{refused}");
    world.restart(2);
}

#[test]
fn a_late_answer_about_a_cancelled_or_restarted_copy_is_refused() {
    let mut world = World::placed(3, 1, &[1, 2]);
    world.start(&[(0, &[1, 3])]);
    let first = world.oracle.history.last().copied().unwrap().2;
    world.restart(3);
    let second = world.oracle.history.last().copied().unwrap().2;
    assert_ne!(first, second);
    let answer = |stage| Command::Synced {
        node: RaftId(3),
        stages: vec![(P, stage)],
        at: AT,
    };
    assert_eq!(world.ok(answer(first)).refused, [(P, first)]);
    world.revert();
    assert_eq!(world.ok(answer(second)).refused, [(P, second)]);
}
