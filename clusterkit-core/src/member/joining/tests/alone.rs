//! Tests of when a node bootstraps a cluster if no other node responds to it.

use super::*;

/// Returns after how many milliseconds the node at the first address bootstraps, if no other node
/// responds.
fn bootstraps_alone(rules: Rules, seeds: &[Arc<str>]) -> Option<u64> {
    let me = Peer {
        node: NodeId::new("n0").unwrap(),
        disk: DiskId::from_bytes([1; 16]),
        incarnation: Incarnation::first(1),
        raft_id: None,
        address: address(0),
    };
    let last = Incarnation::default();
    let mut search = ClusterSearch::new(me, last, None, false, rules, Instant::ZERO);
    (0..60_000).step_by(100).find(|millis| {
        let now = Instant::from_millis(*millis);
        search.begin_round(seeds, false, now);
        let own = search.greet(None, now);
        search.handle_answer(&address(0), &own, now, now);
        search.decide(false, now) == Next::Bootstrap
    })
}

#[test]
fn an_unreachable_seed_prevents_a_bootstrap_unless_one_node_is_expected() {
    let seeds = [address(0), address(1)];
    let expecting = |expect| Rules {
        expect,
        ..Rules::default()
    };
    assert_eq!(bootstraps_alone(expecting(0), &seeds), None);
    assert_eq!(bootstraps_alone(expecting(1), &seeds), Some(3_000));
}

#[test]
fn a_node_without_other_seeds_listens_before_it_bootstraps() {
    let rules = Rules {
        listens: true,
        ..Rules::default()
    };
    assert_eq!(bootstraps_alone(rules.clone(), &[]), Some(600));
    assert_eq!(bootstraps_alone(rules.clone(), &[address(0)]), Some(600));
    let insisting = Rules {
        bootstrap: Some(true),
        ..rules
    };
    assert_eq!(bootstraps_alone(insisting, &[]), Some(0));
}
