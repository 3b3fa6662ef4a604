//! Partitions below `min_in_sync`: which replica replaces a lost one, how they are repaired, and
//! what the status says.

use std::time::Duration;

use clusterkit_core::alarm::AlarmKind;
use clusterkit_core::command::Command;
use clusterkit_core::config::{ClusterConfig, ConfigChange};
use clusterkit_core::health::{ApplicationReport, Health, HealthReport};
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::status::{Status, Verdict, Votes};

use crate::cluster::Cluster;
use crate::stores::{Found, lost, placed, start};
use crate::world::{AT, World, ids, join, remove, spec};

const P: PartitionId = PartitionId(0);

/// Returns five nodes with one partition on the first three, whose application enforces a
/// `min_in_sync` of 2.
pub(crate) fn enforcing() -> World {
    let mut world = placed(5, 1, &[1, 2, 3]);
    world.configure(ConfigChange {
        min_in_sync: Some(2),
        ..ConfigChange::default()
    });
    world.ok(Command::EnforceMinInSync { at: AT });
    world
}

pub(crate) fn status(state: &ClusterState) -> Status {
    let votes = Votes {
        has_quorum: true,
        ..Votes::default()
    };
    Status::of(state, &votes, AT)
}

/// Returns a cluster in which node 3 has missed a write, and node 2 went down after it.
fn with_last_replica() -> World {
    let mut world = enforcing();
    world.down(&[3]);
    world.write();
    world.down(&[2]);
    assert_eq!(world.state.eligible_replicas(P), ids(&[2]));
    world.down(&[1]);
    world.up(&[3]);
    world
}

#[test]
fn a_partition_waits_for_the_eligible_replica_when_the_last_one_loses_its_disk() {
    for found in [None, Some(Found::Nothing), Some(Found::OldCopy)] {
        let mut world = with_last_replica();
        let applied = match found {
            Some(found) => start(&mut world, 1, found),
            None => {
                let mut wiped = spec(1);
                wiped.disk = crate::world::disk(99);
                world.ok(join(wiped, Some(1)))
            }
        };
        assert_eq!((lost(&applied), world.row(0)[0]), (vec![], 0), "{found:?}");
        let status = status(&world.state);
        assert_eq!(status.verdict, Verdict::Unavailable);
        assert_eq!(status.text, "1 partition is unavailable: n2 is down");
        world.up(&[2]);
        assert_eq!(world.row(0)[0], 2);
        world.sync(3);
        assert_eq!(world.state.eligible_replicas(P), []);
    }
}

#[test]
fn an_eligible_replica_takes_over_from_a_primary_that_is_down() {
    let mut world = with_last_replica();
    assert!(status(&world.state).text.ends_with("n1, n2 are down"));
    assert_eq!(lost(&world.up(&[2])), []);
    assert_eq!(
        (world.row(0)[0], world.state.eligible_replicas(P)),
        (2, &ids(&[1])[..])
    );

    // The same holds for an eligible replica that is catching up when the primary fails.
    world.up(&[1]);
    world.down(&[2]);
    assert_eq!(world.row(0)[0], 1);
}

fn give_up(world: &World) -> Command {
    let partitions = vec![(P, world.state.partitions()[0].epoch)];
    Command::GiveUpReplicas { partitions, at: AT }
}

fn set_awaits_replicas(world: &mut World, node: u64, setting: Option<bool>) {
    let node = RaftId(node);
    let mut report = ApplicationReport::default();
    report.awaits_replicas = setting;
    let incarnation = world.state.node(node).unwrap().incarnation;
    world.ok(Command::ReportApplication {
        node,
        incarnation,
        report,
        at: AT,
    });
}

#[test]
fn a_replica_is_given_up_once_with_an_alarm_unless_any_node_forbids_that() {
    let mut world = enforcing();
    set_awaits_replicas(&mut world, 1, Some(false));
    set_awaits_replicas(&mut world, 4, Some(true));
    world.down(&[2, 3]);
    assert_eq!(lost(&world.ok(give_up(&world))), []);
    set_awaits_replicas(&mut world, 4, None);
    assert_eq!(lost(&world.ok(give_up(&world))), [(0, Some(1))]);
    assert_eq!(lost(&world.ok(give_up(&world))), []);
    assert_eq!(world.state.alarms()[0].kind, AlarmKind::DataLoss);
}

#[test]
fn a_replica_is_awaited_without_a_limit_unless_it_is_ephemeral_or_a_node_prefers_availability() {
    let mut world = enforcing();
    let limit = |world: &World, missing: &[u64]| world.state.replica_wait_limit(&ids(missing));
    assert_eq!(limit(&world, &[2]), None);
    let node = RaftId(2);
    let mut report = ApplicationReport::default();
    report.is_ephemeral = true;
    let incarnation = world.state.node(node).unwrap().incarnation;
    world.ok(Command::ReportApplication {
        node,
        incarnation,
        report,
        at: AT,
    });
    assert_eq!(limit(&world, &[2]).map(|limit| limit.as_secs()), Some(10));
    assert_eq!(limit(&world, &[2, 3]), None);
    set_awaits_replicas(&mut world, 1, Some(false));
    assert_eq!(limit(&world, &[3]).map(|limit| limit.as_secs()), Some(300));
}

#[test]
fn only_a_forced_removal_chooses_an_older_replica() {
    let mut world = with_last_replica();
    start(&mut world, 1, Found::Nothing);
    assert_eq!(lost(&world.ok(remove(2, true))), [(0, Some(3))]);
    assert_eq!(world.row(0)[0], 3);
}

#[test]
fn any_eligible_replica_ends_the_wait() {
    for first in [2, 3] {
        let mut world = enforcing();
        world.down(&[2, 3]);
        assert_eq!(lost(&start(&mut world, 1, Found::Nothing)), []);
        assert!(status(&world.state).text.ends_with("n2, n3 are down"));
        start(&mut world, first, Found::Store);
        assert_eq!(world.row(0)[0], first);
        assert_eq!(world.state.eligible_replicas(P), ids(&[5 - first]));
    }
}

#[test]
fn a_replica_is_not_eligible_after_writes_went_on_without_it_or_its_store_was_lost() {
    let mut world = enforcing();
    world.down(&[2, 3]);
    start(&mut world, 3, Found::Nothing);
    assert_eq!(world.state.eligible_replicas(P), ids(&[2]));
    world.configure(ConfigChange {
        min_in_sync: Some(1),
        ..ConfigChange::default()
    });
    assert_eq!(world.state.eligible_replicas(P), []);
}

#[test]
fn the_newest_replica_is_awaited_also_where_writes_go_on_alone() {
    let mut world = placed(3, 1, &[1, 2, 3]);
    for node in [3, 2] {
        world.down(&[node]);
        world.write();
    }
    world.down(&[1]);
    world.up(&[3]);
    assert_eq!(lost(&start(&mut world, 1, Found::Nothing)), [(0, Some(2))]);
    assert_eq!(world.row(0)[0], 0);
}

#[test]
fn the_status_is_unavailable_while_writes_are_refused() {
    let mut world = enforcing();
    world.down(&[2, 3]);
    let status = status(&world.state);
    assert_eq!(
        (status.verdict, status.read_only, status.unserved),
        (Verdict::Unavailable, 1, 0)
    );
    let text = "1 partition cannot be written, with too few replicas in sync (min_in_sync is 2): \
                n2, n3 are down";
    assert_eq!(status.text, text);
}

#[test]
fn the_status_names_an_unhealthy_node_and_is_unavailable_if_it_must_stay_primary() {
    for (row, verdict) in [
        (&[1, 2][..], Verdict::Degraded),
        (&[1], Verdict::Unavailable),
    ] {
        let mut world = World::placed(2, 1, row);
        let mut report = HealthReport::new(Health::Unhealthy, "fsync hangs").unwrap();
        report.is_blocked = true;
        world.ok(Command::SetHealth {
            node: RaftId(1),
            incarnation: world.state.node(RaftId(1)).unwrap().incarnation,
            report,
            promotions: Vec::new(),
            at: AT,
        });
        let status = status(&world.state);
        assert_eq!(status.verdict, verdict);
        assert!(status.text.contains("n1") && status.text.ends_with("fsync hangs"));
    }
}

/// Returns a running cluster of five nodes with a `min_in_sync` of 2, in which the nodes `dead`
/// have just died.
fn cluster(repair_delay_ms: u64, dead: &[&str]) -> Cluster {
    let mut cluster = Cluster::with(ClusterConfig {
        partition_count: 36,
        min_in_sync: 2,
        repair_delay_ms,
        ..ClusterConfig::default()
    });
    for number in 2..=5 {
        cluster.join(&format!("node-{number}"));
    }
    cluster.run(Duration::from_secs(2));
    for id in dead {
        let node = cluster.id(id);
        cluster.processes.get_mut(&node).unwrap().up = false;
    }
    cluster
}

#[test]
fn protected_mode_repairs_only_the_partitions_below_min_in_sync() {
    let below = |state: &ClusterState| {
        let all = state.partitions().iter();
        all.filter(|partition| state.is_below_min_in_sync(partition))
            .count()
    };
    let mut cluster = cluster(10_000, &["node-4", "node-5"]);
    let before = cluster.copies;
    cluster.run(Duration::from_secs(9));
    let short = below(&cluster.state);
    assert!(short > 0 && cluster.copies == before, "the delay holds");
    cluster.run(Duration::from_secs(20));
    assert_eq!(below(&cluster.state), 0);
    assert_eq!(cluster.copies - before, 2 * short);
    assert_eq!(cluster.view(cluster.leader).protected, Some(true));
    for id in ["node-4", "node-5"] {
        cluster.restart(cluster.id(id));
    }
    cluster.run(Duration::from_secs(60));
    cluster.check_settled();
}

#[test]
fn a_broken_link_is_named_starts_the_repair_and_expires() {
    let mut cluster = cluster(300_000, &["node-5"]);
    cluster.run(Duration::from_secs(5));
    let dead = cluster.id("node-5");
    let has_lost =
        |(_, partition): &(_, &clusterkit_core::partition::Partition)| partition.is_member(dead);
    let (id, partition) = cluster.state.partitions_by_id().find(has_lost).unwrap();
    let [primary, replica] = partition.in_sync().collect::<Vec<_>>()[..] else {
        panic!("{partition:?}")
    };
    let copies = vec![(id, partition.epoch, replica)];
    let link = [primary, replica].map(|node| cluster.state.name_of(node));
    for _ in 0..7 {
        assert!(!cluster.state.node(dead).unwrap().evicted);
        let unreached = Command::Lagging {
            reporter: primary,
            incarnation: cluster.state.node(primary).unwrap().incarnation,
            copies: copies.clone(),
            lost: false,
            at: cluster.wall(),
        };
        cluster.apply(&unreached).unwrap();
        let status = status(&cluster.state);
        let is_named = status.text.ends_with(&link.join(" cannot reach "));
        assert!(is_named && status.verdict == Verdict::Unavailable);
        cluster.run(Duration::from_millis(500));
    }
    assert!(cluster.state.node(dead).unwrap().evicted);
    cluster.run(Duration::from_secs(10));
    assert_eq!(cluster.state.broken_links(), []);
    cluster.check_settled();
}
