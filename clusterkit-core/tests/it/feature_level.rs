//! The feature level of the cluster: it rises when the last member is upgraded, and never falls.

use std::assert_matches;
use std::sync::Arc;

use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::event::{EventKind, LeaderChanged, LeaveReason};
use clusterkit_core::health::{Health, HealthReport};
use clusterkit_core::id::{Incarnation, PartitionId, RaftId};
use clusterkit_core::level::{FEATURE_LEVEL, FLOOR, LEVELS};
use clusterkit_core::member::floor::{Step, next_step};
use clusterkit_core::member::joining::{Greeting, Peer, SearchState};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::pause::Work;

use crate::world::{AT, World, activate, bootstrap, join, remove, restarted, spec};

fn spec_at_level(number: u64, level: u32) -> NodeSpec {
    let mut spec = spec(number);
    spec.feature_level = level;
    spec
}

/// Returns the announcement of a restart of `node` with a build of `level`.
fn start_as(world: &World, node: u64, level: u32) -> Command {
    let mut command = restarted(&world.state, node);
    if let Command::Announce { spec, .. } = &mut command {
        spec.feature_level = level;
    }
    command
}

const ADVICE: &str = "start it with a newer build, and without a lower CLUSTERKIT_FEATURE_LEVEL";

/// The level of the next build.
const NEXT: u32 = FEATURE_LEVEL + 1;

#[test]
fn the_level_rises_with_the_last_upgraded_member_and_then_older_builds_are_refused() {
    let mut world = World::formed(3, 4, 2);
    assert_eq!(world.state.feature_level(), FEATURE_LEVEL);
    for node in [1, 2] {
        let command = start_as(&world, node, NEXT);
        world.ok(command);
        assert_eq!(
            world.state.feature_level(),
            FEATURE_LEVEL,
            "n3 has the older build"
        );
    }
    // Until the level rises, a node can return to the older build.
    let command = start_as(&world, 2, FEATURE_LEVEL);
    world.ok(command);
    for node in [2, 3] {
        assert_eq!(world.state.feature_level(), FEATURE_LEVEL);
        let command = start_as(&world, node, NEXT);
        world.ok(command);
    }
    assert_eq!(world.state.feature_level(), NEXT);

    world.down(&[3]);
    let older = start_as(&world, 3, FEATURE_LEVEL);
    let refused = world.refused(older);
    assert_matches!(
        refused,
        Rejected::OlderFeatureLevel {
            given: FEATURE_LEVEL,
            current: NEXT,
            ..
        }
    );
    assert_eq!(
        refused.to_string(),
        format!(
            "node `n3` supports feature level {FEATURE_LEVEL}, the cluster uses {NEXT}: {ADVICE}"
        )
    );
    assert_eq!(
        world
            .refused(join(spec_at_level(4, FEATURE_LEVEL), None))
            .to_string(),
        format!(
            "node `n4` supports feature level {FEATURE_LEVEL}, the cluster uses {NEXT}: {ADVICE}"
        )
    );
    let newer = start_as(&world, 3, NEXT);
    world.ok(newer);
    assert_eq!(world.state.feature_level(), NEXT);
}

#[test]
fn an_older_member_limits_the_level_until_it_is_removed() {
    let mut world = World::formed(2, 4, 2);
    let at = world.next_index();
    world.ok(join(spec_at_level(3, FEATURE_LEVEL), None));
    world.ok(activate(at));
    for node in [1, 2] {
        let command = start_as(&world, node, NEXT);
        world.ok(command);
    }
    world.down(&[at]);
    assert_eq!(world.state.feature_level(), FEATURE_LEVEL);
    world.ok(remove(at, true));
    assert_eq!(world.state.feature_level(), NEXT);
    // A newer node joins; the level of the cluster does not change.
    world.ok(join(spec_at_level(4, NEXT + 1), None));
    assert_eq!(world.state.feature_level(), NEXT);
}

#[test]
fn every_level_is_listed_once_and_the_last_is_the_level_of_this_build() {
    let levels = LEVELS.iter().map(|(level, _)| *level);
    assert!(levels.eq(0..=FEATURE_LEVEL));
    assert!(LEVELS.iter().all(|(_, text)| !text.is_empty()));
}

#[test]
fn the_events_of_a_command_have_the_name_of_its_operator() {
    let mut world = World::placed(2, 1, &[1, 2]);
    let ask = |by: Option<&str>| Command::Remove {
        node: RaftId(2),
        reason: LeaveReason::Removed,
        force: true,
        at: AT,
        by: by.map(Arc::from),
    };
    let refused = world.refused(ask(Some(&"a".repeat(129)))).to_string();
    assert!(refused.ends_with("must be at most 128 bytes"), "{refused}");
    let removed = world.ok(ask(Some("alice")));
    assert!(!removed.events.is_empty());
    let mut asked = removed.events.iter().map(|event| event.by.as_deref());
    assert!(asked.all(|by| by == Some("alice")));
}

#[test]
fn every_change_of_an_operator_is_one_event_with_the_name_once_all_builds_know_such_events() {
    let node = RaftId(2);
    let drain = |on| Command::Drain {
        node,
        on,
        leave: false,
        at: AT,
        by: None,
    };
    let update = |weight, zone: Option<&str>| Command::UpdateNode {
        node,
        weight,
        zone: zone.map(Arc::from),
        at: AT,
        by: None,
    };
    let pause = |on, reason: &str| Command::Pause {
        work: Work::Balance,
        on,
        reason: Arc::from(reason),
        at: AT,
        by: None,
    };
    let configure = |copies| Command::UpdateConfig {
        change: ConfigChange {
            replication_factor: Some(copies),
            ..ConfigChange::default()
        },
        at: AT,
        by: None,
    };
    let changes = [
        (drain(true), "drain_started"),
        (drain(false), "drain_cancelled"),
        (update(Some(7), None), "node_changed"),
        (update(None, Some("b")), "node_changed"),
        (pause(true, "peak hours"), "work_paused"),
        (pause(true, "night"), "work_paused"),
        (pause(false, ""), "work_resumed"),
        (configure(1), "config_changed"),
    ];
    for level in [OPERATOR_EVENTS - 1, OPERATOR_EVENTS] {
        let mut world = World::default();
        let mut formed = bootstrap(4, 2);
        if let Command::Bootstrap { node, .. } = &mut formed {
            node.feature_level = level;
        }
        world.ok(formed);
        world.ok(join(spec_at_level(2, level), None));
        world.ok(activate(2));
        for (command, expected) in &changes {
            let command = command.clone().asked_by(Some("ada"));
            let mut told = Vec::new();
            for _ in 0..2 {
                // The second time, nothing changes.
                let events = world.ok(command.clone()).events;
                told.extend(
                    events
                        .into_iter()
                        .map(|event| (event.kind.name(), event.by)),
                );
            }
            let expected = (*expected, Some(Arc::from("ada")));
            let expected = (level >= OPERATOR_EVENTS).then_some(expected);
            assert_eq!(
                told,
                Vec::from_iter(expected),
                "{command:?} at level {level}"
            );
        }
    }
}

#[test]
fn from_level_6_an_event_tells_each_new_reason_of_an_unhealthy_node() {
    let reports = [
        (Health::Unhealthy, "slow"),
        (Health::Down, "slow"),
        (Health::Down, "damaged"),
        (Health::Healthy, ""),
        (Health::Unhealthy, "damaged"),
    ];
    for (level, expected) in [(5, &[][..]), (6, &["slow", "damaged", "damaged"])] {
        let mut world = World::default();
        let mut formed = bootstrap(4, 2);
        if let Command::Bootstrap { node, .. } = &mut formed {
            node.feature_level = level;
        }
        world.ok(formed);
        let mut told = Vec::new();
        for (health, reason) in reports {
            let applied = world.ok(Command::SetHealth {
                node: RaftId(1),
                incarnation: Incarnation::first(0),
                report: HealthReport::new(health, reason).unwrap(),
                promotions: Vec::new(),
                at: AT,
            });
            for event in applied.events {
                if let EventKind::NodeUnhealthy(unhealthy) = event.kind {
                    told.push(unhealthy.reason.to_string());
                }
            }
        }
        assert_eq!(told, expected, "level {level}");
    }
}

/// The level from which the changes that operators make emit events.
const OPERATOR_EVENTS: u32 = 4;

#[test]
fn the_leader_of_each_term_is_recorded_once() {
    let mut world = World::formed(2, 4, 2);
    let lead = |node, term| Command::Lead {
        node: RaftId(node),
        term,
        at: AT,
    };
    let mut check = |node, term, expected: Option<(u64, u64)>| {
        let applied = world.ok(lead(node, term));
        let told = applied.events.iter().map(|event| match event.kind {
            EventKind::LeaderChanged(LeaderChanged { node, term }) => (node.0, term),
            ref other => panic!("{other:?}"),
        });
        assert!(told.eq(expected));
    };
    check(1, 3, Some((1, 3)));
    check(1, 3, None);
    check(2, 5, Some((2, 5)));
    // A late command of a former leader.
    check(1, 4, None);
    assert_eq!(world.state.term(), 5);
    assert_matches!(world.refused(lead(9, 6)), Rejected::UnknownNode { .. });
}

#[test]
fn a_move_that_keeps_the_primary_keeps_the_epoch_unless_an_older_build_applies_it_too() {
    for level in [8, 9] {
        let mut world = World::default();
        let mut formed = bootstrap(1, 2);
        if let Command::Bootstrap { node, .. } = &mut formed {
            node.feature_level = level;
        }
        world.ok(formed);
        world.ok(join(spec_at_level(2, level), None));
        world.ok(activate(2));
        world.plan(&[(0, &[1])]);
        for end in [World::revert, World::switch] {
            let before = world.state.partitions()[0].epoch;
            world.start(&[(0, &[1, 2])]);
            world.sync(2);
            end(&mut world);
            world.release();
            assert_eq!(world.state.partitions()[0].epoch == before, level == 9);
        }
    }
}

/// Returns three members of a release below the floor.
fn old_cluster() -> World {
    let mut world = World::default();
    let mut formed = bootstrap(4, 2);
    if let Command::Bootstrap { node, .. } = &mut formed {
        node.feature_level = 5;
    }
    world.ok(formed);
    for number in [2, 3] {
        world.ok(join(spec_at_level(number, 5), None));
    }
    world
}

#[test]
fn a_member_that_stays_away_holds_the_cluster_at_the_floor_and_returns_only_with_a_newer_build() {
    let mut world = old_cluster();
    for level in [FLOOR, FLOOR, 1] {
        world.ok(Command::RaiseLevel { level, at: AT });
        assert_eq!(world.state.feature_level(), FLOOR);
    }
    for node in [1, 2] {
        let command = start_as(&world, node, FEATURE_LEVEL);
        world.ok(command);
    }
    assert_eq!(world.state.feature_level(), FLOOR);
    let older = start_as(&world, 3, FLOOR - 1);
    assert!(matches!(
        world.refused(older),
        Rejected::OlderFeatureLevel { .. }
    ));
    let newer = start_as(&world, 3, FEATURE_LEVEL);
    world.ok(newer);
    assert_eq!(world.state.feature_level(), FEATURE_LEVEL);
}

#[test]
fn a_recovery_below_the_floor_records_its_losses() {
    let mut world = old_cluster();
    world.ok(activate(2));
    world.plan(&[(0, &[1, 2])]);
    // Only an application that stores data gets the alarm.
    world.ok(Command::EnforceMinInSync { at: AT });
    let state = &mut world.state;
    state.begin_generation(&[RaftId(2), RaftId(3)], state.applied(), AT);
    assert_eq!(state.feature_level(), FLOOR);
    assert!(state.last_loss(PartitionId(0)).is_some());
    assert!(!state.alarms().is_empty());
}

#[test]
fn the_level_is_raised_only_if_a_quorum_runs_this_build_and_no_member_an_older_one() {
    let mut world = old_cluster();
    let greeting = |number, build_level, cluster_level| {
        let spec = spec(number);
        Greeting {
            from: Peer {
                node: spec.id,
                disk: spec.disk,
                incarnation: spec.incarnation,
                raft_id: Some(RaftId(number)),
                address: spec.address,
            },
            number: 1,
            cluster: None,
            cluster_name: None,
            standing: SearchState::Returning,
            is_seed: false,
            is_stopping: false,
            knows: Vec::new(),
            disowns: false,
            generation: 0,
            oldest_join: None,
            build_level,
            cluster_level,
        }
    };
    let voters = [1, 2, 3].map(RaftId);
    let step = |peers: &[&Greeting]| next_step(&world.state, RaftId(1), &voters, peers);
    let upgraded = greeting(2, FEATURE_LEVEL, 5);
    let older = greeting(3, 0, 0);
    assert!(matches!(step(&[]), Step::Wait(why) if why.contains("start n2, n3")));
    assert_eq!(step(&[&upgraded]), Step::Raise);
    let Step::Refuse(reason) = step(&[&upgraded, &older]) else {
        panic!("an older build would stop at the command");
    };
    assert!(
        reason.starts_with("node `n3` at ") && reason.contains("stop all nodes"),
        "{reason}"
    );
    // The state of this node is stale.
    assert_eq!(
        step(&[&older, &greeting(2, FEATURE_LEVEL, FLOOR)]),
        Step::Start
    );
    // On an external control plane, one node is enough.
    assert_eq!(next_step(&world.state, RaftId(1), &[], &[]), Step::Raise);

    world.ok(Command::RaiseLevel {
        level: FLOOR,
        at: AT,
    });
    assert_eq!(
        next_step(&world.state, RaftId(1), &voters, &[&older]),
        Step::Start
    );
}
