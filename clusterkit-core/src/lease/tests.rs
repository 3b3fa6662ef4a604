//! Tests of [`Lease`] and [`LeaseTable`]: small cases by hand, and the [`model`] of a whole
//! cluster.

mod model;

use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::assert_matches;
use core::time::Duration;

use super::{
    Farewell, LeadershipProof, Lease, LeaseRefused, LeaseRequest, LeaseTable, LeaseTiming, NoToken,
};
use crate::command::Command;
use crate::event::LeaveReason;
use crate::id::{Epoch, Incarnation, PartitionId, RaftId};
use crate::planted::{self, Bug};
use crate::time::{Instant, UnixMillis};
use model::{AT, Log, World};

#[test]
fn no_two_live_tokens_of_one_partition_overlap() {
    let mut seen = 0;
    let mut changes = 0;
    for seed in 0..300 {
        let world = match World::new(seed).run() {
            Ok(world) => world,
            Err(violation) => panic!("seed {seed}: {violation}"),
        };
        seen += world.tokens_seen.values().sum::<usize>();
        changes += world.tokens_seen.len();
        // The model must also grant leases: after the faults, every primary has a token.
        let state = world.log.last();
        for (id, partition) in state.partitions_by_id() {
            let primary = state
                .node(partition.primary.expect("every partition has a primary"))
                .unwrap();
            let process = world.processes.iter().find(|process| {
                process.node == primary.raft_id && process.incarnation == primary.incarnation
            });
            let process = process.unwrap();
            let token = process.lease.token(id, process.clock(world.now));
            assert!(token.is_ok(), "seed {seed}: {id}: {token:?}");
        }
    }
    assert!(
        seen > 100_000 && changes > 3_000,
        "{seen} tokens, {changes} ownerships"
    );
}

/// Returns the first seed that shows a violation.
fn found(bug: Bug, seeds: u64) -> Option<u64> {
    planted::plant(Some(bug));
    (0..seeds).find(|&seed| World::new(seed).run().is_err())
}

#[test]
fn without_the_wait_of_a_new_leader_tokens_overlap() {
    assert!(found(Bug::SkipLeaseWait, 300).is_some());
}

#[test]
fn with_leases_counted_from_the_arrival_of_the_grant_tokens_overlap() {
    assert!(found(Bug::RenewAfterExpiry, 300).is_some());
}

#[test]
fn without_the_margin_tokens_overlap() {
    assert!(found(Bug::ForgetMargin, 300).is_some());
}

#[test]
fn with_leases_granted_without_proof_of_leadership_tokens_overlap() {
    assert!(found(Bug::GrantOnDeposedLeader, 300).is_some());
}

#[test]
fn without_the_fence_tokens_overlap() {
    assert!(found(Bug::IgnoreFence, 300).is_some());
}

const LEASE: Duration = LeaseTiming::LAN.lease;

fn at(ms: u64) -> Instant {
    Instant::from_millis(ms)
}

/// Returns the log of a formed cluster, the lease table of its leader, and the lease of the
/// leader's node.
fn led() -> (Log, LeaseTable, Lease) {
    let log = Log::formed();
    let mut book = LeaseTable::new(LeaseTiming::LAN);
    book.lead(1, at(0));
    book.observe(log.last(), at(0));
    let mut lease = Lease::new(RaftId(1), Incarnation::first(0), LEASE);
    let lost = lease.observe(log.last());
    lease.work_ended(&lost);
    (log, book, lease)
}

/// Returns the log, and the lease of node 1, granted from 2 s on.
fn granted() -> (Log, Lease) {
    let (log, mut book, mut lease) = led();
    let request = lease.request(at(2_000));
    book.handle_request(&request, log.last(), at(2_000))
        .unwrap();
    book.handle_proof(proof(1, 2_000));
    let grant = book.grant(request.node, request.incarnation, at(2_000));
    lease.handle_grant(grant.unwrap(), at(2_001));
    (log, lease)
}

fn proof(term: u64, ms: u64) -> LeadershipProof {
    LeadershipProof {
        term,
        begun_at: at(ms),
    }
}

#[test]
fn a_wall_clock_step_can_only_shorten_the_lease_that_was_requested_before_it() {
    let (log, mut book, mut lease) = led();
    let mut renew = |lease: &mut Lease, ms, wall| {
        let request = lease.request_at(at(ms), UnixMillis(wall));
        book.handle_request(&request, log.last(), at(ms)).unwrap();
        book.handle_proof(proof(1, ms));
        let grant = book.grant(request.node, request.incarnation, at(ms));
        lease.handle_grant(grant.unwrap(), at(ms));
    };
    let is_live =
        |lease: &Lease, ms, wall| lease.is_live(lease.view().clock(at(ms), UnixMillis(wall)));
    renew(&mut lease, 2_000, 50_000);
    assert!(is_live(&lease, 2_001, 50_999));
    assert!(!is_live(&lease, 2_001, 51_000), "suspended for a lease");
    assert!(is_live(&lease, 2_999, 49_900));
    assert!(
        !is_live(&lease, 3_000, 49_900),
        "a step back extends nothing"
    );
    assert!(!is_live(&lease, 2_001, 0), "a step back during a suspend");
    renew(&mut lease, 2_100, 90_000);
    assert!(is_live(&lease, 3_099, 90_999));
    renew(&mut lease, 2_200, 10_000);
    assert!(
        !is_live(&lease, 2_201, 11_000),
        "suspended after a step back"
    );
}

#[test]
fn a_lease_counts_from_the_request_that_a_proof_covers() {
    let (log, mut book, mut lease) = led();
    let me = (RaftId(1), Incarnation::first(0));
    for ms in [2_000, 2_100] {
        let request = lease.request(at(ms));
        assert_eq!(
            book.handle_request(&request, log.last(), at(ms + 5)),
            Ok(())
        );
    }
    assert_eq!(book.grant(me.0, me.1, at(2_110)), None, "nothing is proven");
    book.handle_proof(proof(2, 2_200));
    assert_eq!(
        book.grant(me.0, me.1, at(2_210)),
        None,
        "the proof is of another term"
    );
    book.handle_proof(proof(1, 2_050));
    let grant = book
        .grant(me.0, me.1, at(2_210))
        .expect("the proof covers the first request");
    lease.handle_grant(grant, at(2_220));
    assert_eq!(lease.view().until(), Some(at(3_000)));
    book.handle_proof(proof(1, 2_150));
    lease.handle_grant(book.grant(me.0, me.1, at(2_230)).unwrap(), at(2_230));
    assert_eq!(lease.view().until(), Some(at(3_100)));
    let token = lease.token(PartitionId(0), at(3_000)).unwrap();
    assert_eq!(
        (token.valid_until(), token.epoch()),
        (at(3_100), log.last().epoch())
    );
    assert_eq!(lease.check(&token, at(3_099)), Ok(()));
    assert_eq!(lease.check(&token, at(3_100)), Err(NoToken::LeaseExpired));
    lease.handle_grant(grant, at(3_200));
    assert!(!lease.is_live(at(3_200)), "a late grant renews nothing");
}

#[test]
fn only_the_first_leader_of_a_new_cluster_does_not_wait_for_old_leases() {
    let epoch = Log::formed().last().epoch();
    // Checks the fence right after the process became the leader of each of `terms` in turn.
    // `founds` is set if the process bootstrapped the cluster.
    let check = |founds: bool, terms: &[u64], expected: Epoch| {
        let log = Log::formed();
        let mut book = LeaseTable::new(LeaseTiming::LAN);
        if founds {
            book.bootstrap();
        }
        for &term in terms {
            book.follow();
            book.lead(term, at(5));
            book.observe(log.last(), at(5));
            book.handle_proof(proof(term, 6));
        }
        assert_eq!(book.fence(at(7)), expected, "{founds} {terms:?}");
    };
    check(true, &[1], epoch);
    check(false, &[1], Epoch(0));
    check(true, &[2], Epoch(0));
    check(true, &[1, 1], Epoch(0));
    check(true, &[1, 3], Epoch(0));
}

#[test]
fn a_leader_does_not_wait_for_old_leases_once_every_old_process_has_left_a_farewell() {
    // Returns the fence right after a new leadership, when the nodes in `left` sent farewells with
    // `fence`.
    let check = |log: &Log, left: &[RaftId], fence: Epoch| {
        let mut book = LeaseTable::new(LeaseTiming::LAN);
        book.lead(2, at(5));
        for &node in left {
            let incarnation = log.last().node(node).unwrap().incarnation;
            let farewell = Farewell { incarnation, fence };
            book.handle_farewell(node, farewell, log.last(), at(5));
        }
        book.observe(log.last(), at(5));
        book.handle_proof(proof(2, 6));
        book.fence(at(7))
    };
    let mut log = Log::formed();
    let all = log.members();
    let none = Epoch(0);
    let formed = log.last().epoch();
    assert_eq!(check(&log, &all, formed), formed);
    assert_eq!(
        check(&log, &all[1..], formed),
        none,
        "one farewell is missing"
    );
    // A new process of the first node is announced: the old process may not have applied the
    // announcement.
    log.restart(all[0]);
    let replaced = log.last().epoch();
    assert_eq!(
        check(&log, &all, formed),
        none,
        "no farewell has a high enough fence"
    );
    assert_eq!(check(&log, &all, replaced), replaced);
    // The same holds for a removed node.
    log.append(&Command::Remove {
        node: all[0],
        reason: LeaveReason::Removed,
        force: true,
        at: AT,
        by: None,
    });
    assert_eq!(check(&log, &all[1..], replaced), none);
    let removed = log.last().epoch();
    assert_eq!(check(&log, &all[1..], removed), removed);
}

#[test]
fn a_primary_whose_copy_is_lost_gets_no_token_until_the_ownership_changes() {
    let (log, mut lease) = granted();
    let partition = PartitionId(0);
    let epoch = log.last().partition(partition).unwrap().epoch;
    lease.lose(partition, Epoch(epoch.0 - 1));
    let token = lease.token(partition, at(2_002)).unwrap();
    lease.lose(partition, epoch);
    let lost = Err(NoToken::CopyLost { partition });
    assert_eq!(lease.check(&token, at(2_002)), lost);
    assert!(lease.token(PartitionId(1), at(2_002)).is_ok());
}

#[test]
fn a_process_leaves_a_farewell_only_after_it_has_ended_a_granted_lease() {
    let (_, _, mut lease) = led();
    lease.end();
    assert_eq!(lease.view().farewell(), None, "it never had a lease");
    let (log, mut lease) = granted();
    assert_eq!(lease.view().farewell(), None, "it may still make tokens");
    lease.end();
    let left = Farewell {
        incarnation: Incarnation::first(0),
        fence: log.last().epoch(),
    };
    assert_eq!(lease.view().farewell(), Some(left));
}

#[test]
fn a_node_may_be_marked_down_only_after_lease_and_margin() {
    let (log, mut book, mut lease) = led();
    assert!(
        !book.may_commit_down(RaftId(3), at(1_049)),
        "an earlier leader may have granted a lease"
    );
    assert!(book.may_commit_down(RaftId(3), at(1_050)));
    let request = lease.request(at(2_000));
    book.handle_request(&request, log.last(), at(2_010))
        .unwrap();
    assert!(!book.may_commit_down(RaftId(1), at(3_059)));
    assert!(book.may_commit_down(RaftId(1), at(3_060)));
    book.stop_renewing(&[RaftId(1)], at(3_060));
    let late = lease.request(at(3_070));
    let refused = book.handle_request(&late, log.last(), at(3_080));
    assert_eq!(refused, Err(LeaseRefused::MarkingDown { node: RaftId(1) }));
    book.handle_proof(proof(1, 3_090));
    assert_eq!(
        book.grant(RaftId(1), Incarnation::first(0), at(3_095)),
        None
    );
    assert_eq!(book.unmarked(at(4_109)), []);
    assert_eq!(
        book.unmarked(at(4_110)),
        [RaftId(1)],
        "to be proposed again"
    );
}

#[test]
fn a_node_gets_leases_again_when_the_log_refused_to_mark_it_down() {
    let (log, mut book, mut lease) = led();
    let node = RaftId(1);
    let mut ask = |book: &mut LeaseTable, ms: u64| {
        let request = lease.request(at(ms));
        book.handle_request(&request, log.last(), at(ms))
    };
    book.stop_renewing(&[node], at(2_000));
    book.renew_again(&[RaftId(2)]);
    assert_eq!(
        ask(&mut book, 2_010),
        Err(LeaseRefused::MarkingDown { node })
    );
    book.renew_again(&[node]);
    assert_eq!(ask(&mut book, 2_020), Ok(()));
    // After two proposals, the first one may still take effect.
    book.stop_renewing(&[node], at(4_000));
    book.stop_renewing(&[node], at(6_000));
    book.renew_again(&[node]);
    assert_eq!(
        ask(&mut book, 6_010),
        Err(LeaseRefused::MarkingDown { node })
    );
}

#[test]
fn a_new_primary_gets_no_token_before_the_old_one_has_applied_the_change_and_ended_its_work() {
    let (mut log, mut book, mut old) = led();
    let members = log.members();
    let mut new = Lease::new(members[1], Incarnation::first(0), LEASE);
    let lost = new.observe(log.last());
    new.work_ended(&lost);
    let renew = |book: &mut LeaseTable, lease: &mut Lease, log: &Log, ms: u64| {
        let request = lease.request(at(ms));
        book.handle_request(&request, log.last(), at(ms)).unwrap();
        book.handle_proof(proof(1, ms));
        let grant = book
            .grant(request.node, request.incarnation, at(ms))
            .unwrap();
        lease.handle_grant(grant, at(ms));
    };
    renew(&mut book, &mut old, &log, 2_000);
    renew(&mut book, &mut new, &log, 2_000);
    let partition = PartitionId(0);
    let token = old.token(partition, at(2_001)).unwrap();
    // The second node becomes primary and knows it at once; the first node lags behind.
    let plan = log.plan(vec![(partition, vec![members[1], members[0], members[2]])]);
    log.append(&plan);
    let plan = log.last().plan().expect("a plan").id;
    log.append(&Command::StartMoves {
        plan,
        moves: vec![partition.into()],
        at: AT,
    });
    book.observe(log.last(), at(2_010));
    let lost = new.observe(log.last());
    new.work_ended(&lost);
    renew(&mut book, &mut new, &log, 2_020);
    assert!(new.awaits_fence() && !old.awaits_fence());
    let refused = new.token(partition, at(2_030));
    assert_matches!(refused, Err(NoToken::NotReleased { .. }));
    assert_eq!(old.check(&token, at(2_030)), Ok(()));
    // The old primary applies the change, and its token ends.
    let lost = old.observe(log.last());
    assert_eq!(
        old.check(&token, at(2_040)),
        Err(NoToken::NotPrimary { partition })
    );
    // Its work still runs.
    renew(&mut book, &mut old, &log, 2_042);
    renew(&mut book, &mut new, &log, 2_044);
    assert!(new.token(partition, at(2_045)).is_err());
    // After the old primary's next request, the new primary gets a token.
    old.work_ended(&lost);
    renew(&mut book, &mut old, &log, 2_050);
    renew(&mut book, &mut new, &log, 2_060);
    assert!(new.token(partition, at(2_061)).is_ok());
}

#[test]
fn a_process_that_lags_for_longer_than_a_lease_is_not_renewed() {
    let (mut log, mut book, mut lease) = led();
    let plan = log.plan(vec![(
        PartitionId(0),
        log.members().into_iter().rev().collect(),
    )]);
    log.append(&plan);
    let plan = log.last().plan().unwrap().id;
    log.append(&Command::StartMoves {
        plan,
        moves: vec![PartitionId(0).into()],
        at: AT,
    });
    let before = log.states[log.states.len() - 3].epoch();
    let mut refused_at = None;
    for ms in (0..5_000).step_by(100) {
        let request = lease.request(at(ms));
        book.handle_proof(proof(1, ms));
        if book.handle_request(&request, log.last(), at(ms)).is_err() {
            refused_at.get_or_insert(ms);
        }
        // The last accepted request arrived at 1,900 ms; its lease has expired once the lease
        // duration and the drift margin have passed.
        let fence = match ms {
            0..=1_000 => Epoch(0),
            1_100..=2_900 => before,
            _ => log.last().epoch(),
        };
        assert_eq!(book.fence(at(ms)), fence, "at {ms} ms");
    }
    assert_eq!(refused_at, Some(2_000));
}

#[test]
fn a_timing_with_a_value_out_of_range_is_refused() {
    let check = |timing: LeaseTiming| timing.validate().map_err(|error| format!("{error}"));
    for profile in [LeaseTiming::LAN, LeaseTiming::FAST, LeaseTiming::WAN] {
        assert_eq!(check(profile), Ok(()));
        assert!(profile.tolerated_drift_ppm() > 20_000);
    }
    let slow = LeaseTiming {
        heartbeat: Duration::from_millis(400),
        ..LeaseTiming::LAN
    };
    let text = "lease.heartbeat is `400ms`, must be 1ms to 333.333333ms";
    assert_eq!(check(slow), Err(String::from(text)));
    let bold = LeaseTiming {
        drift_margin: Duration::ZERO,
        ..LeaseTiming::LAN
    };
    let text = "lease.drift_margin is `0ns`, must be 2ms to 1s";
    assert_eq!(check(bold), Err(String::from(text)));
}

/// Requests a lease as the current process of `node` in the log, reporting `released` as its
/// applied epoch.
fn request_as(book: &mut LeaseTable, log: &Log, node: RaftId, released: Epoch, ms: u64) {
    let request = LeaseRequest {
        node,
        incarnation: log.last().node(node).unwrap().incarnation,
        number: ms,
        released,
    };
    book.handle_request(&request, log.last(), at(ms)).unwrap();
    book.handle_proof(proof(book.term().unwrap(), ms));
}

#[test]
fn the_fence_does_not_wait_for_a_dead_process_but_for_every_other_one_of_its_node() {
    let (mut log, mut book, _) = led();
    let node = log.members()[1];
    let mut held = Vec::new();
    for _ in 0..2 {
        let process = log.last().node(node).unwrap().incarnation;
        request_as(&mut book, &log, node, log.last().epoch(), 2_000);
        held.push((process, log.last().epoch()));
        log.restart(node);
    }
    request_as(&mut book, &log, node, log.last().epoch(), 2_000);
    let mut fence_after_death = |incarnation| {
        let fence = Epoch(0);
        book.handle_farewell(node, Farewell { incarnation, fence }, log.last(), at(2_001));
        book.fence(at(2_001))
    };
    assert_eq!(fence_after_death(held[1].0), held[0].1);
    assert_eq!(fence_after_death(held[0].0), log.last().epoch());
}

#[test]
fn a_new_leader_waits_only_for_old_leases_whose_holders_it_has_not_heard_from() {
    let check = |log: &Log, heard: &[RaftId], earlier_fence: Epoch| {
        let mut book = LeaseTable::new(LeaseTiming::LAN);
        book.lead(2, at(5));
        book.handle_earlier_fence(earlier_fence);
        for &node in heard {
            request_as(&mut book, log, node, log.last().epoch(), 6);
        }
        book.fence(at(7))
    };
    let mut log = Log::formed();
    let all = log.members();
    let formed = log.last().epoch();
    assert_eq!(check(&log, &all, formed), formed);
    assert_eq!(check(&log, &all[1..], formed), Epoch(0));
    // The replaced process may still run, and may not have applied its replacement.
    log.restart(all[0]);
    let replaced = log.last().epoch();
    assert_eq!(check(&log, &all, formed), Epoch(0));
    assert_eq!(check(&log, &all, replaced), replaced);
}
