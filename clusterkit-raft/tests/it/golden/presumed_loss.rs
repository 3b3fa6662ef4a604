//! The part of the state that feature level 11 has added.

use super::*;

#[test]
fn a_state_with_a_presumed_loss_is_read() {
    let mut state = ClusterState::new();
    let apply = |state: &mut ClusterState, command: Command| {
        state
            .apply(LogIndex(state.applied().0 + 1), &command)
            .unwrap();
    };
    let cluster = ClusterId::from_bytes([5; 16]);
    let at = AT;
    let config = ClusterConfig {
        partition_count: 1,
        replication_factor: 2,
        ..ClusterConfig::default()
    };
    let node = spec(1);
    apply(
        &mut state,
        Command::Bootstrap {
            cluster,
            config,
            node,
            at,
        },
    );
    apply(
        &mut state,
        Command::Join {
            node: spec(2),
            replaces: None,
            at,
        },
    );
    apply(
        &mut state,
        Command::Activate {
            node: RaftId(2),
            at,
        },
    );
    let plan = Command::Plan {
        base: state.epoch(),
        eligibility_changed_at: state.eligibility_changed_at(),
        trigger: PlanTrigger::Rebalance,
        trigger_node: None,
        basis: state.plan_basis(),
        targets: [(PartitionId(0), vec![RaftId(1), RaftId(2)])]
            .into_iter()
            .collect(),
        at,
        by: Some(Arc::from("alice")),
    };
    apply(&mut state, plan);
    apply(
        &mut state,
        Command::MarkDown {
            nodes: vec![RaftId(2)],
            promotions: Vec::new(),
            at,
        },
    );
    let partitions = vec![(PartitionId(0), state.partitions()[0].epoch)];
    apply(&mut state, Command::GiveUpReplicas { partitions, at });
    assert!(format!("{state:?}").contains("witnesses: [RaftId(2)]"));
    check("state-presumed-loss", &[state]);
}
