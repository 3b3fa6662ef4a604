//! Tests of nodes whose data directory the cluster has given up.

use super::*;

#[test]
fn a_member_that_was_given_up_does_not_return() {
    let cluster = Some(ClusterId::from_bytes([7; 16]));
    let peer = |number: u8, joined_at: u64| Peer {
        node: NodeId::new(format!("n{number}")).unwrap(),
        disk: DiskId::from_bytes([number; 16]),
        incarnation: Incarnation::first(1),
        raft_id: Some(RaftId(joined_at)),
        address: address(usize::from(number)),
    };
    let now = Instant::from_millis(1);
    let search = |joined_at, knows: Vec<Peer>, disowns| {
        let last = Incarnation::first(1);
        let rules = Rules::default();
        let me = peer(1, joined_at);
        let mut joining = ClusterSearch::new(me, last, cluster, true, rules, now);
        joining.begin_round(&[address(2)], false, now);
        let greeting = Greeting {
            from: peer(2, 2),
            standing: SearchState::Member { settled: true },
            knows,
            disowns,
            generation: 1_000,
            ..joining.greet(None, now)
        };
        joining.handle_answer(&address(2), &greeting, now, now);
        joining
    };
    let next = |joined_at, knows| search(joined_at, knows, false).decide(false, now);
    assert_eq!(next(9, vec![]), Next::GivenUp(peer(2, 2)));
    assert_eq!(next(9, vec![peer(1, 9)]), Next::Return);
    // The other node may not know yet that this one has joined.
    assert_eq!(next(1_009, vec![]), Next::Return);

    // A node that was admitted in an abandoned history joins as a new node, even if the cluster
    // knows its disk under another id.
    for knows in [vec![], vec![peer(1, 5)]] {
        assert_eq!(search(9, knows, true).decide(false, now), Next::Outdated);
    }
    // A running node also learns of its exclusion, in both cases.
    for disowns in [false, true] {
        assert_eq!(
            search(9, vec![], disowns).take_exclusion(),
            Some(peer(2, 2))
        );
    }
    assert_eq!(search(9, vec![peer(1, 9)], false).take_exclusion(), None);
}

#[test]
fn only_a_later_process_that_was_a_member_makes_the_data_directory_outdated() {
    let cluster = Some(ClusterId::from_bytes([7; 16]));
    let process = |number: u8, count: u64| Peer {
        node: NodeId::new(format!("n{number}")).unwrap(),
        disk: DiskId::from_bytes([number; 16]),
        incarnation: Incarnation { count, random: 1 },
        raft_id: Some(RaftId(u64::from(number))),
        address: address(usize::from(number)),
    };
    let now = Instant::from_millis(1);
    let next = |standing| {
        // The second process ended before it became a member again.
        let me = process(1, 3);
        let last = process(1, 1).incarnation;
        let mut joining = ClusterSearch::new(me, last, cluster, true, Rules::default(), now);
        let greeting = Greeting {
            from: process(2, 1),
            standing,
            knows: vec![process(1, 2)],
            ..joining.greet(None, now)
        };
        joining.begin_round(&[address(2)], false, now);
        joining.handle_answer(&address(2), &greeting, now, now);
        joining.begin_round(&[address(2)], false, now);
        joining.decide(false, now)
    };
    assert_eq!(next(SearchState::Returning), Next::Return);
    assert_eq!(next(SearchState::Member { settled: true }), Next::Outdated);
}
