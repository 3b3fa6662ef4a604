//! A slow node: how the leader finds it, which roles it loses, and when it gets them back.

use std::assert_matches;
use std::time::Duration;

use clusterkit_core::adjust::may_stop;
use clusterkit_core::command::{Command, Expected};
use clusterkit_core::config::{ConfigChange, WritePolicy};
use clusterkit_core::health::{ApplicationReport, Health, HealthReport};
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::operation::unsettled;
use clusterkit_core::placement::MinimalMove;
use clusterkit_core::platform::{Prestop, StopFacts, prestop};
use clusterkit_core::slowness::{OutlierDetector, Resource, Sample};
use clusterkit_core::state::RESTORE_KEY;
use clusterkit_core::status::Verdict;
use clusterkit_core::time::Instant;

use crate::min_in_sync::{enforcing, status};
use crate::world::{AT, World, ids, spec};

const P: PartitionId = PartitionId(0);

fn mark(world: &mut World, node: u64) {
    world.ok(Command::MarkSlow {
        node: RaftId(node),
        resource: Some(Resource::Disk),
        promotions: Vec::new(),
        at: AT,
    });
}

/// Returns a cluster that bypasses a follower, and the row of its partition, which ends with that
/// follower.
fn bypassing() -> (World, [u64; 3]) {
    let mut world = enforcing();
    let row: [u64; 3] = world.row(0).try_into().unwrap();
    mark(&mut world, row[2]);
    assert_eq!(
        (world.behind(0), world.state.bypassed_replica(P)),
        (vec![row[2]], Some(RaftId(row[2])))
    );
    (world, row)
}

fn report_lagging(world: &mut World, node: u64) {
    let partition = &world.state.partitions()[0];
    let reporter = partition.primary.unwrap();
    let copies = vec![(P, partition.epoch, RaftId(node))];
    let incarnation = world.state.node(reporter).unwrap().incarnation;
    world.ok(Command::Lagging {
        reporter,
        incarnation,
        copies,
        lost: false,
        at: AT,
    });
}

fn report(world: &mut World, node: u64, change: impl FnOnce(&mut ApplicationReport)) {
    let node = RaftId(node);
    let mut report = ApplicationReport::default();
    change(&mut report);
    let incarnation = world.state.node(node).unwrap().incarnation;
    world.ok(Command::ReportApplication {
        node,
        incarnation,
        report,
        at: AT,
    });
}

fn set_unhealthy(world: &mut World, node: u64) {
    let node = RaftId(node);
    let report = HealthReport::new(Health::Unhealthy, "a test").unwrap();
    let incarnation = world.state.node(node).unwrap().incarnation;
    world.ok(Command::SetHealth {
        node,
        incarnation,
        report,
        promotions: Vec::new(),
        at: AT,
    });
}

#[test]
fn a_slow_primary_hands_over_leaves_the_isr_and_evicts_nobody() {
    let mut world = enforcing();
    world.configure(ConfigChange {
        handover_deadline_ms: Some(10_000),
        ..ConfigChange::default()
    });
    let row = world.row(0);
    let node = RaftId(row[0]);
    mark(&mut world, row[0]);
    report_lagging(&mut world, row[1]);
    assert!(world.behind(0).is_empty() && world.state.hands_over_leadership(node));
    let stages = vec![(P, world.state.handover(P).unwrap().stage)];
    world.ok(Command::Released {
        node,
        stages,
        at: AT,
    });
    assert_eq!((world.row(0)[0], world.behind(0)), (row[1], vec![row[0]]));
    let status = status(&world.state);
    assert_eq!((status.verdict, status.may_fail), (Verdict::Degraded, 1));
    assert!(
        status
            .text
            .starts_with(&format!("n{} is slow: its disk", row[0])),
        "{status:?}"
    );
}

#[test]
fn the_slow_replica_returns_when_the_partition_cannot_spare_it() {
    let causes: [fn(&mut World, u64); 6] = [
        |world, peer| drop(world.down(&[peer])),
        report_lagging,
        set_unhealthy,
        |world, peer| report(world, peer, |report| report.halted = [P].into()),
        |world, _| {
            drop(world.configure(ConfigChange {
                min_in_sync: Some(3),
                ..ConfigChange::default()
            }))
        },
        |world, _| {
            let mut policy = WritePolicy::default();
            let change = ConfigChange::default();
            policy.bypass_slow_nodes = Some(false);
            world.ok(Command::UpdatePolicy {
                policy,
                change,
                at: AT,
                by: None,
            });
        },
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let (mut world, [_, peer, slow]) = bypassing();
        cause(&mut world, peer);
        assert_eq!(world.state.bypassed_replica(P), None, "cause {number}");
        assert!(
            world.state.usable_replicas(&world.state.partitions()[0]) >= 2,
            "cause {number} skips the repair delay"
        );
        let told = format!("{:?}", status(&world.state));
        assert_eq!(
            told.contains("must return to the ISR"),
            world.state.slow_node().is_some(),
            "{told}"
        );
        world.sync(slow);
        assert!(!world.behind(0).contains(&slow), "cause {number}");
    }
}

#[test]
fn a_peer_stops_after_the_slow_replica_has_returned_and_relieves_it_later() {
    let (mut world, [_, peer, slow]) = bypassing();
    assert!(
        may_stop(&world.state, &[spec(peer).id], &[])
            .unwrap()
            .is_yes()
    );
    report(&mut world, peer, |report| {
        report.stop_request = Some(AT + Duration::from_secs(30))
    });
    let step = |world: &World| prestop(&world.state, RaftId(peer), StopFacts::default(), AT);
    assert_matches!(step(&world), Prestop::Wait(_));
    world.sync(slow);
    assert_matches!(step(&world), Prestop::Reserve { force: false, .. });
    world.restart(peer);
    world.sync(peer);
    assert_eq!(world.behind(0), [slow]);
}

#[test]
fn a_slow_node_relieves_an_unhealthy_primary_if_no_other_node_can() {
    let (mut world, [primary, peer, slow]) = bypassing();
    world.configure(ConfigChange {
        handover_deadline_ms: Some(0),
        ..ConfigChange::default()
    });
    world.down(&[peer]);
    set_unhealthy(&mut world, primary);
    world.sync(slow);
    assert_eq!(world.row(0)[0], slow);
}

#[test]
fn a_majority_stays_in_sync_whatever_the_minimum_is() {
    let mut world = World::placed(3, 1, &[1, 2]);
    mark(&mut world, 2);
    assert!(world.state.slow_node().is_some() && world.behind(0).is_empty());
}

/// Returns after how many rounds the leader changes its verdict, if the fsyncs of node 4 take
/// `fsync_ms`.
fn rounds_until_verdict(
    world: &mut World,
    outliers: &mut OutlierDetector,
    fsync_ms: u64,
) -> Option<u32> {
    (1..100).find(|_| {
        // The slow node blames others.
        for accused in ids(&[1, 2]) {
            outliers.handle_report(RaftId(4), accused, Duration::from_millis(50), Instant::ZERO);
        }
        let round = outliers
            .next_group(&world.state, Instant::ZERO)
            .unwrap()
            .map(|node| {
                let mut sample = Sample::default();
                sample.fsyncs = vec![Duration::from_millis(if node == RaftId(4) {
                    fsync_ms
                } else {
                    1
                })];
                (node, sample)
            });
        outliers
            .handle_round(&world.state, &MinimalMove::default(), round.into(), AT)
            .map(|command| world.ok(command))
            .is_some()
    })
}

#[test]
fn the_quiet_time_doubles_with_each_relapse() {
    let mut world = enforcing();
    let mut outliers = OutlierDetector::default();
    assert_eq!(outliers.next_group(&world.state, Instant::ZERO), None);
    for quiet in [5, 10, 20] {
        assert_eq!(
            rounds_until_verdict(&mut world, &mut outliers, 200),
            Some(4)
        );
        assert_eq!(world.state.slow_node().unwrap().node, RaftId(4));
        assert_eq!(rounds_until_verdict(&mut world, &mut outliers, 200), None);
        assert_eq!(
            rounds_until_verdict(&mut world, &mut outliers, 1),
            Some(quiet)
        );
        assert_eq!(world.state.slow_node(), None);
    }
}

#[test]
fn a_node_stays_slow_while_its_witness_is_down() {
    let mut world = World::placed(3, 1, &[1, 2, 3]);
    let mut outliers = OutlierDetector::default();
    mark(&mut world, 3);
    world.down(&[2]);
    world.sync(3);
    let mut recovers = |world: &World| {
        (0..10).any(|_| {
            assert_eq!(outliers.next_group(&world.state, Instant::ZERO), None);
            outliers
                .handle_round(&world.state, &MinimalMove::default(), [].into(), AT)
                .is_some()
        })
    };
    assert!(!recovers(&world));
    world.ok(Command::Evict {
        nodes: ids(&[2]),
        at: AT,
    });
    assert!(recovers(&world));
}

#[test]
fn the_slow_replica_is_in_sync_only_for_the_time_of_a_restore() {
    let (mut world, [.., slow]) = bypassing();
    world.ok(Command::write_data(
        RESTORE_KEY.into(),
        Some([].into()),
        Expected::Any,
    ));
    world.sync(slow);
    assert!(world.behind(0).is_empty());
    world.ok(Command::write_data(RESTORE_KEY.into(), None, Expected::Any));
    assert_eq!(world.behind(0), [slow]);
}

#[test]
fn a_slow_replica_that_has_lost_its_data_counts_only_after_it_has_caught_up() {
    let (mut world, [_, peer, slow]) = bypassing();
    let reporter = RaftId(slow);
    world.ok(Command::Lagging {
        reporter,
        incarnation: world.state.node(reporter).unwrap().incarnation,
        copies: vec![(P, world.state.partitions()[0].epoch, reporter)],
        lost: true,
        at: AT,
    });
    let redundancy = |world: &World| {
        let answer = may_stop(&world.state, &[spec(peer).id], &[]).unwrap();
        (
            answer.is_yes(),
            world.state.usable_replicas(&world.state.partitions()[0]),
        )
    };
    assert_eq!(redundancy(&world), (false, 2));
    world.sync(slow);
    assert_eq!(
        (redundancy(&world), world.behind(0)),
        ((true, 3), vec![slow])
    );
}

#[test]
fn a_cluster_settles_beside_a_slow_node() {
    let (mut world, [primary, peer, slow]) = bypassing();
    world.plan(&[(0, &[primary, peer, slow])]);
    assert_eq!(unsettled(&world.state), None);
    report_lagging(&mut world, peer);
    assert!(unsettled(&world.state).unwrap().contains("lagging replica"));
}

#[test]
fn the_bypass_resumes_after_an_abandoned_stop() {
    let (mut world, [_, peer, slow]) = bypassing();
    let expiry = AT + Duration::from_secs(30);
    report(&mut world, peer, |report| {
        report.stop_request = Some(expiry)
    });
    world.sync(slow);
    let departure = world.state.departure_of(RaftId(peer)).unwrap();
    assert_eq!(
        [AT, expiry].map(|now| departure.is_stop_abandoned(now)),
        [false, true]
    );
    assert!(world.behind(0).is_empty());
    report(&mut world, peer, |report| report.stop_request = None);
    assert_eq!(world.behind(0), [slow]);
}
