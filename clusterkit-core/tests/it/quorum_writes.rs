//! Which nodes may be the only ones that still have a write that was acknowledged with
//! `ack=quorum`.

use clusterkit_core::command::Command;
use clusterkit_core::config::{AckMode, ConfigChange, WritePolicy};
use clusterkit_core::id::RaftId;
use clusterkit_core::time::UnixMillis;

use crate::world::{AT, World, ids};

fn set_ack(world: &mut World, mode: AckMode) {
    let mut policy = WritePolicy::default();
    policy.ack = Some(mode);
    world.ok(Command::UpdatePolicy {
        policy,
        change: ConfigChange::default(),
        at: AT,
        by: None,
    });
}

/// Sets `ack` to each of `modes`, and marks node 3 down `down_after_seconds` later. Returns whether
/// that node may hold quorum writes.
fn may_hold_quorum_writes(modes: &[AckMode], down_after_seconds: u64) -> bool {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    for mode in modes {
        set_ack(&mut world, *mode);
    }
    world.ok(Command::MarkDown {
        nodes: ids(&[3]),
        promotions: Vec::new(),
        at: UnixMillis(AT.0 + down_after_seconds * 1_000),
    });
    let node = world.state.node(RaftId(3)).unwrap();
    world.state.may_hold_quorum_writes(node)
}

#[test]
fn a_node_that_fails_around_the_end_of_ack_quorum_keeps_its_quorum_writes() {
    let back_to_all = [AckMode::Quorum, AckMode::All];
    assert!(may_hold_quorum_writes(&back_to_all, 0));
    assert!(may_hold_quorum_writes(&back_to_all, 10));
    assert!(!may_hold_quorum_writes(&back_to_all, 120));
    assert!(may_hold_quorum_writes(&[AckMode::Quorum], 120));
    assert!(!may_hold_quorum_writes(&[], 0));
    assert!(!may_hold_quorum_writes(&[AckMode::All], 0));
}
