//! Tests of the verdict on a whole cluster.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::config::ConfigChange;
use clusterkit_core::event::LeaveReason;
use clusterkit_core::health::{ApplicationReport, HealthReport};
use clusterkit_core::id::RaftId;
use clusterkit_core::notice::{Impact, Notice};
use clusterkit_core::operation::unsettled;
use clusterkit_core::pause::Work;
use clusterkit_core::status::{Status, Verdict, Votes};
use clusterkit_core::time::UnixMillis;

use crate::world::{AT, World, activate, disk, drain, ids, join, remove, spec};

fn judge(world: &World, has_quorum: bool, after: Duration) -> Status {
    let votes = Votes {
        standbys: Vec::new(),
        voters: (1..=3).map(RaftId).collect(),
        has_quorum,
    };
    let now = UnixMillis(AT.0 + u64::try_from(after.as_millis()).unwrap());
    let status = Status::of(&world.state, &votes, now);
    assert_eq!(status.partitions, 4);
    status
}

fn report_full_disk(world: &mut World, node: RaftId) {
    world.ok(Command::SetHealth {
        node,
        incarnation: world.state.node(node).unwrap().incarnation,
        report: HealthReport::disk_full(),
        promotions: Vec::new(),
        at: AT,
    });
}

#[test]
fn the_verdict_names_the_worst_and_what_follows() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    let check = |world: &World, verdict: Verdict, text: &str, next: Option<&str>, may_fail| {
        let status = judge(world, true, Duration::from_secs(60));
        let said = (status.verdict, &*status.text, status.next.as_deref());
        assert_eq!(said, (verdict, text, next));
        assert_eq!(status.may_fail, may_fail, "{text}");
    };
    let all = "4 partitions have all copies";
    check(&world, Verdict::Healthy, all, None, 1);
    let status = judge(&world, true, Duration::ZERO);
    assert!(status.is_limited_by_voters && status.since.is_none());

    world.ok(Command::Pause {
        work: Work::Repair,
        on: true,
        reason: "a move".into(),
        at: AT,
        by: None,
    });
    check(
        &world,
        Verdict::Healthy,
        all,
        Some("repair is paused: a move; `clusterkit resume repair` ends the pause"),
        1,
    );
    world.down(&[3]);
    let paused = "repair is paused, so their replicas are not replaced";
    check(&world, Verdict::Degraded, "n3 is down", Some(paused), 0);
    world.ok(Command::Pause {
        work: Work::Repair,
        on: false,
        reason: "".into(),
        at: AT,
        by: None,
    });
    let next = "no other node can take the missing replicas: start it again, or add a node";
    check(&world, Verdict::Degraded, "n3 is down", Some(next), 0);
    assert_eq!(judge(&world, true, Duration::ZERO).since, Some(AT));

    let mut larger = World::placed(4, 4, &[1, 2, 3]);
    larger.down(&[3]);
    let next = "other nodes rebuild the missing replicas in 4 min, unless the node returns";
    check(&larger, Verdict::Degraded, "n3 is down", Some(next), 0);
    let mut idle = World::placed(4, 4, &[1, 2, 3]);
    idle.down(&[4]);
    let next = "n4 has no data and is down; start it again or remove it";
    check(&idle, Verdict::Healthy, all, Some(next), 1);
    let mut small = World::placed(2, 4, &[1, 2]);
    small.configure(ConfigChange {
        replication_factor: Some(3),
        ..ConfigChange::default()
    });
    small.plan(&[]);
    let next = "replication factor 3 needs 1 more node";
    let text = "4 partitions have 2 of 3 copies";
    check(&small, Verdict::Healthy, text, Some(next), 0);

    let lost = judge(&world, false, Duration::ZERO);
    assert_eq!(
        (lost.verdict, &*lost.text),
        (
            Verdict::Unavailable,
            "no majority of the voters answers this node"
        )
    );
    assert_eq!(
        lost.next.as_deref(),
        Some(
            "start n3 again, or mend the network; a node that runs says in /v1/ready what it \
             waits for"
        )
    );
    world.down(&[1, 2]);
    let next = "start n1, n2 again: no other node has their newest data. If a node is permanently \
                lost, `clusterkit remove NODE --force` continues with older data";
    check(
        &world,
        Verdict::Unavailable,
        "4 partitions are unavailable: n1, n2 are down",
        Some(next),
        0,
    );
}

#[test]
fn a_flapping_node_is_not_taken_for_one_that_needs_a_start() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    world.down(&[3]);
    world.up(&[3]);
    world.down(&[3]);
    let next = |has_quorum, seconds| {
        judge(&world, has_quorum, Duration::from_secs(seconds))
            .next
            .unwrap()
    };
    assert_eq!(
        next(false, 0),
        "n3 failed repeatedly: a flapping node that runs is marked up by itself, after at most 30 \
         s of steady heartbeats. If it does not run: start n3 again, or mend the network; a node \
         that runs says in /v1/ready what it waits for"
    );
    assert!(next(true, 59).starts_with("n3 failed repeatedly"));
    assert!(!next(true, 60).contains("flapping"));
}

#[test]
fn the_copies_of_a_node_that_stays_away_are_still_missed() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    world.down(&[3]);
    world.ok(Command::Evict {
        nodes: vec![RaftId(3)],
        at: AT,
    });
    let status = judge(&world, true, Duration::from_secs(60));
    assert_eq!((status.verdict, status.short), (Verdict::Degraded, 4));
}

#[test]
fn a_cluster_that_grows_is_not_degraded() {
    let mut world = World::placed(3, 4, &[1, 2]);
    world.configure(ConfigChange {
        replication_factor: Some(3),
        ..ConfigChange::default()
    });
    let status = judge(&world, true, Duration::ZERO);
    assert_eq!(status.verdict, Verdict::Moving, "{}", status.text);
    assert_eq!(status.short, 4);
}

#[test]
fn a_change_that_waits_for_its_plan_is_not_healthy() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    world.ok(Command::UpdateNode {
        node: RaftId(2),
        weight: Some(2),
        zone: None,
        at: AT,
        by: None,
    });
    let status = judge(&world, true, Duration::ZERO);
    assert_eq!(status.verdict, Verdict::Moving, "{}", status.text);
}

#[test]
fn a_cluster_whose_node_catches_up_says_since_when() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    world.down(&[3]);
    world.up(&[3]);
    let status = judge(&world, true, Duration::from_secs(60));
    assert_eq!(status.text, "4 partitions are under-replicated");
    assert_eq!(status.since, Some(AT));
}

#[test]
fn the_status_counts_the_copies_that_writes_need() {
    let mut world = World::placed(5, 4, &[1, 2, 3]);
    let votes = Votes {
        standbys: Vec::new(),
        voters: (1..=5).map(RaftId).collect(),
        has_quorum: true,
    };
    assert_eq!(Status::of(&world.state, &votes, AT).may_fail, 2);
    world.configure(ConfigChange {
        min_in_sync: Some(2),
        ..ConfigChange::default()
    });
    assert_eq!(Status::of(&world.state, &votes, AT).may_fail, 1);
    world.down(&[2, 3]);
    let status = Status::of(&world.state, &votes, AT);
    let text = "n2, n3 are down, which leaves 4 partitions with too few in-sync replicas for \
                writes (min_in_sync is 2)";
    assert_eq!(status.text, text);
    let next = "other nodes get replicas of the partitions below min_in_sync in 5 min, unless the \
                node returns";
    assert_eq!(status.next.as_deref(), Some(next));
}

#[test]
fn a_replica_on_a_full_disk_is_no_spare() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    world.configure(ConfigChange {
        min_in_sync: Some(2),
        ..ConfigChange::default()
    });
    assert_eq!(judge(&world, true, Duration::ZERO).may_fail, 1);
    report_full_disk(&mut world, RaftId(3));
    assert_eq!(judge(&world, true, Duration::ZERO).may_fail, 0);
}

#[test]
fn the_status_says_that_too_few_nodes_acknowledge_below_min_in_sync() {
    let mut world = World::placed(1, 4, &[1]);
    world.configure(ConfigChange {
        replication_factor: Some(3),
        min_in_sync: Some(2),
        ..ConfigChange::default()
    });
    world.ok(Command::EnforceMinInSync { at: AT });
    world.plan(&[]);
    let votes = Votes {
        standbys: Vec::new(),
        voters: vec![RaftId(1)],
        has_quorum: true,
    };
    let next = "replication factor 3 needs 2 more nodes; until then, 1 replica can acknowledge a \
                write, although min_in_sync is 2";
    assert_eq!(
        Status::of(&world.state, &votes, AT).next.as_deref(),
        Some(next)
    );
}

#[test]
fn without_voters_only_the_replicas_limit_the_failures() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    let status = |world: &World, has_quorum, standbys: &[u64]| {
        let votes = Votes {
            voters: Vec::new(),
            has_quorum,
            standbys: standbys.iter().copied().map(RaftId).collect(),
        };
        Status::of(&world.state, &votes, AT)
    };
    let limits = |status: &Status| (status.verdict, status.may_fail, status.is_limited_by_voters);
    let settled = status(&world, true, &[]);
    assert_eq!(limits(&settled), (Verdict::Healthy, 2, false));
    assert_eq!(settled.next, None);
    assert_eq!(unsettled(&world.state), None);

    // The control plane is unreachable, or this is an observer that has no Raft log yet.
    let alone = status(&world, false, &[]);
    assert_eq!(limits(&alone), (Verdict::Unavailable, 0, false));
    assert_eq!(alone.text, "no leader responds to this node");
    assert!(!alone.next.unwrap().contains("voter"));

    // Raft is replacing its only voter.
    let joint = status(&world, true, &[1, 2]);
    assert_eq!(limits(&joint), (Verdict::Healthy, 0, true));

    world.down(&[3]);
    let degraded = status(&world, true, &[]);
    assert_eq!(limits(&degraded), (Verdict::Degraded, 1, false));
}

#[test]
fn a_cluster_is_degraded_until_a_node_with_an_empty_disk_has_its_replicas_again() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    world.down(&[3]);
    let mut emptied = spec(3);
    emptied.disk = disk(33);
    let node = world.ok(join(emptied, Some(3))).node.unwrap();
    world.ok(activate(node.0));
    assert_eq!(
        judge(&world, true, Duration::ZERO).verdict,
        Verdict::Degraded
    );
}

#[test]
fn replicas_that_a_failure_has_cost_keep_the_status_degraded_until_an_operator_accepts_that() {
    let evicted = || {
        let mut world = World::placed(3, 4, &[1, 2]);
        world.configure(ConfigChange {
            replication_factor: Some(3),
            ..ConfigChange::default()
        });
        world.down(&[3]);
        world.ok(Command::Evict {
            nodes: ids(&[3]),
            at: AT,
        });
        world
    };
    let mut world = evicted();
    let status = judge(&world, true, Duration::ZERO);
    let text = "n3 is down, which leaves 2 of 3 replicas and 2 nodes that can vote";
    assert_eq!((status.verdict, &*status.text), (Verdict::Degraded, text));
    assert!(status.next.unwrap().ends_with("run `clusterkit remove n3`"));
    world.ok(remove(3, false));
    assert_ne!(
        judge(&world, true, Duration::ZERO).verdict,
        Verdict::Degraded
    );

    // The leader forgets the node.
    let mut world = evicted();
    world.ok(drain(3, true, true));
    world.ok(Command::Remove {
        node: RaftId(3),
        reason: LeaveReason::Drained,
        force: false,
        at: AT,
        by: None,
    });
    assert_eq!(
        judge(&world, true, Duration::ZERO).text,
        "n3 has failed, which leaves 2 of 3 replicas"
    );
}

#[test]
fn a_node_that_crashes_and_restarts_before_it_is_marked_down_flaps() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    for _ in 0..3 {
        world.restart(3);
    }
    assert_eq!(world.state.primary_share_halvings(RaftId(3), AT), 2);
    let warns = |after| {
        judge(&world, true, after)
            .warnings
            .concat()
            .contains("n3 failed repeatedly")
    };
    assert!(warns(Duration::ZERO) && !warns(Duration::from_secs(15)));
}

#[test]
fn the_notices_of_all_nodes_are_shown_until_their_processes_end() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    let failing = Notice::new("requests", "requests keep failing").with_impact(Impact::Degraded);
    for node in ids(&[2, 3]) {
        let mut report = ApplicationReport::default();
        report.notices = vec![
            failing
                .clone()
                .since(AT)
                .with_error(&"timeout")
                .with_next("wait"),
        ];
        let incarnation = world.state.node(node).unwrap().incarnation;
        world.ok(Command::ReportApplication {
            node,
            incarnation,
            report,
            at: AT,
        });
    }
    let status = judge(&world, true, Duration::ZERO);
    let text = "n2, n3: requests keep failing (last error: timeout)";
    assert_eq!(
        (status.verdict, &*status.text, status.since),
        (Verdict::Degraded, text, Some(AT))
    );

    world.restart(3);
    let warnings = judge(&world, true, Duration::from_secs(20)).warnings;
    assert_eq!(
        warnings[0],
        "n2: requests keep failing (last error: timeout), for 20 s; wait"
    );
    assert!(
        warnings
            .concat()
            .contains("and 3 more wait (n3 copies partition 0"),
        "{warnings:?}"
    );
}

#[test]
fn a_minimum_that_lets_no_replica_fail_is_a_warning() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    world.ok(Command::EnforceMinInSync { at: AT });
    for (minimum, warns) in [(3, true), (2, false)] {
        world.configure(ConfigChange {
            min_in_sync: Some(minimum),
            ..ConfigChange::default()
        });
        let status = judge(&world, true, Duration::ZERO);
        assert_eq!(
            status
                .warnings
                .concat()
                .contains("`clusterkit config min_in_sync=2`"),
            warns,
            "{status:?}"
        );
    }
}

#[test]
fn a_dead_node_does_not_hide_a_full_disk() {
    let mut world = World::placed(3, 4, &[1, 2, 3]);
    report_full_disk(&mut world, RaftId(1));
    world.down(&[3]);
    let warnings = judge(&world, true, Duration::ZERO).warnings.concat();
    assert!(
        warnings.contains("n1 is unhealthy: disk full"),
        "{warnings}"
    );
}
