//! Checks histories written by hand, histories of a correct object, and corrupted histories.

use super::super::history::{ClientCall, Response};
use super::super::linear::{self, Linear};
use super::super::testing::{self, Shape};
use super::*;
use crate::Rng;

const READ: ClientCall = ClientCall::Read { fresh: true };
const OK: Outcome = Outcome::Done(Response::Written(None));
const ABSENT: Outcome = Outcome::Done(Response::Found(Seen::Absent));

fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn found(value: u64) -> Outcome {
    Outcome::Done(Response::Found(Seen::Value(Value(value), None)))
}

fn write(value: u64, from: u64, outcome: Outcome) -> (ClientCall, u64, u64, Outcome) {
    (ClientCall::Write(Value(value)), from, from + 1, outcome)
}

fn read(from: u64, outcome: Outcome) -> (ClientCall, u64, u64, Outcome) {
    (READ, from, from + 1, outcome)
}

fn made(operations: &[(ClientCall, u64, u64, Outcome)]) -> History {
    let mut history = History::new();
    for &(call, from, to, outcome) in operations {
        let ticket = history.invoke(1, "k", call, at(from));
        history.ended(ticket, at(to), outcome);
    }
    history
}

fn rule(operations: &[(ClientCall, u64, u64, Outcome)]) -> Option<String> {
    let checked = check(&made(operations), &Losses::new());
    checked.err().map(|violation| violation.rule)
}

fn rule_final(
    operations: &[(ClientCall, u64, u64, Outcome)],
    copies: &[Option<u64>],
) -> Option<String> {
    let copies = copies.iter().map(|value| (RaftId(1), value.map(Value)));
    let all = [Copies {
        key: String::from("k"),
        copies: copies.collect(),
    }];
    let checked = check_final(&made(operations), &Losses::new(), &all, at(1_000));
    checked.err().map(|violation| violation.rule)
}

fn some(rule: &str) -> Option<String> {
    Some(rule.to_owned())
}

#[test]
fn every_later_read_sees_an_acknowledged_write() {
    assert_eq!(rule(&[write(1, 0, OK), read(2, found(1))]), None);
    assert_eq!(
        rule(&[write(1, 0, OK), read(2, ABSENT)]),
        some("record-lost")
    );
    let two = [write(1, 0, OK), write(2, 2, OK)];
    assert_eq!(
        rule(&[two[0], two[1], read(4, found(1))]),
        some("record-stale")
    );
    let during = (READ, 1, 9, found(1));
    assert_eq!(rule(&[two[0], two[1], during]), None);
    let stale = (ClientCall::Read { fresh: false }, 4, 5, found(1));
    assert_eq!(rule(&[two[0], two[1], stale]), None);
    let deleted = (ClientCall::Delete, 2, 3, OK);
    assert_eq!(rule(&[two[0], deleted, read(4, ABSENT)]), None);
    assert_eq!(
        rule(&[two[0], deleted, read(4, found(1))]),
        some("record-stale")
    );
}

#[test]
fn a_value_that_was_read_once_is_not_lost() {
    let lost = write(2, 2, Outcome::Unknown);
    let first = write(1, 0, OK);
    assert_eq!(
        rule(&[first, lost, read(4, found(1)), read(6, found(2))]),
        None
    );
    let back = [first, lost, read(4, found(2)), read(6, found(1))];
    assert_eq!(rule(&back), some("record-stale"));
    // A value that was read and then replaced does not return.
    let revived = [lost, read(4, found(2)), write(3, 6, OK), read(8, found(2))];
    assert_eq!(rule(&revived), some("record-stale"));
    assert_eq!(rule(&[lost, write(3, 6, OK), read(8, found(2))]), None);
}

#[test]
fn a_read_returns_only_written_values() {
    let stale = (ClientCall::Read { fresh: false }, 4, 5, found(7));
    assert_eq!(rule(&[stale, write(7, 9, OK)]), some("value-from-nowhere"));
    let violation = check(
        &made(&[write(7, 0, Outcome::Failed), read(2, found(7))]),
        &Losses::new(),
    );
    assert_eq!(
        violation.unwrap_err().to_string(),
        "value-from-nowhere at 0.003000 s: key `k` is 7, c1 read [0.002000 to 0.003000] -> 7: \
         only c1 write 7 [0.000000 to 0.001000] failed wrote it"
    );
}

#[test]
fn a_loss_excuses_only_earlier_writes() {
    let run_checker = |operations: &[_], lost_at| {
        let mut losses = Losses::new();
        losses.add("k", at(lost_at));
        check(&made(operations), &losses).map_err(|violation| violation.rule)
    };
    let lost = [write(1, 0, OK), write(2, 2, OK), read(10, found(1))];
    assert_eq!(run_checker(&lost, 5), Ok(()));
    assert_eq!(
        run_checker(&lost, 20),
        Err(String::from("record-stale")),
        "the loss comes after the read"
    );
    let after = [lost[0], write(3, 7, OK), read(10, found(1))];
    assert_eq!(run_checker(&after, 5), Err(String::from("record-stale")));
    assert_eq!(
        run_checker(&[read(10, found(9))], 5),
        Err(String::from("value-from-nowhere"))
    );
}

#[test]
fn the_final_value_is_the_last_acknowledged_one() {
    let two = [write(1, 0, OK), write(2, 2, OK)];
    assert_eq!(rule_final(&two, &[Some(2), Some(2)]), None);
    assert_eq!(
        rule_final(&two, &[Some(2), Some(1)]),
        some("replicas-differ")
    );
    assert_eq!(rule_final(&two, &[Some(2), None]), some("replicas-differ"));
    assert_eq!(rule_final(&two, &[Some(1), Some(1)]), some("record-lost"));
    assert_eq!(rule_final(&two, &[]), some("record-lost"));
    assert_eq!(rule_final(&two, &[Some(5)]), some("value-from-nowhere"));
    assert_eq!(rule_final(&[], &[Some(5)]), some("value-from-nowhere"));
    let maybe = [two[0], write(2, 2, Outcome::Unknown)];
    assert_eq!(rule_final(&maybe, &[Some(1)]), None);
    assert_eq!(rule_final(&maybe, &[Some(2)]), None);
}

/// Histories of a correct object pass. A corrupted history that fails here is not linearizable
/// either.
#[test]
fn a_history_that_fails_here_is_never_linearizable() {
    let mut wrong = 0;
    for seed in 0..1_500 {
        let mut rng = Rng::new(seed).split("records");
        let shape = Shape {
            clients: 4,
            keys: 1,
            calls_per_client: 8,
            is_lossy: rng.chance(700),
            swaps: rng.chance(300),
            repeats: rng.chance(300),
        };
        let mut all = testing::run(&mut rng, shape);
        let history = testing::history(&all);
        assert_eq!(check(&history, &Losses::new()), Ok(()), "seed {seed}");
        testing::spoil(&mut rng, &mut all);
        let history = testing::history(&all);
        if let Err(violation) = check(&history, &Losses::new()) {
            wrong += 1;
            let checked = linear::check(&history, 100_000);
            assert_ne!(checked, Ok(Linear::Holds), "seed {seed}: {violation}");
        }
    }
    assert!(wrong > 150, "{wrong}");
}
