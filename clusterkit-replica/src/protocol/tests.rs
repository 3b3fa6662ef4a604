//! Tests of the replication protocol: replicas exchange messages in memory.

use std::collections::BTreeMap;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId, RaftId, StageId};
use clusterkit_core::time::Instant;

use super::progress::{LAG_TIMEOUT, PIN_TIMEOUT};
use super::{Assignment, Checkpoint, NotFollowed, ReplicaState, Reply};
use crate::position::Position;

const P: PartitionId = PartitionId(0);
const WALL: UnixMillis = UnixMillis(1);

fn assignment(
    epoch: u64,
    is_primary: bool,
    promotable: &[u64],
    catching_up: &[(u64, u64)],
) -> Assignment {
    let catching_up = catching_up.iter();
    Assignment {
        epoch: Epoch(epoch),
        is_primary,
        is_assigned: true,
        promotable: promotable.iter().copied().map(RaftId).collect(),
        catching_up: catching_up
            .map(|&(node, stage)| (RaftId(node), StageId(stage)))
            .collect(),
        is_catching_up: false,
        acks_quorum: false,
        members: 3,
        in_sync: promotable.len() + 1,
        is_below_minimum: false,
        is_shrinking: false,
        slow: None,
        is_slow: false,
        bypassed: None,
        is_trusted: true,
    }
}

fn replica(assignment: Assignment) -> ReplicaState {
    let mut replica = ReplicaState::default();
    replica.set_assignment(assignment);
    replica
}

/// Replicates to `to`, the follower on `node`. Returns false if it needs a snapshot.
fn send(from: &mut ReplicaState, to: &mut ReplicaState, node: u64) -> bool {
    let node = RaftId(node);
    let now = Instant::ZERO;
    while let Some(append) = from.next_append(P, node, 1 << 20) {
        let sent = append.sent();
        let reply = to.handle_append(append);
        if !from.handle_reply(node, sent, reply, now) {
            return false;
        }
        assert!(!matches!(reply, Reply::Refused | Reply::Later), "{reply:?}");
    }
    true
}

fn write(replica: &mut ReplicaState, op: &'static [u8]) {
    replica.append(Some(op.into()), WALL);
}

/// Applies everything committed, and returns the operations.
fn apply(replica: &mut ReplicaState) -> Vec<bytes::Bytes> {
    let next = std::iter::from_fn(|| replica.next_to_apply());
    next.filter_map(|(_, entry)| entry.2).collect()
}

#[test]
fn an_operation_is_committed_when_the_whole_isr_has_it() {
    let mut primary = replica(assignment(1, true, &[2, 3], &[]));
    let [mut second, mut third] = [(); 2].map(|()| replica(assignment(1, false, &[], &[])));
    write(&mut primary, b"a");
    assert!(send(&mut primary, &mut second, 2));
    assert!(apply(&mut primary).is_empty(), "node 3 does not have it");
    assert!(send(&mut primary, &mut third, 3));
    assert_eq!(apply(&mut primary), ["a"]);
    // Followers learn the commit index with the next message.
    assert!(send(&mut primary, &mut second, 2));
    assert_eq!(apply(&mut second), ["a"]);
    // Once node 3 has left the ISR, commits no longer wait for it.
    write(&mut primary, b"b");
    assert!(send(&mut primary, &mut second, 2));
    assert!(apply(&mut primary).is_empty());
    primary.set_assignment(assignment(1, true, &[2], &[]));
    assert_eq!(apply(&mut primary), ["b"]);
}

#[test]
fn requests_in_flight_carry_each_entry_once_and_may_overtake_each_other() {
    for overtakes in [false, true] {
        let node = RaftId(2);
        let now = Instant::ZERO;
        let mut primary = replica(assignment(1, true, &[2], &[]));
        let mut follower = replica(assignment(1, false, &[], &[]));
        assert!(send(&mut primary, &mut follower, 2));
        let mut appends = [b"a", b"b"].map(|op| {
            write(&mut primary, op);
            primary.next_append(P, node, 1 << 20).unwrap()
        });
        if overtakes {
            appends.reverse();
        }
        for append in appends {
            assert_eq!(append.entries.len(), 1);
            assert!(primary.next_append(P, node, 1 << 20).is_none());
            let sent = append.sent();
            let reply = follower.handle_append(append);
            assert!(primary.handle_reply(node, sent, reply, now));
        }
        assert_eq!(primary.is_fully_replicated(), !overtakes);
        assert!(send(&mut primary, &mut follower, 2));
        assert_eq!(apply(&mut primary), ["a", "b"]);
    }
}

#[test]
fn a_new_primary_removes_operations_that_were_never_committed() {
    let mut old = replica(assignment(1, true, &[2, 3], &[]));
    let [mut second, mut third] = [(); 2].map(|()| replica(assignment(1, false, &[], &[])));
    write(&mut old, b"kept");
    assert!(send(&mut old, &mut second, 2) && send(&mut old, &mut third, 3));
    write(&mut old, b"only on 3");
    assert!(send(&mut old, &mut third, 3));
    second.set_assignment(assignment(2, true, &[3], &[]));
    assert!(!second.is_established(), "node 3 may have more");
    write(&mut second, b"next");
    assert!(send(&mut second, &mut third, 3));
    assert_eq!(apply(&mut second), ["kept", "next"]);
    assert!(second.is_established() && send(&mut second, &mut third, 3));
    assert_eq!(apply(&mut third), ["kept", "next"]);
    // The old primary does not know its successor yet, and cannot commit anything.
    write(&mut old, b"late");
    let late = old.next_append(P, RaftId(3), 1 << 20);
    assert_eq!(third.handle_append(late.unwrap()), Reply::Refused);
    assert_eq!(apply(&mut old), ["kept"]);
}

/// Returns a primary, and node 2, which follows it under stage 7 and is bypassed.
fn with_bypassed_follower() -> (ReplicaState, ReplicaState) {
    let mut primary = replica(Assignment {
        bypassed: Some(RaftId(2)),
        ..assignment(1, true, &[], &[(2, 7)])
    });
    let mut slow = replica(assignment(1, false, &[], &[]));
    primary
        .handle_follow(RaftId(2), StageId(7), slow.applied(), slow.last())
        .unwrap();
    assert!(send(&mut primary, &mut slow, 2));
    (primary, slow)
}

#[test]
fn a_bypassed_follower_gets_entries_and_is_admitted_once_it_is_needed() {
    let (mut primary, mut slow) = with_bypassed_follower();
    write(&mut primary, b"a");
    assert_eq!(apply(&mut primary), ["a"]);
    assert!(primary.bypassed_lag_bytes() > 0 && send(&mut primary, &mut slow, 2));
    assert_eq!(
        (apply(&mut slow).len(), primary.bypassed_lag_bytes()),
        (1, 0)
    );
    assert!(!slow.is_admitted(StageId(7), Epoch(1)));
    primary.set_assignment(assignment(1, true, &[], &[(2, 7)]));
    assert!(send(&mut primary, &mut slow, 2));
    assert!(slow.is_admitted(StageId(7), Epoch(1)));
}

#[test]
fn a_bypassed_follower_is_dropped_only_without_an_admission() {
    for is_admitted in [false, true] {
        let (mut primary, _) = with_bypassed_follower();
        if is_admitted {
            let bypassing = primary.assignment.clone();
            primary.set_assignment(assignment(1, true, &[], &[(2, 7)]));
            primary.set_assignment(bypassing);
        }
        write(&mut primary, b"a");
        primary.drop_bypassed();
        assert_eq!(primary.bypassed_lag_bytes() > 0, is_admitted);
        assert_eq!(apply(&mut primary).is_empty(), is_admitted);
    }
}

#[test]
fn an_admission_from_before_the_bypass_is_reported_at_once() {
    let (mut primary, _) = with_bypassed_follower();
    let bypassing = primary.assignment.clone();
    primary.set_assignment(assignment(1, true, &[], &[(2, 7)]));
    primary.set_assignment(bypassing);
    write(&mut primary, b"a");
    assert!(
        apply(&mut primary).is_empty(),
        "the follower may report its admission"
    );
    assert_eq!(
        primary.take_lagging(&BTreeMap::new(), Instant::ZERO),
        [(Epoch(1), RaftId(2))]
    );
}

#[test]
fn a_follower_is_admitted_although_a_write_arrives_during_each_round_trip() {
    let (mut primary, mut slow) = with_bypassed_follower();
    write(&mut primary, b"a");
    primary.set_assignment(assignment(1, true, &[], &[(2, 7)]));
    for _ in 0..3 {
        assert!(!slow.is_admitted(StageId(7), Epoch(1)));
        let append = primary.next_append(P, RaftId(2), 1 << 20).unwrap();
        write(&mut primary, b"b");
        let sent = append.sent();
        let reply = slow.handle_append(append);
        assert!(primary.handle_reply(RaftId(2), sent, reply, Instant::ZERO));
    }
    assert!(slow.is_admitted(StageId(7), Epoch(1)));
}

#[test]
fn a_follower_is_required_from_its_admission_on() {
    let stage = StageId(7);
    let node = RaftId(2);
    let mut primary = replica(assignment(1, true, &[], &[(2, 7)]));
    let mut other = replica(assignment(1, false, &[], &[]));
    write(&mut primary, b"a");
    assert_eq!(apply(&mut primary), ["a"], "node 2 is not required yet");
    let other_stage = primary.handle_follow(node, StageId(6), other.applied(), other.last());
    assert_eq!(other_stage, Err(NotFollowed::UnknownStage));
    let epoch = primary
        .handle_follow(node, stage, other.applied(), other.last())
        .unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(stage, epoch));
    write(&mut primary, b"b");
    assert!(apply(&mut primary).is_empty(), "node 2 is required now");
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["b"]);
}

#[test]
fn a_repeated_follow_request_keeps_the_admission() {
    let stage = StageId(7);
    let node = RaftId(2);
    let mut primary = replica(assignment(1, true, &[], &[(2, 7)]));
    let mut other = replica(assignment(1, false, &[], &[]));
    let (applied, last) = other.applied_and_last();
    let epoch = primary.handle_follow(node, stage, applied, last).unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(stage, epoch));
    // The first response was lost. The follower may report its admission before it has the next
    // operation.
    primary.handle_follow(node, stage, applied, last).unwrap();
    write(&mut primary, b"a");
    assert!(apply(&mut primary).is_empty());
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["a"]);
}

#[test]
fn a_diverged_follower_needs_a_snapshot() {
    let mut lost = replica(assignment(1, true, &[], &[]));
    write(&mut lost, b"lost");
    assert_eq!(apply(&mut lost), ["lost"]);
    let mut primary = replica(assignment(2, true, &[1], &[]));
    lost.set_assignment(assignment(2, false, &[], &[]));
    assert!(!send(&mut primary, &mut lost, 1));
}

#[test]
fn a_commit_waits_for_the_fsync_of_the_primary() {
    let mut primary = ReplicaState::from_wal(Position::default(), Vec::new());
    primary.set_assignment(assignment(1, true, &[2], &[]));
    primary.finish_reconciliation();
    let mut other = replica(assignment(1, false, &[], &[]));
    write(&mut primary, b"a");
    let (after, entries, mark) = primary.take_unpersisted().unwrap();
    assert_eq!((after, entries.len()), (0, 2));
    assert!(
        primary.take_unpersisted().is_none(),
        "nothing is written twice"
    );
    assert!(send(&mut primary, &mut other, 2));
    assert!(
        apply(&mut primary).is_empty(),
        "its own disk does not have it"
    );
    primary.handle_persisted(mark);
    assert_eq!(apply(&mut primary), ["a"]);
}

#[test]
fn an_fsync_from_before_a_truncation_is_ignored() {
    let mut third = ReplicaState::from_wal(Position::default(), Vec::new());
    third.set_assignment(assignment(1, false, &[], &[]));
    let mut old = replica(assignment(1, true, &[2, 3], &[]));
    write(&mut old, b"a");
    assert!(send(&mut old, &mut third, 3));
    let (.., before) = third.take_unpersisted().unwrap();
    let mut new = replica(assignment(2, true, &[3], &[]));
    assert!(send(&mut new, &mut third, 3));
    // Its first primary writes nothing more. Now it is primary itself, and its disk reports the old
    // log.
    third.set_assignment(assignment(3, true, &[], &[]));
    let (.., after) = third.take_unpersisted().unwrap();
    third.handle_persisted(before);
    assert!(!third.is_established() && apply(&mut third).is_empty());
    third.handle_persisted(after);
    assert_eq!(apply(&mut third).len(), 0);
    assert!(third.is_established());
}

#[test]
fn a_follower_that_restarts_continues_after_its_log() {
    let stage = StageId(7);
    let node = RaftId(2);
    let mut primary = replica(assignment(1, true, &[2], &[]));
    let mut other = ReplicaState::from_wal(Position::default(), Vec::new());
    other.set_assignment(assignment(1, false, &[], &[]));
    write(&mut primary, b"a");
    assert!(send(&mut primary, &mut other, 2));
    let (_, entries, _) = other.take_unpersisted().unwrap();
    let mut restarted = ReplicaState::from_wal(Position::default(), entries);
    restarted.set_assignment(assignment(1, false, &[], &[]));
    primary.set_assignment(assignment(1, true, &[], &[(2, 7)]));
    write(&mut primary, b"b");
    primary
        .handle_follow(node, stage, restarted.applied(), restarted.last())
        .unwrap();
    let append = primary.next_append(P, node, 1 << 20).unwrap();
    primary.handle_no_reply(node, append.sent());
    assert_eq!(append.entries.len(), 1, "only the operation that it lacks");
    assert!(send(&mut primary, &mut restarted, 2));
    assert_eq!(apply(&mut restarted), ["a"], "the disk lacks the other one");
    let (.., mark) = restarted.take_unpersisted().unwrap();
    restarted.handle_persisted(mark);
    assert_eq!(apply(&mut restarted), ["b"]);
}

#[test]
fn a_stale_replica_adopts_the_newest_log_before_it_acts_as_primary() {
    let mut first = replica(assignment(1, true, &[2], &[]));
    let mut second = ReplicaState::from_wal(Position::default(), Vec::new());
    second.set_assignment(assignment(1, false, &[], &[]));
    write(&mut first, b"a");
    assert!(send(&mut first, &mut second, 2));
    let (_, old, _) = second.take_unpersisted().unwrap();
    write(&mut first, b"b");
    assert!(send(&mut first, &mut second, 2));
    assert_eq!(apply(&mut first), ["a", "b"]);

    // All nodes restart. The second one has an old WAL, and is named primary.
    let mut second = ReplicaState::from_wal(Position::default(), old);
    second.set_assignment(assignment(2, true, &[], &[(1, 7)]));
    assert!(second.needs_reconciliation() && !second.is_primary());
    let last = first.handle_compare(Epoch(2)).unwrap();
    let (_, mine) = second.applied_and_last();
    assert!(last > mine);
    let newer = first.entries_after(mine, 1 << 20).unwrap();
    second.merge_entries(mine, newer);
    second.finish_reconciliation();
    assert!(second.is_primary());
    let (.., mark) = second.take_unpersisted().unwrap();
    second.handle_persisted(mark);
    assert_eq!(apply(&mut second), ["a", "b"]);
    // Earlier primaries are now fenced on the first replica.
    assert_eq!(first.handle_compare(Epoch(1)), None);
}

#[test]
fn a_late_reply_about_an_earlier_stage_does_not_end_the_next_one() {
    let node = RaftId(2);
    let now = Instant::ZERO;
    let mut primary = replica(assignment(1, true, &[], &[(2, 7)]));
    let mut other = replica(assignment(1, false, &[], &[]));
    let follow = |primary: &mut ReplicaState, other: &ReplicaState, stage| {
        primary
            .handle_follow(node, StageId(stage), other.applied(), other.last())
            .unwrap();
    };
    follow(&mut primary, &other, 7);
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(7), Epoch(1)));
    // The reply to this admission is in flight while the follower is reported as lagging and gets a
    // new stage.
    follow(&mut primary, &other, 7);
    let late = primary.next_append(P, node, 1 << 20).unwrap();
    let sent = late.sent();
    let reply = other.handle_append(late);
    assert!(sent.has_admission);
    primary.set_assignment(assignment(1, true, &[], &[(2, 8)]));
    follow(&mut primary, &other, 8);
    assert!(primary.handle_reply(node, sent, reply, now));
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(8), Epoch(1)));
}

#[test]
fn a_late_reply_of_a_process_that_has_ended_does_not_count_for_the_next_one() {
    let node = RaftId(2);
    let now = Instant::ZERO;
    let mut primary = replica(assignment(1, true, &[2], &[]));
    let mut other = replica(assignment(1, false, &[], &[]));
    write(&mut primary, b"a");
    let append = primary.next_append(P, node, 1 << 20).unwrap();
    let sent = append.sent();
    let reply = other.handle_append(append);
    // Node 2 restarts without its data, and follows again before the reply is read.
    let mut other = replica(assignment(1, false, &[], &[]));
    primary.set_assignment(assignment(1, true, &[], &[(2, 7)]));
    let epoch = primary
        .handle_follow(node, StageId(7), other.applied(), other.last())
        .unwrap();
    assert!(primary.handle_reply(node, sent, reply, now));
    let next = primary.next_append(P, node, 1 << 20).unwrap();
    assert_eq!((next.entries.len(), next.admitted), (2, None));
    primary.handle_no_reply(node, next.sent());
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(7), epoch));
    assert_eq!(apply(&mut other), ["a"]);
}

#[test]
fn time_does_not_run_backwards_after_a_snapshot() {
    let later = UnixMillis(500);
    let mut fresh = ReplicaState::default();
    fresh.advance_time(later);
    fresh.set_assignment(assignment(2, true, &[], &[]));
    write(&mut fresh, b"a");
    let times = std::iter::from_fn(|| fresh.next_to_apply()).map(|(_, entry)| entry.1);
    assert_eq!(times.collect::<Vec<_>>(), [later, later]);
}

#[test]
fn the_log_stays_pinned_during_a_snapshot_transfer_but_not_beyond_its_limit() {
    static MEBIBYTE: [u8; 1 << 20] = [0; 1 << 20];
    let can_follow = |asks: bool, mebibytes: usize| {
        let stage = StageId(7);
        let node = RaftId(2);
        let mut primary = replica(assignment(1, true, &[], &[(2, 7)]));
        apply(&mut primary);
        let at = primary.pin_log(node, stage, false, Instant::ZERO).unwrap();
        (0..mebibytes).for_each(|_| write(&mut primary, &MEBIBYTE));
        apply(&mut primary);
        if asks {
            primary.extend_pin(node, Instant::ZERO + PIN_TIMEOUT / 2);
        }
        primary.trim(Instant::ZERO + PIN_TIMEOUT);
        primary.handle_follow(node, stage, at, at).is_ok()
    };
    assert!(can_follow(true, 2));
    assert!(!can_follow(false, 2));
    let retained = super::log::LogLimits::default().retained;
    assert!(!can_follow(true, (retained >> 20) + 1));
}

#[test]
fn a_node_gets_no_snapshot_that_may_lack_acknowledged_operations() {
    let mut primary = replica(assignment(2, true, &[3], &[(2, 7)]));
    let pin =
        |primary: &mut ReplicaState| primary.pin_log(RaftId(2), StageId(7), false, Instant::ZERO);
    assert!(pin(&mut primary).is_err(), "nothing is committed yet");
    let mut third = replica(assignment(2, false, &[], &[]));
    assert!(send(&mut primary, &mut third, 3) && apply(&mut primary).is_empty());
    assert_eq!(pin(&mut primary), Ok(primary.applied()));
}

#[test]
fn a_quorum_is_not_enough_before_the_partition_gets_fewer_members() {
    let mut primary = replica(assignment(1, true, &[2, 3], &[]));
    let [mut second, mut third] = [(); 2].map(|()| replica(assignment(1, false, &[], &[])));
    let mut write_without_third = |primary: &mut ReplicaState, op| {
        assert!(send(primary, &mut third, 3));
        write(primary, op);
        primary.mark_quorum_write();
        assert!(send(primary, &mut second, 2));
        apply(primary)
    };
    assert!(write_without_third(&mut primary, b"a").is_empty());
    assert_eq!(write_without_third(&mut primary, b"b"), ["a", "b"]);
    let mut fewer = assignment(1, true, &[2, 3], &[]);
    fewer.is_shrinking = true;
    primary.set_assignment(fewer);
    assert!(write_without_third(&mut primary, b"c").is_empty());
}

/// Returns the assignment of a primary that is alone in the ISR, where two are needed.
fn alone(epoch: u64, catching_up: &[(u64, u64)]) -> Assignment {
    Assignment {
        is_below_minimum: true,
        ..assignment(epoch, true, &[], catching_up)
    }
}

/// Returns the primary of a restarted process, whose WAL has what `replica` would have written to
/// it.
fn restarted(
    replica: &mut ReplicaState,
    checkpoint: Option<Checkpoint>,
    assignment: Assignment,
) -> ReplicaState {
    let entries = replica
        .entries_after(Position::default(), usize::MAX)
        .unwrap();
    let mut next = ReplicaState::from_wal(Position::default(), entries);
    next.restore_checkpoint(checkpoint);
    next.set_assignment(assignment);
    next.finish_reconciliation();
    flush(&mut next);
    next
}

fn flush(replica: &mut ReplicaState) {
    let (.., mark) = replica.take_unpersisted().unwrap();
    replica.handle_persisted(mark);
}

/// Returns a primary that has committed "old", and has lost its replica while "new" was in flight.
fn holding_back() -> (ReplicaState, ReplicaState) {
    let mut primary = replica(assignment(1, true, &[2], &[]));
    let mut other = replica(assignment(1, false, &[], &[]));
    write(&mut primary, b"old");
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["old"]);
    write(&mut primary, b"new");
    primary.set_assignment(alone(1, &[(2, 7)]));
    (primary, other)
}

#[test]
fn the_commit_index_waits_below_min_in_sync_and_committed_data_stays_readable() {
    let (mut primary, mut other) = holding_back();
    assert!(apply(&mut primary).is_empty() && primary.is_established());
    assert!(
        primary.is_fully_replicated(),
        "a handover does not wait for the ISR"
    );
    primary
        .handle_follow(RaftId(2), StageId(7), other.applied(), other.last())
        .unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(7), Epoch(1)));
    assert!(apply(&mut primary).is_empty(), "not in the ISR yet");
    primary.set_assignment(assignment(1, true, &[2], &[]));
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["new"]);
}

#[test]
fn an_operation_that_may_be_lost_is_committed_below_min_in_sync() {
    let mut primary = replica(alone(1, &[]));
    write(&mut primary, b"cached");
    primary.mark_primary_write();
    assert_eq!(apply(&mut primary), ["cached"]);
    assert!(!primary.is_held_back());
}

#[test]
fn the_last_replica_serves_reads_after_a_restart_only_if_it_knows_what_was_acknowledged() {
    let (mut primary, _) = holding_back();
    let mut unsure = restarted(&mut primary, None, alone(2, &[]));
    assert!(apply(&mut unsure).is_empty() && !unsure.is_established());
    let checkpoint = primary.take_checkpoint();
    assert_eq!(primary.take_checkpoint(), None, "nothing is written twice");
    let mut sure = restarted(&mut primary, checkpoint, alone(2, &[]));
    assert_eq!(apply(&mut sure), ["old"]);
    assert!(sure.is_established());
    // Once the ISR has grown, "new" may be acknowledged, and the checkpoint must not say otherwise.
    primary.set_assignment(assignment(1, true, &[2], &[]));
    let mut outdated = restarted(&mut primary, checkpoint, alone(2, &[]));
    assert_eq!(apply(&mut outdated), ["old"]);
    assert!(!outdated.is_established());
}

#[test]
fn a_primary_that_cannot_commit_admits_the_replica_that_ends_the_wait() {
    let node = RaftId(2);
    let stage = StageId(7);
    let mut primary = replica(assignment(2, true, &[3], &[(2, 7)]));
    let unresponsive = BTreeMap::from([(RaftId(3), Instant::ZERO)]);
    let now = Instant::ZERO + LAG_TIMEOUT;
    assert_eq!(
        primary.take_lagging(&unresponsive, now),
        [(Epoch(2), RaftId(3))]
    );
    let at = primary.pin_log(node, stage, false, now).unwrap();
    let mut other = replica(assignment(2, false, &[], &[]));
    primary.handle_follow(node, stage, at, at).unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(stage, Epoch(2)));
    primary.set_assignment(assignment(2, true, &[2], &[]));
    assert!(apply(&mut primary).is_empty() && primary.is_established());
}

#[test]
fn a_replica_that_catches_up_accepts_committed_entries_again() {
    let mut primary = replica(assignment(1, true, &[2], &[]));
    let mut second = replica(assignment(1, false, &[], &[]));
    assert!(send(&mut primary, &mut second, 2));
    for _ in 0..4 {
        write(&mut primary, &[7; 100_000]);
    }
    let mut append = primary.next_append(P, RaftId(2), 1 << 20).unwrap();
    append.commit = primary.last().seq;
    second.set_assignment(Assignment {
        is_catching_up: true,
        ..assignment(1, false, &[], &[])
    });
    let first = second.handle_append(append.clone());
    assert_eq!(apply(&mut second).len(), 4);
    second.trim_as_follower();
    assert_eq!(second.handle_append(append), first);
}

/// Returns the primary of epoch 1 and its followers on nodes 2 and 3. All have applied the
/// operation `old`.
fn three_with_data() -> [ReplicaState; 3] {
    let mut primary = replica(assignment(1, true, &[2, 3], &[]));
    let [mut second, mut third] = [(); 2].map(|()| replica(assignment(1, false, &[], &[])));
    write(&mut primary, b"old");
    for _ in 0..2 {
        assert!(send(&mut primary, &mut second, 2) && send(&mut primary, &mut third, 3));
    }
    let mut all = [primary, second, third];
    all.iter_mut()
        .for_each(|replica| assert_eq!(apply(replica), ["old"]));
    all
}

#[test]
fn a_replacement_is_committed_only_when_the_whole_isr_has_it() {
    let [mut primary, mut second, mut third] = three_with_data();
    assert_eq!(primary.replacement_position(0).unwrap().seq, 3);
    let position = primary.replacement_position(40).unwrap();
    assert_eq!((position.epoch, position.seq), (Epoch(1), 41));
    primary.suspend();
    primary.set_assignment(assignment(1, true, &[2, 3], &[]));
    assert!(!primary.is_primary());
    for replica in [&mut primary, &mut second] {
        assert!(replica.accepts_replacement(position));
        replica.reset_to(position);
        assert!(!replica.accepts_replacement(position));
    }
    primary.resume();
    assert!(send(&mut primary, &mut second, 2));
    assert!(!send(&mut primary, &mut third, 3), "it needs a snapshot");
    apply(&mut primary);
    assert!(!primary.is_established());
    primary.set_assignment(assignment(1, true, &[2], &[(3, 9)]));
    apply(&mut primary);
    assert!(primary.is_established());
    assert_eq!(primary.replacement_position(0), None, "node 3 catches up");
}

#[test]
fn after_a_failover_no_replica_with_the_other_data_stays_in_the_isr() {
    for promoted_has_it in [false, true] {
        let [primary, mut second, mut third] = three_with_data();
        let position = primary.replacement_position(0).unwrap();
        if promoted_has_it {
            second.reset_to(position);
        } else {
            third.reset_to(position);
        }
        second.set_assignment(assignment(2, true, &[3], &[]));
        assert!(!send(&mut second, &mut third, 3), "{promoted_has_it}");
        apply(&mut second);
        assert!(!second.is_established());
        assert!(!second.accepts_replacement(position) && !third.accepts_replacement(position));
    }
}

#[test]
fn a_checkpoint_does_not_disown_a_quorum_write_that_is_not_committed_yet() {
    let mut primary = replica(Assignment {
        acks_quorum: true,
        ..assignment(1, true, &[2, 3], &[])
    });
    let [mut second, mut third] = [(); 2].map(|()| replica(assignment(1, false, &[], &[])));
    assert!(send(&mut primary, &mut second, 2) && send(&mut primary, &mut third, 3));
    write(&mut primary, b"acknowledged");
    primary.mark_quorum_write();
    assert!(send(&mut primary, &mut second, 2));
    assert_eq!(apply(&mut primary), ["acknowledged"]);
    write(&mut primary, b"held back");
    primary.set_assignment(Assignment {
        is_below_minimum: true,
        ..assignment(1, true, &[3], &[])
    });
    assert_eq!(primary.take_checkpoint().unwrap().held_back, None);
    assert!(send(&mut primary, &mut third, 3));
    assert_eq!(
        primary.take_checkpoint().unwrap().held_back,
        Some(primary.last())
    );
}
