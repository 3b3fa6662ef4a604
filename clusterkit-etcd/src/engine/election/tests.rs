//! The election timer and the leader's count of complaints, at the times of `Profile::Lan`.

use std::assert_matches;

use super::*;

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn election() -> Election {
    Election::new(Duration::from_millis(300), 0.6, at(0))
}

fn standby(election: &mut Election, millis: u64) -> Step {
    election.poll(Incumbent::Other, true, at(millis))
}

const SILENT: Step = Step::Suspect { is_silent: true };

#[test]
fn a_member_whose_lease_is_renewed_writes_nothing() {
    let mut election = election();
    for now in (100..10_000).step_by(100) {
        assert_matches!(standby(&mut election, now), Step::Wait(_));
        election.responded(true, at(now));
    }
}

#[test]
fn a_standby_claims_within_half_a_lease_of_a_crash() {
    let mut election = election();
    assert_eq!(standby(&mut election, 299), Step::Wait(at(300)));
    assert_eq!(standby(&mut election, 300), SILENT);
    election.suspected(7, at(310));
    assert_eq!(standby(&mut election, 310), Step::Wait(at(480)));
    assert_eq!(
        standby(&mut election, 480),
        Step::Claim { suspicion: Some(7) }
    );
}

#[test]
fn a_member_cut_off_from_the_leader_backs_off_until_a_renewal() {
    let mut election = election();
    let mut now = at(300);
    let mut pauses = Vec::new();
    for _ in 0..7 {
        assert_eq!(election.poll(Incumbent::Other, true, now), SILENT);
        election.suspected(7, now);
        // The leader has deleted the suspicion.
        election.lost(now);
        let Step::Wait(next) = election.poll(Incumbent::Other, true, now) else {
            panic!("no backoff");
        };
        pauses.push(next.saturating_since(now).as_millis());
        now = next;
    }
    assert_eq!(pauses, [600, 900, 1_500, 2_700, 5_100, 5_300, 5_300]);
    election.responded(true, at(60_000));
    assert_eq!(standby(&mut election, 60_000), Step::Wait(at(60_300)));
}

#[test]
fn a_leader_that_lost_etcd_is_suspected_but_not_called_silent() {
    let mut election = election();
    election.responded(false, at(250));
    assert_eq!(
        standby(&mut election, 300),
        Step::Suspect { is_silent: false }
    );
}

#[test]
fn after_an_election_in_etcd_the_leader_has_time_to_return() {
    let mut election = election();
    for attempt in [300, 600, 1_200, 1_800] {
        assert_eq!(standby(&mut election, attempt), SILENT);
    }
    election.suspected(7, at(1_805));
    assert_eq!(standby(&mut election, 1_805), Step::Wait(at(2_705)));
    election.responded(true, at(2_500));
    assert_eq!(standby(&mut election, 2_705), Step::Wait(at(2_800)));
}

#[test]
fn a_renewal_during_the_write_withdraws_the_suspicion() {
    let mut election = election();
    assert_eq!(standby(&mut election, 300), SILENT);
    election.responded(true, at(305));
    election.suspected(7, at(310));
    assert_eq!(standby(&mut election, 500), Step::Wait(at(605)));
}

#[test]
fn a_pause_of_this_process_is_not_held_against_the_leader() {
    let mut election = election();
    election.paused(Duration::from_secs(2), at(2_050));
    assert_eq!(standby(&mut election, 2_050), Step::Wait(at(2_300)));
}

#[test]
fn an_observer_leaves_the_standbys_time() {
    let mut election = election();
    let mut observer = |millis| election.poll(Incumbent::Other, false, at(millis));
    assert_matches!(observer(3_590), Step::Wait(_));
    assert_eq!(observer(3_610), SILENT);
    election.suspected(7, at(3_610));
    let step = election.poll(Incumbent::Other, false, at(3_610));
    assert_eq!(step, Step::Wait(at(4_510)));
}

#[test]
fn a_leader_that_is_known_to_be_gone_is_replaced_without_a_suspicion() {
    let claim = Step::Claim { suspicion: None };
    assert_eq!(election().poll(Incumbent::Vacant, true, at(0)), claim);
    let observer = |millis| election().poll(Incumbent::Vacant, false, at(millis));
    assert_eq!((observer(0), observer(300)), (Step::Wait(at(300)), claim));
}

#[test]
fn a_restarted_leader_suspects_its_predecessor_at_once() {
    let mut election = election();
    let step = election.poll(Incumbent::Predecessor, true, at(0));
    assert_eq!(step, Step::Suspect { is_silent: false });
    election.suspected(7, at(0));
    let step = election.poll(Incumbent::Predecessor, true, at(150));
    assert_eq!(step, Step::Claim { suspicion: Some(7) });
}

#[test]
fn a_leader_that_gave_way_does_not_complain_before_it_has_heard_another() {
    let mut election = election();
    election.yielded();
    assert_eq!(
        standby(&mut election, 300),
        Step::Suspect { is_silent: false }
    );
    election.responded(true, at(400));
    assert_eq!(standby(&mut election, 700), SILENT);
}

/// Returns the successor of leader 1, among `count` standbys.
fn successor(count: u64, down: &[u64], complaining: &[u64], millis: u64) -> Option<u64> {
    let mut complaints = Complaints::new(Duration::from_millis(300));
    for member in complaining {
        complaints.record(RaftId(*member), Incarnation::first(0), at(0));
    }
    let standbys: Vec<_> = (1..=count).map(RaftId).collect();
    let successor = complaints.successor(&standbys, |member| !down.contains(&member.0), at(millis));
    successor.map(|(member, _)| member.0)
}

#[test]
fn a_leader_yields_only_to_a_majority_of_the_standbys() {
    assert_eq!(successor(3, &[], &[3], 0), None, "one node is cut off");
    assert_eq!(successor(3, &[], &[2, 3], 0), Some(2), "the leader is");
    assert_eq!(successor(2, &[], &[2], 0), None, "either may be");
    assert_eq!(
        successor(3, &[], &[2, 3], 5_500),
        Some(2),
        "the longest backoff"
    );
    assert_eq!(successor(3, &[], &[2, 3], 6_200), None, "expired");
    assert_eq!(successor(3, &[], &[3, 8, 9], 0), None, "observers");
    assert_eq!(successor(5, &[], &[2, 3], 0), None);
    assert_eq!(successor(5, &[2, 4, 5], &[2, 3], 0), Some(3));
}
