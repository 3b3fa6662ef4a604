//! The history of plans that every node records from the log: equal on all nodes, limited in size,
//! with certificates computed on demand.

use clusterkit_core::command::{Applied, Command};
use clusterkit_core::coordinator::{PlanRequest, plan_request};
use clusterkit_core::event::{ChangeReason, Event, EventKind, PlanTrigger, RebalanceStarted};
use clusterkit_core::explain::{PLANS_KEPT, PlanHistory, PlanRecord};
use clusterkit_core::id::{LogIndex, NodeId, PartitionId, PlanId, RaftId};
use clusterkit_core::placement::{MinimalMove, Rendezvous};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;

use crate::world::{AT, World};

/// Computes a plan on the current state, as a leader does, and applies it.
fn rebalance(world: &mut World) -> PlanRecord {
    let request = plan_request(&world.state, world.state.plan_basis(), AT).unwrap();
    let (placement, refuted) = request.compute(&MinimalMove::new()).unwrap();
    assert_eq!(refuted, None);
    let request = PlanRequest {
        trigger: PlanTrigger::Manual,
        ..request
    };
    let mut record = PlanRecord::new(&world.state, &request, placement, "minimal_move");
    let applied = world.ok(request.command(&record.placement));
    record.plan = Some(PlanId(applied.index.0));
    record
}

/// Changes the weight of `node`, so that a new plan is needed.
fn weigh(world: &mut World, node: u64, weight: u32) {
    world.ok(Command::UpdateNode {
        node: RaftId(node),
        weight: Some(weight),
        zone: None,
        at: AT,
        by: None,
    });
}

/// Returns the history of a node that records the log of `world` from the entry at `from`.
fn replay(world: &World, from: usize) -> PlanHistory {
    let mut state = ClusterState::new();
    for (at, command, _) in &world.log[..from] {
        let _ = state.apply(*at, command);
    }
    let mut history = PlanHistory::starting_after(state.applied());
    for (at, command, outcome) in &world.log[from..] {
        assert_eq!(history.apply(&mut state, *at, command), *outcome);
    }
    assert_eq!(state, world.state);
    history
}

fn records(history: &PlanHistory) -> Vec<&PlanRecord> {
    history.newest_first().map(|record| &**record).collect()
}

#[test]
fn a_node_that_returns_no_events_keeps_the_same_state() {
    let mut world = World::formed(4, 24, 2);
    rebalance(&mut world);
    let mut state = ClusterState::new();
    let mut history = PlanHistory::default();
    for (at, command, outcome) in &world.log {
        let events = Vec::new();
        let expected = outcome.clone().map(|applied| Applied { events, ..applied });
        assert_eq!(
            history.apply_with(&mut state, *at, command, false),
            expected
        );
    }
    assert!(state.events().any(|event| !event.kind.changes().is_empty()));
    assert_eq!(state, world.state);
}

#[test]
fn a_node_that_only_applies_the_log_records_the_leaders_plan() {
    let mut world = World::formed(4, 24, 2);
    rebalance(&mut world);
    weigh(&mut world, 2, 3);
    let computed = rebalance(&mut world);
    assert!(computed.placement.moves > 0);
    let history = replay(&world, 0);
    assert_eq!(history.after(), LogIndex(0));
    let [seen, first] = records(&history)[..] else {
        panic!("expected two plans: {history:?}")
    };
    assert_eq!(
        seen.placement.certificate, None,
        "the log carries no certificate"
    );
    assert_eq!(seen.proven(&MinimalMove::new()).unwrap(), computed);
    assert_eq!(first.trigger, PlanTrigger::Manual);
    assert!(first.input.current.total() == 0, "the first placement");

    let moved = (0..24)
        .map(PartitionId)
        .find(|&partition| seen.changes(partition));
    let node = NodeId::new("n2").unwrap();
    let proven = seen.proven(&MinimalMove::new()).unwrap();
    assert_eq!(
        proven.explain(moved, Some(&node)).unwrap(),
        computed.explain(moved, Some(&node)).unwrap()
    );
    assert!(seen.concerns(moved, Some(&node)) && seen.concerns(None, Some(&node)));
    let stranger = NodeId::new("n9").unwrap();
    assert!(!seen.concerns(moved, Some(&stranger)));
}

#[test]
fn the_events_of_a_manual_plan_name_it_as_manual() {
    let mut world = World::formed(3, 12, 2);
    rebalance(&mut world);
    weigh(&mut world, 2, 3);
    rebalance(&mut world);
    let started = |event: &Event| match &event.kind {
        EventKind::RebalanceStarted(RebalanceStarted { trigger, .. }) => Some(*trigger),
        _ => None,
    };
    let (_, _, planned) = world.log.last().unwrap();
    let triggers: Vec<_> = planned
        .as_ref()
        .unwrap()
        .events
        .iter()
        .filter_map(started)
        .collect();
    assert_eq!(triggers, [PlanTrigger::Manual]);
    let reasons: Vec<ChangeReason> = world
        .start_all()
        .events
        .iter()
        .flat_map(|event| event.kind.changes())
        .map(|change| change.reason)
        .collect();
    assert!(!reasons.is_empty());
    assert!(reasons.iter().all(|reason| *reason == ChangeReason::Manual));
}

#[test]
fn another_strategy_adds_no_certificate_and_changes_no_row() {
    let mut world = World::formed(4, 24, 2);
    let computed = rebalance(&mut world);
    let history = replay(&world, 0);
    let seen = records(&history)[0].proven(&Rendezvous::default()).unwrap();
    assert_eq!(seen.placement.rows, computed.placement.rows);
    assert_eq!(seen.explain(None, None).unwrap().minimum, None);
    assert_eq!(computed.explain(None, None).unwrap().minimum, Some(48));
}

#[test]
fn the_last_plans_are_kept_and_the_history_names_its_first_log_index() {
    let mut world = World::formed(3, 12, 2);
    let mut plans = vec![rebalance(&mut world)];
    for round in 0..PLANS_KEPT {
        weigh(&mut world, 2, 2 + u32::from(round % 2 == 0));
        plans.push(rebalance(&mut world));
    }
    let history = replay(&world, 0);
    let kept: Vec<_> = records(&history).iter().map(|record| record.plan).collect();
    let newest: Vec<_> = plans.iter().rev().map(|record| record.plan).collect();
    assert_eq!(kept, newest[..PLANS_KEPT]);
    let dropped = plans[0].plan.unwrap();
    assert_eq!(history.after(), LogIndex(dropped.0));
}

#[test]
fn a_node_that_starts_from_a_snapshot_records_only_later_plans() {
    let mut world = World::formed(3, 12, 2);
    rebalance(&mut world);
    let covered = world.log.len();
    weigh(&mut world, 3, 2);
    let later = rebalance(&mut world);
    let history = replay(&world, covered);
    assert_eq!(history.after(), world.log[covered - 1].0);
    let [seen] = records(&history)[..] else {
        panic!("expected one plan: {history:?}")
    };
    assert_eq!(seen.plan, later.plan);
}

#[test]
fn a_plan_that_is_refused_or_changes_nothing_is_not_kept() {
    let mut world = World::formed(3, 12, 2);
    let request = plan_request(&world.state, world.state.plan_basis(), AT).unwrap();
    let (placement, _) = request.compute(&MinimalMove::new()).unwrap();
    let first = world.ok(request.command(&placement)).index;
    // The epoch has risen, so the same plan is refused.
    world.refused(request.command(&placement));
    rebalance(&mut world);
    let history = replay(&world, 0);
    let kept: Vec<_> = records(&history).iter().map(|record| record.plan).collect();
    assert_eq!(kept, [Some(PlanId(first.0))]);
}

#[test]
fn a_plan_explains_past_failures_the_same_way_on_every_node_and_at_any_time() {
    let mut world = World::formed(4, 24, 2);
    rebalance(&mut world);
    for _ in 0..2 {
        world.down(&[2]);
        world.up(&[2]);
        world.sync(2);
    }
    let computed = rebalance(&mut world);
    assert_eq!(computed.input.nodes[1].reluctance, 1);
    assert_eq!(computed.at, AT);
    let history = replay(&world, 0);
    let seen = records(&history)[0].proven(&MinimalMove::new()).unwrap();
    assert_eq!(seen, computed);
    // An hour later the failures do not count for a new plan, but the explanation of the old plan
    // stays.
    let later = UnixMillis(AT.0 + 3_600_000);
    let request = plan_request(&world.state, world.state.plan_basis(), later).unwrap();
    assert_eq!(request.input.nodes[1].reluctance, 0);
}
