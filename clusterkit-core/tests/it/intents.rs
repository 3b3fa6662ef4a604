//! Before an announced restart a node hands its primaries over. No data is copied, and the node
//! gets its primaries back when it returns.

use std::assert_matches;
use std::time::Duration;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::coordinator::{plan_request, promotions_without};
use clusterkit_core::event::{ChangeReason, ChangeStage};
use clusterkit_core::id::{NodeId, PartitionId, RaftId};
use clusterkit_core::intent::Intent;
use clusterkit_core::node::NodeStatus;
use clusterkit_core::operation::unsettled;
use clusterkit_core::placement::MinimalMove;

use crate::cluster::Cluster;
use crate::world::{AT, World};

/// Longer than the repair delay of [`Cluster::settled`].
const TTL: Duration = Duration::from_secs(60);
const RESTART: Intent = Intent::Restart { ttl_ms: 60_000 };

fn primaries(world: &Cluster, node: RaftId) -> Vec<PartitionId> {
    let partitions = world.state.partitions_by_id();
    let owned = partitions.filter(|(_, partition)| partition.primary == Some(node));
    owned.map(|(id, _)| id).collect()
}

fn held(world: &Cluster, node: RaftId) -> Vec<PartitionId> {
    let partitions = world.state.partitions_by_id();
    let held = partitions.filter(|(_, partition)| partition.is_member(node));
    held.map(|(id, _)| id).collect()
}

/// Returns the sorted members of all partitions.
fn members(world: &Cluster) -> Vec<Vec<RaftId>> {
    let rows = world.state.partitions().iter().map(|partition| {
        let mut row: Vec<RaftId> = partition.members().collect();
        row.sort_unstable();
        row
    });
    rows.collect()
}

/// Declares `intent` as a node does for an operator.
fn declare(
    world: &mut Cluster,
    node: &str,
    intent: Option<Intent>,
    force: bool,
) -> Result<Applied, Rejected> {
    let node = NodeId::new(node).unwrap();
    let adjustment = Adjustment::Intent {
        node,
        intent,
        force,
    };
    let mut command = adjustment.command(&world.state, world.wall()).unwrap();
    if let Command::SetIntent {
        node, promotions, ..
    } = &mut command
    {
        *promotions =
            promotions_without(&MinimalMove::default(), &world.state, *node, world.wall());
    }
    world.apply(&command)
}

#[test]
fn a_handover_moves_primaries_but_no_data_until_it_is_withdrawn() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    let before = members(&world);
    let copies = world.copies;
    assert_eq!(primaries(&world, two).len(), 9);
    let last = world.state.last_event();
    declare(&mut world, "node-2", Some(Intent::Handover), false).unwrap();
    let (events, _) = world.state.events_after(last);
    let told = |stage: ChangeStage| {
        let changes = events.iter().flat_map(|event| event.kind.changes());
        let manual = changes.filter(|change| {
            change.reason == ChangeReason::Manual && change.old_primary == Some(two)
        });
        manual.filter(|change| change.stage == stage).count()
    };
    assert_eq!(told(ChangeStage::Releasing), 9, "its work ends first");
    assert_eq!(
        told(ChangeStage::Switched),
        18,
        "one change for each new primary and one for each former"
    );
    assert_eq!(primaries(&world, two), [], "at once");
    world.run(Duration::from_secs(1));
    for other in ["node-1", "node-3", "node-4"] {
        assert_eq!(primaries(&world, world.id(other)).len(), 12, "evenly");
    }
    // Neither a new leader nor a failover gives it primaries.
    world.change_leader(world.id("node-3"));
    world.run(Duration::from_secs(20));
    assert_eq!(primaries(&world, two), []);
    assert_eq!(world.copies, copies);
    assert_eq!(members(&world), before);
    let four = world.id("node-4");
    world.processes.get_mut(&four).unwrap().up = false;
    world.run(Duration::from_secs(3));
    assert_eq!(world.state.node(four).unwrap().status, NodeStatus::Down);
    assert_eq!(primaries(&world, two), []);
    world.resume(four);
    world.run(Duration::from_secs(3));
    // A restart does not end a handover; only the operator withdraws it.
    world.restart(two);
    world.run(Duration::from_secs(5));
    assert_eq!(primaries(&world, two), []);
    declare(&mut world, "node-2", None, false).unwrap();
    world.run(Duration::from_secs(5));
    world.check_settled();
    assert_eq!(primaries(&world, two).len(), 9);
    assert_eq!(members(&world), before);
}

#[test]
fn a_plan_computed_before_an_intent_was_withdrawn_is_refused() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    declare(&mut world, "node-2", Some(Intent::Handover), false).unwrap();
    let basis = world.state.plan_basis();
    let request = plan_request(&world.state, basis, world.wall()).unwrap();
    let (placement, _) = request.compute(&MinimalMove::default()).unwrap();
    declare(&mut world, "node-2", None, false).unwrap();
    let refused = world.apply(&request.command(&placement)).unwrap_err();
    assert_matches!(refused, Rejected::StaleRoles { .. }, "{refused}");
    world.run(Duration::from_secs(5));
    assert_eq!(primaries(&world, two).len(), 9);
}

#[test]
fn an_intent_without_a_successor_is_refused_unless_forced() {
    let mut world = Cluster::settled(2, 2);
    let [one, two] = ["node-1", "node-2"].map(|name| world.id(name));
    declare(&mut world, "node-1", Some(Intent::Handover), false).unwrap();
    assert_eq!(primaries(&world, one), []);
    // The other node has all copies, but its own handover is declared.
    let state = world.state.clone();
    let refused = declare(&mut world, "node-2", Some(RESTART), false).unwrap_err();
    let all: Vec<PartitionId> = (0..36).map(PartitionId).collect();
    let named = NodeId::new("node-2").unwrap();
    assert_eq!(
        refused.to_string(),
        "no node except `node-2` can be primary of 36 partitions (0, 1, 2, 3, 4, 5, 6, 7, ..): \
         wait for replicas to sync, or force"
    );
    let partitions = all.clone();
    assert_eq!(
        refused,
        Rejected::NoSuccessor {
            id: named,
            partitions
        }
    );
    assert_eq!(world.state.epoch(), state.epoch());
    declare(&mut world, "node-2", Some(RESTART), true).unwrap();
    world.run(Duration::from_secs(2));
    assert_eq!(primaries(&world, two), all, "it stays primary");
}

#[test]
fn an_announced_restart_causes_no_repair_and_the_primaries_return() {
    let mut world = Cluster::settled(5, 3);
    let two = world.id("node-2");
    let before = members(&world);
    let roles = primaries(&world, two);
    let copies = world.copies;
    assert!(!roles.is_empty());
    declare(&mut world, "node-2", Some(RESTART), false).unwrap();
    assert_eq!(primaries(&world, two), []);
    world.run(Duration::from_secs(2));
    world.processes.get_mut(&two).unwrap().up = false;
    // Six times the repair delay, across a change of leader.
    world.run(Duration::from_secs(15));
    world.change_leader(world.id("node-3"));
    world.run(Duration::from_secs(15));
    let record = world.state.node(two).unwrap();
    assert_eq!((record.status, record.evicted), (NodeStatus::Down, false));
    assert_eq!(world.copies, copies);
    assert_eq!(
        world.state.outages(two),
        None,
        "an announced restart is no outage"
    );
    world.restart(two);
    assert_eq!(world.state.intent(two), None, "the restart ends the intent");
    world.run(Duration::from_secs(5));
    world.check_settled();
    assert_eq!(members(&world), before);
    assert_eq!(primaries(&world, two).len(), roles.len(), "its share");
}

#[test]
fn copies_are_replaced_when_a_node_does_not_return_in_time() {
    let mut world = Cluster::settled(5, 3);
    let two = world.id("node-2");
    declare(&mut world, "node-2", Some(RESTART), false).unwrap();
    world.processes.get_mut(&two).unwrap().up = false;
    world.run(TTL - Duration::from_secs(1));
    assert!(!world.state.node(two).unwrap().evicted);
    world.run(Duration::from_secs(2));
    assert_eq!(world.state.intent(two), None);
    assert!(world.state.node(two).unwrap().evicted);
    world.run(Duration::from_secs(5));
    assert!(!world.state.holds_anything(two));
}

#[test]
fn a_node_that_did_not_restart_gets_its_primaries_back_after_the_expiry() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    let copies = world.copies;
    let roles = primaries(&world, two).len();
    declare(&mut world, "node-2", Some(RESTART), false).unwrap();
    world.run(TTL - Duration::from_secs(1));
    assert_eq!(primaries(&world, two), []);
    world.run(Duration::from_secs(5));
    assert_eq!(
        (primaries(&world, two).len(), world.copies),
        (roles, copies)
    );
}

#[test]
fn another_node_that_fails_during_an_announced_restart_is_repaired() {
    let mut world = Cluster::settled(6, 3);
    let two = world.id("node-2");
    let three = world.id("node-3");
    declare(&mut world, "node-2", Some(RESTART), false).unwrap();
    for node in [two, three] {
        world.processes.get_mut(&node).unwrap().up = false;
    }
    world.run(Duration::from_secs(20));
    assert!(world.state.node(three).unwrap().evicted);
    assert!(!world.state.node(two).unwrap().evicted);
    let kept = held(&world, two);
    assert_eq!(
        kept.len(),
        18,
        "copies of an expected node are not replaced"
    );
    assert!(
        !world.state.holds_anything(three),
        "other nodes replaced all its copies"
    );
    // When the node returns, it catches up and gets its share of the data.
    world.restart(two);
    world.run(Duration::from_secs(10));
    let now = held(&world, two);
    assert!(kept.iter().all(|id| now.contains(id)));
    assert!((21..=22).contains(&now.len()), "{}", now.len());
}

#[test]
fn copies_planned_for_a_node_that_goes_down_are_made_by_other_nodes() {
    let mut world = Cluster::settled(5, 3);
    let two = world.id("node-2");
    // Copies do not finish, so the plan stays active.
    world.slow = true;
    let six = world.join("node-6");
    world.run(Duration::from_secs(2));
    let plan = world.state.plan().unwrap();
    assert!(!plan.targets.is_empty());
    let plan = plan.id;
    declare(&mut world, "node-6", Some(RESTART), false).unwrap();
    for node in [six, two] {
        world.processes.get_mut(&node).unwrap().up = false;
    }
    world.lose(None);
    world.slow = false;
    world.run(Duration::from_secs(20));
    assert!(world.state.node(two).unwrap().evicted);
    assert!(!world.state.node(six).unwrap().evicted);
    assert!(world.state.plan().is_none_or(|now| now.id != plan));
    assert!(
        !world.state.holds_anything(two),
        "the plan does not wait for node 6"
    );
    let short = world
        .state
        .partitions()
        .iter()
        .filter(|partition| partition.members().count() < 3);
    assert_eq!(short.count(), 0);
    world.restart(six);
    world.run(Duration::from_secs(10));
    world.check_settled();
    assert!(held(&world, six).len() >= 21);
}

#[test]
fn a_restart_duration_out_of_bounds_is_refused() {
    let mut world = World::placed(3, 1, &[1, 2, 3]);
    let mut refused = |ttl_ms: u64| {
        let command = Command::SetIntent {
            node: RaftId(2),
            intent: Some(Intent::Restart { ttl_ms }),
            force: true,
            promotions: Vec::new(),
            at: AT,
            by: None,
        };
        world.apply(command).err().map(|error| error.to_string())
    };
    let text = |given: u64| Some(format!("ttl_ms is `{given}`, must be 1000 to 86400000"));
    for given in [0, 999, 86_400_001, u64::MAX] {
        assert_eq!(refused(given), text(given));
    }
    assert_eq!([1_000, 86_400_000].map(&mut refused), [None, None]);
}

#[test]
fn a_leader_with_an_intent_transfers_leadership_to_a_node_without_one() {
    let mut world = Cluster::settled(3, 3);
    let [one, two, three] = ["node-1", "node-2", "node-3"].map(|name| world.id(name));
    assert_eq!(world.leader, one);
    declare(&mut world, "node-2", Some(Intent::Handover), false).unwrap();
    declare(&mut world, "node-1", Some(RESTART), false).unwrap();
    world.run(Duration::from_secs(1));
    assert_eq!(world.leader, three);
    assert_eq!(world.yielded.len(), 1);
    // If it is elected again, it transfers leadership again.
    world.change_leader(one);
    world.run(Duration::from_secs(5));
    assert_eq!((world.leader, world.yielded.len()), (three, 2));
    // If every node has an intent, the leader stays.
    declare(&mut world, "node-3", Some(Intent::Handover), true).unwrap();
    world.run(Duration::from_secs(10));
    assert_eq!((world.leader, world.yielded.len()), (three, 2));
    declare(&mut world, "node-2", None, false).unwrap();
    world.run(Duration::from_secs(1));
    assert_eq!((world.leader, world.yielded.len()), (two, 3));
}

#[test]
fn a_leader_with_an_intent_stays_leader_while_no_voter_is_without_one() {
    let mut world = Cluster::settled(5, 3);
    let [one, two, three] = ["node-1", "node-2", "node-3"].map(|name| world.id(name));
    world.voters = Some(vec![one, two, three]);
    for node in ["node-3", "node-2", "node-1"] {
        declare(&mut world, node, Some(Intent::Handover), true).unwrap();
    }
    world.run(Duration::from_secs(10));
    assert_eq!((world.leader, world.yielded.len()), (one, 0));
    declare(&mut world, "node-3", None, false).unwrap();
    world.run(Duration::from_secs(1));
    assert_eq!((world.leader, world.yielded.len()), (three, 1));
}

#[test]
fn rule_10_a_restart_that_would_leave_too_few_copies_is_refused_unless_forced() {
    let mut world = Cluster::settled(3, 2);
    let change = |min_in_sync: u32| {
        Adjustment::Config(ConfigChange {
            min_in_sync: Some(min_in_sync),
            ..ConfigChange::default()
        })
    };
    let command = change(2).command(&world.state, world.wall()).unwrap();
    world.apply(&command).unwrap();
    let two = world.id("node-2");
    let epoch = world.state.epoch();
    let refused = declare(&mut world, "node-2", Some(RESTART), false).unwrap_err();
    let Rejected::MayNotStop {
        lost,
        short,
        min_in_sync,
        ..
    } = &refused
    else {
        panic!("{refused}");
    };
    assert_eq!(
        (&lost[..], short, *min_in_sync),
        (&[][..], &held(&world, two), 2)
    );
    let text = refused.to_string();
    let begins = "node `node-2` may not stop now: fewer than 2 live in-sync replicas would be \
                  left of 24 partitions (";
    assert!(text.starts_with(begins), "{text}");
    assert!(
        text.ends_with("): wait for replicas to sync, or force"),
        "{text}"
    );
    assert_eq!(
        (world.state.intent(two), world.state.epoch()),
        (None, epoch)
    );
    // A handover is allowed, because all copies stay.
    declare(&mut world, "node-2", Some(Intent::Handover), false).unwrap();
    declare(&mut world, "node-2", Some(RESTART), true).unwrap();
    assert!(world.state.expected_until(two).is_some());
    let command = change(1).command(&world.state, world.wall()).unwrap();
    world.apply(&command).unwrap();
    declare(&mut world, "node-2", Some(RESTART), false).unwrap();
    // With node 1 down, node 2 has the last copy of some partitions.
    let one = world.id("node-1");
    world.change_leader(world.id("node-3"));
    world.run(Duration::from_secs(3));
    world.processes.get_mut(&one).unwrap().up = false;
    world.run(Duration::from_secs(3));
    let refused = declare(&mut world, "node-2", Some(RESTART), false).unwrap_err();
    assert_matches!(&refused, Rejected::MayNotStop { lost, .. } if !lost.is_empty(), "{refused}");
}

#[test]
fn a_cluster_is_not_settled_before_a_node_has_its_primaries_back() {
    let mut world = Cluster::settled(4, 3);
    let two = world.id("node-2");
    declare(&mut world, "node-2", Some(Intent::Handover), false).unwrap();
    world.run(Duration::from_secs(1));
    declare(&mut world, "node-2", None, false).unwrap();
    assert_eq!(primaries(&world, two), []);
    assert!(unsettled(&world.state).is_some());
    world.run(Duration::from_secs(1));
    assert_eq!(primaries(&world, two).len(), 9);
    assert_eq!(unsettled(&world.state), None);
}
