//! Tests of the replication rules in `copy.rs`: copies exchange messages in memory.

use super::*;

const P: PartitionId = PartitionId(0);
const WALL: UnixMillis = UnixMillis(1);

fn record(epoch: u64, is_primary: bool, complete: &[u64], copying: &[(u64, u64)]) -> Record {
    let copying = copying.iter();
    Record {
        epoch: Epoch(epoch),
        is_primary,
        takes_part: true,
        complete: complete.iter().copied().map(RaftId).collect(),
        copying: copying
            .map(|&(node, stage)| (RaftId(node), StageId(stage)))
            .collect(),
        members: 3,
        in_sync: complete.len() + 1,
        is_below_minimum: false,
        shrinks: false,
        is_trusted: true,
    }
}

fn copy(record: Record) -> Copy {
    let mut copy = Copy::default();
    copy.take_record(record, WALL);
    copy
}

/// Sends what `to`, the copy on `node`, lacks. Returns false if it must copy everything again.
fn send(from: &mut Copy, to: &mut Copy, node: u64) -> bool {
    let (node, now) = (RaftId(node), Instant::ZERO);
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

fn write(copy: &mut Copy, op: &'static [u8]) {
    copy.push(Some(op.into()), WALL);
}

/// Applies everything committed, and returns the operations.
fn apply(copy: &mut Copy) -> Vec<bytes::Bytes> {
    let next = std::iter::from_fn(|| copy.next_to_apply());
    next.filter_map(|(_, entry)| entry.2).collect()
}

#[test]
fn an_operation_is_committed_when_every_copy_in_sync_has_it() {
    let mut primary = copy(record(1, true, &[2, 3], &[]));
    let [mut second, mut third] = [(); 2].map(|()| copy(record(1, false, &[], &[])));
    write(&mut primary, b"a");
    assert!(send(&mut primary, &mut second, 2));
    assert!(apply(&mut primary).is_empty(), "node 3 does not have it");
    assert!(send(&mut primary, &mut third, 3));
    assert_eq!(apply(&mut primary), ["a"]);
    // The copies learn it with the next message.
    assert!(send(&mut primary, &mut second, 2));
    assert_eq!(apply(&mut second), ["a"]);
    // When the cluster counts node 3 as behind, writes go on without it.
    write(&mut primary, b"b");
    assert!(send(&mut primary, &mut second, 2));
    assert!(apply(&mut primary).is_empty());
    primary.take_record(record(1, true, &[2], &[]), WALL);
    assert_eq!(apply(&mut primary), ["b"]);
}

#[test]
fn a_new_primary_removes_operations_that_were_never_committed() {
    let mut old = copy(record(1, true, &[2, 3], &[]));
    let [mut second, mut third] = [(); 2].map(|()| copy(record(1, false, &[], &[])));
    write(&mut old, b"kept");
    assert!(send(&mut old, &mut second, 2) && send(&mut old, &mut third, 3));
    write(&mut old, b"only on 3");
    assert!(send(&mut old, &mut third, 3));
    second.take_record(record(2, true, &[3], &[]), WALL);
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

#[test]
fn a_copy_counts_from_its_admission_on() {
    let (stage, node) = (StageId(7), RaftId(2));
    let mut primary = copy(record(1, true, &[], &[(2, 7)]));
    let mut other = copy(record(1, false, &[], &[]));
    write(&mut primary, b"a");
    assert_eq!(apply(&mut primary), ["a"], "node 2 is not required yet");
    let other_stage = primary.follow(node, StageId(6), other.ends());
    assert_eq!(other_stage, Err(NotFollowed::UnknownStage));
    let epoch = primary.follow(node, stage, other.ends()).unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(stage, epoch));
    write(&mut primary, b"b");
    assert!(apply(&mut primary).is_empty(), "node 2 is required now");
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["b"]);
}

#[test]
fn a_copy_that_asks_again_after_its_admission_still_counts() {
    let (stage, node) = (StageId(7), RaftId(2));
    let mut primary = copy(record(1, true, &[], &[(2, 7)]));
    let mut other = copy(record(1, false, &[], &[]));
    let before = other.ends();
    let epoch = primary.follow(node, stage, before).unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(stage, epoch));
    // The first answer was lost. The copy may report its admission before it has the next operation.
    primary.follow(node, stage, before).unwrap();
    write(&mut primary, b"a");
    assert!(apply(&mut primary).is_empty());
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["a"]);
}

#[test]
fn a_copy_that_has_applied_other_operations_must_copy_everything() {
    let mut lost = copy(record(1, true, &[], &[]));
    write(&mut lost, b"lost");
    assert_eq!(apply(&mut lost), ["lost"]);
    let mut primary = copy(record(2, true, &[1], &[]));
    lost.take_record(record(2, false, &[], &[]), WALL);
    assert!(!send(&mut primary, &mut lost, 1));
}

#[test]
fn an_operation_counts_when_it_is_on_the_disk() {
    let mut primary = Copy::on_disk(Position::default(), Vec::new());
    primary.take_record(record(1, true, &[2], &[]), WALL);
    primary.prove(WALL);
    let mut other = copy(record(1, false, &[], &[]));
    write(&mut primary, b"a");
    let (after, entries, mark) = primary.unsaved().unwrap();
    assert_eq!((after, entries.len()), (0, 2));
    assert!(primary.unsaved().is_none(), "nothing is written twice");
    assert!(send(&mut primary, &mut other, 2));
    assert!(
        apply(&mut primary).is_empty(),
        "its own disk does not have it"
    );
    primary.handle_stored(mark);
    assert_eq!(apply(&mut primary), ["a"]);
}

#[test]
fn an_operation_that_was_cut_off_proves_nothing_about_the_next_one() {
    let mut third = Copy::on_disk(Position::default(), Vec::new());
    third.take_record(record(1, false, &[], &[]), WALL);
    let mut old = copy(record(1, true, &[2, 3], &[]));
    write(&mut old, b"a");
    assert!(send(&mut old, &mut third, 3));
    let (.., before) = third.unsaved().unwrap();
    let mut new = copy(record(2, true, &[3], &[]));
    assert!(send(&mut new, &mut third, 3));
    // Its first primary writes nothing more. Now it is primary itself, and its disk reports the old log.
    third.take_record(record(3, true, &[], &[]), WALL);
    let (.., after) = third.unsaved().unwrap();
    third.handle_stored(before);
    assert!(!third.is_established() && apply(&mut third).is_empty());
    third.handle_stored(after);
    assert_eq!(apply(&mut third).len(), 0);
    assert!(third.is_established());
}

#[test]
fn a_copy_that_restarts_continues_after_its_log() {
    let (stage, node) = (StageId(7), RaftId(2));
    let mut primary = copy(record(1, true, &[2], &[]));
    let mut other = Copy::on_disk(Position::default(), Vec::new());
    other.take_record(record(1, false, &[], &[]), WALL);
    write(&mut primary, b"a");
    assert!(send(&mut primary, &mut other, 2));
    let (_, entries, _) = other.unsaved().unwrap();
    let mut restarted = Copy::on_disk(Position::default(), entries);
    restarted.take_record(record(1, false, &[], &[]), WALL);
    primary.take_record(record(1, true, &[], &[(2, 7)]), WALL);
    write(&mut primary, b"b");
    primary.follow(node, stage, restarted.ends()).unwrap();
    let append = primary.next_append(P, node, 1 << 20);
    assert_eq!(
        append.unwrap().entries.len(),
        1,
        "only the operation that it lacks"
    );
    assert!(send(&mut primary, &mut restarted, 2));
    assert_eq!(apply(&mut restarted), ["a"], "the disk lacks the other one");
    let (.., mark) = restarted.unsaved().unwrap();
    restarted.handle_stored(mark);
    assert_eq!(apply(&mut restarted), ["b"]);
}

#[test]
fn an_old_copy_from_a_disk_takes_over_the_newest_log_before_it_leads() {
    let mut first = copy(record(1, true, &[2], &[]));
    let mut second = Copy::on_disk(Position::default(), Vec::new());
    second.take_record(record(1, false, &[], &[]), WALL);
    write(&mut first, b"a");
    assert!(send(&mut first, &mut second, 2));
    let (_, old, _) = second.unsaved().unwrap();
    write(&mut first, b"b");
    assert!(send(&mut first, &mut second, 2));
    assert_eq!(apply(&mut first), ["a", "b"]);

    // All nodes restart. The disk of the second one has an old log, and the cluster makes this node the primary.
    let mut second = Copy::on_disk(Position::default(), old);
    second.take_record(record(2, true, &[], &[(1, 7)]), WALL);
    assert!(second.must_compare() && !second.is_primary());
    let last = first.compare(Epoch(2)).unwrap();
    let (_, mine) = second.ends();
    assert!(last > mine);
    let newer = first.after(mine, 1 << 20).unwrap();
    second.take_over(mine, newer);
    second.prove(WALL);
    assert!(second.is_primary());
    let (.., mark) = second.unsaved().unwrap();
    second.handle_stored(mark);
    assert_eq!(apply(&mut second), ["a", "b"]);
    // The first one does not obey an earlier primary any more.
    assert_eq!(first.compare(Epoch(1)), None);
}

#[test]
fn a_late_answer_about_an_earlier_stage_does_not_end_the_next_one() {
    let (node, now) = (RaftId(2), Instant::ZERO);
    let mut primary = copy(record(1, true, &[], &[(2, 7)]));
    let mut other = copy(record(1, false, &[], &[]));
    let follow = |primary: &mut Copy, other: &Copy, stage| {
        primary.follow(node, StageId(stage), other.ends()).unwrap();
    };
    follow(&mut primary, &other, 7);
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(7), Epoch(1)));
    // The answer to this admission is on its way while the copy is reported and begins again.
    follow(&mut primary, &other, 7);
    let late = primary.next_append(P, node, 1 << 20).unwrap();
    let (sent, reply) = (late.sent(), other.handle_append(late));
    assert!(sent.tells_admission);
    primary.take_record(record(1, true, &[], &[(2, 8)]), WALL);
    follow(&mut primary, &other, 8);
    assert!(primary.handle_reply(node, sent, reply, now));
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(8), Epoch(1)));
}

#[test]
fn a_late_answer_of_a_process_that_has_ended_does_not_count_for_the_next_one() {
    let (node, now) = (RaftId(2), Instant::ZERO);
    let mut primary = copy(record(1, true, &[2], &[]));
    let mut other = copy(record(1, false, &[], &[]));
    write(&mut primary, b"a");
    let append = primary.next_append(P, node, 1 << 20).unwrap();
    let (sent, reply) = (append.sent(), other.handle_append(append));
    // Node 2 restarts without its data, and follows again before the answer is read.
    let mut other = copy(record(1, false, &[], &[]));
    primary.take_record(record(1, true, &[], &[(2, 7)]), WALL);
    let epoch = primary.follow(node, StageId(7), other.ends()).unwrap();
    assert!(primary.handle_reply(node, sent, reply, now));
    let next = primary.next_append(P, node, 1 << 20).unwrap();
    assert_eq!((next.entries.len(), next.admitted), (2, None));
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(7), epoch));
    assert_eq!(apply(&mut other), ["a"]);
}

#[test]
fn time_does_not_run_backwards_on_a_copy_that_has_only_data() {
    let later = UnixMillis(500);
    let mut fresh = Copy::default();
    fresh.begins_at(later);
    fresh.take_record(record(2, true, &[], &[]), WALL);
    write(&mut fresh, b"a");
    let times = std::iter::from_fn(|| fresh.next_to_apply()).map(|(_, entry)| entry.1);
    assert_eq!(times.collect::<Vec<_>>(), [later, later]);
}

#[test]
fn the_log_is_kept_for_a_copy_that_goes_on_asking_but_not_beyond_its_limit() {
    static MEBIBYTE: [u8; 1 << 20] = [0; 1 << 20];
    let can_follow = |asks: bool, mebibytes: usize| {
        let (stage, node) = (StageId(7), RaftId(2));
        let mut primary = copy(record(1, true, &[], &[(2, 7)]));
        apply(&mut primary);
        let at = primary.pin(node, stage, Instant::ZERO).unwrap();
        (0..mebibytes).for_each(|_| write(&mut primary, &MEBIBYTE));
        apply(&mut primary);
        if asks {
            primary.pin_longer(node, Instant::ZERO + PINNED / 2);
        }
        primary.trim(Instant::ZERO + PINNED);
        primary.follow(node, stage, (at, at)).is_ok()
    };
    assert!(can_follow(true, 2));
    assert!(!can_follow(false, 2));
    assert!(!can_follow(true, (KEPT_BYTES >> 20) + 1));
}

#[test]
fn a_node_copies_no_data_that_may_lack_acknowledged_operations() {
    let mut primary = copy(record(2, true, &[3], &[(2, 7)]));
    let pin = |primary: &mut Copy| primary.pin(RaftId(2), StageId(7), Instant::ZERO);
    assert!(pin(&mut primary).is_err(), "nothing is committed yet");
    let mut third = copy(record(2, false, &[], &[]));
    assert!(send(&mut primary, &mut third, 3) && apply(&mut primary).is_empty());
    assert_eq!(pin(&mut primary), Ok(primary.applied()));
}

#[test]
fn a_majority_is_not_enough_before_the_partition_gets_fewer_members() {
    let mut primary = copy(record(1, true, &[2, 3], &[]));
    let [mut second, mut third] = [(); 2].map(|()| copy(record(1, false, &[], &[])));
    let mut write_without_third = |primary: &mut Copy, op| {
        assert!(send(primary, &mut third, 3));
        write(primary, op);
        primary.wait_for_majority();
        assert!(send(primary, &mut second, 2));
        apply(primary)
    };
    assert!(write_without_third(&mut primary, b"a").is_empty());
    assert_eq!(write_without_third(&mut primary, b"b"), ["a", "b"]);
    let mut fewer = record(1, true, &[2, 3], &[]);
    fewer.shrinks = true;
    primary.take_record(fewer, WALL);
    assert!(write_without_third(&mut primary, b"c").is_empty());
}

/// Returns the record of a primary that is the only replica in sync, where two are needed.
fn alone(epoch: u64, copying: &[(u64, u64)]) -> Record {
    Record {
        is_below_minimum: true,
        ..record(epoch, true, &[], copying)
    }
}

/// Returns the primary of a restarted process, whose WAL has what `copy` would have written to it.
fn restarted(copy: &mut Copy, checkpoint: Option<Checkpoint>, record: Record) -> Copy {
    let entries = copy.after(Position::default(), usize::MAX).unwrap();
    let mut next = Copy::on_disk(Position::default(), entries);
    next.restore_checkpoint(checkpoint);
    next.take_record(record, WALL);
    next.prove(WALL);
    flush(&mut next);
    next
}

fn flush(copy: &mut Copy) {
    let (.., mark) = copy.unsaved().unwrap();
    copy.handle_stored(mark);
}

/// Returns a primary that has committed "old", and has lost its replica while "new" was in flight.
fn holding_back() -> (Copy, Copy) {
    let mut primary = copy(record(1, true, &[2], &[]));
    let mut other = copy(record(1, false, &[], &[]));
    write(&mut primary, b"old");
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["old"]);
    write(&mut primary, b"new");
    primary.take_record(alone(1, &[(2, 7)]), WALL);
    (primary, other)
}

#[test]
fn the_commit_index_waits_below_min_in_sync_and_committed_data_stays_readable() {
    let (mut primary, mut other) = holding_back();
    assert!(apply(&mut primary).is_empty() && primary.is_established());
    assert!(primary.is_even(), "a handover does not wait for the ISR");
    primary.follow(RaftId(2), StageId(7), other.ends()).unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(StageId(7), Epoch(1)));
    assert!(apply(&mut primary).is_empty(), "not in the ISR yet");
    primary.take_record(record(1, true, &[2], &[]), WALL);
    assert!(send(&mut primary, &mut other, 2));
    assert_eq!(apply(&mut primary), ["new"]);
}

#[test]
fn an_operation_that_may_be_lost_is_committed_below_min_in_sync() {
    let mut primary = copy(alone(1, &[]));
    write(&mut primary, b"cached");
    primary.accept_loss();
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
    primary.take_record(record(1, true, &[2], &[]), WALL);
    let mut outdated = restarted(&mut primary, checkpoint, alone(2, &[]));
    assert_eq!(apply(&mut outdated), ["old"]);
    assert!(!outdated.is_established());
}

#[test]
fn a_primary_that_cannot_commit_admits_the_replica_that_ends_the_wait() {
    let (node, stage) = (RaftId(2), StageId(7));
    let mut primary = copy(record(2, true, &[3], &[(2, 7)]));
    let silent = BTreeMap::from([(RaftId(3), Instant::ZERO)]);
    let now = Instant::ZERO + PATIENCE;
    assert_eq!(primary.stuck(&silent, now), [(Epoch(2), RaftId(3))]);
    let at = primary.pin(node, stage, now).unwrap();
    let mut other = copy(record(2, false, &[], &[]));
    primary.follow(node, stage, (at, at)).unwrap();
    assert!(send(&mut primary, &mut other, 2));
    assert!(other.is_admitted(stage, Epoch(2)));
    primary.take_record(record(2, true, &[2], &[]), WALL);
    assert!(apply(&mut primary).is_empty() && primary.is_established());
}
