//! Compares the search with known verdicts: histories written by hand, histories of a correct
//! object, and corrupted histories that a reference checks by trying every order.

use std::time::Duration;

use super::super::history::Precondition;
use super::super::testing::{self, Planned, Shape};
use super::*;
use crate::Rng;

const LIMIT: u64 = 100_000;

fn version(number: u64) -> WriteVersion {
    WriteVersion { epoch: 0, number }
}

fn read() -> ClientCall {
    ClientCall::Read { fresh: true }
}

fn found(value: u64) -> Outcome {
    Outcome::Done(Response::Found(Seen::Value(Value(value), None)))
}

const ABSENT: Outcome = Outcome::Done(Response::Found(Seen::Absent));
const OK: Outcome = Outcome::Done(Response::Written(None));

/// Checks operations on one key. Each has the times of its call and its end.
fn run_checker(operations: &[(ClientCall, u64, u64, Outcome)]) -> Result<Linear, Violation> {
    let mut history = History::new();
    for &(call, from, to, outcome) in operations {
        let ticket = history.invoke(1, "k", call, Duration::from_millis(from));
        history.ended(ticket, Duration::from_millis(to), outcome);
    }
    check(&history, LIMIT)
}

fn holds(operations: &[(ClientCall, u64, u64, Outcome)]) {
    assert_eq!(run_checker(operations), Ok(Linear::Holds));
}

fn breaks(operations: &[(ClientCall, u64, u64, Outcome)], at: u64) -> String {
    let violation = run_checker(operations).unwrap_err();
    assert_eq!(violation.at, Duration::from_millis(at), "{violation}");
    violation.detail
}

#[test]
fn a_read_returns_a_value_of_the_time_between_call_and_answer() {
    let write = |value, from, to| (ClientCall::Write(Value(value)), from, to, OK);
    holds(&[
        (read(), 0, 1, ABSENT),
        write(1, 2, 3),
        (read(), 4, 5, found(1)),
    ]);
    holds(&[
        write(1, 0, 9),
        (read(), 1, 2, found(1)),
        write(2, 3, 4),
        (read(), 5, 6, found(2)),
    ]);
    let stale = [
        write(1, 0, 1),
        write(2, 2, 3),
        (read(), 4, 5, found(1)),
        (read(), 6, 7, found(9)),
    ];
    assert_eq!(
        breaks(&stale, 5),
        "key `k`: no order explains the first 3 answers, the last of them c1 read [0.004000 to \
         0.005000] -> 1; possible states before it: 2; 0 others, then: c1 write 1 [0.000000 to \
         0.001000] ok; c1 write 2 [0.002000 to 0.003000] ok"
    );
    // Two reads see two writes in different orders.
    let mut seen = vec![write(1, 0, 9), write(2, 0, 9)];
    seen.extend([1, 2].map(|value| (read(), 2 * value, 2 * value + 1, found(value))));
    holds(&seen);
    seen.push((read(), 6, 7, found(1)));
    breaks(&seen, 7);
}

#[test]
fn an_unknown_write_takes_effect_at_any_later_time_or_never() {
    let lost = |from| {
        (
            ClientCall::Write(Value(5)),
            from,
            from + 1,
            Outcome::Unknown,
        )
    };
    holds(&[
        lost(0),
        (read(), 5, 6, ABSENT),
        (read(), 7, 8, found(5)),
        (read(), 9, 10, found(5)),
    ]);
    holds(&[lost(0), (read(), 5, 6, ABSENT)]);
    breaks(
        &[lost(0), (read(), 5, 6, found(5)), (read(), 7, 8, ABSENT)],
        8,
    );
    breaks(&[(read(), 0, 1, found(5)), lost(2)], 1);
    let refused = (ClientCall::Write(Value(5)), 0, 1, Outcome::Failed);
    breaks(&[refused, (read(), 5, 6, found(5))], 6);
}

#[test]
fn compare_and_set_compares_the_present_value() {
    let swap = |expected, value, from, outcome| {
        let value = Some(Value(value));
        (
            ClientCall::CompareAndSet { expected, value },
            from,
            from + 1,
            outcome,
        )
    };
    let written = |number| Outcome::Done(Response::Written(Some(version(number))));
    let mismatch = |number| Outcome::Done(Response::Mismatch(Seen::Version(version(number))));
    let first = swap(Precondition::Absent, 1, 0, written(4));
    holds(&[
        first,
        swap(Precondition::Absent, 2, 2, mismatch(4)),
        swap(Precondition::Version(version(4)), 3, 4, written(6)),
        swap(Precondition::Value(Value(3)), 4, 6, written(9)),
    ]);
    // The two operations cannot both have found the key absent.
    breaks(&[first, swap(Precondition::Absent, 2, 2, written(5))], 3);
    // The two answers contradict each other about the version.
    breaks(
        &[
            first,
            swap(Precondition::Version(version(4)), 2, 2, mismatch(4)),
        ],
        3,
    );
    // A version is never used again.
    breaks(
        &[
            first,
            swap(Precondition::Version(version(4)), 2, 2, written(4)),
        ],
        3,
    );
    // A write of unknown outcome has only one version. The first response that shows the write
    // determines that version.
    let lost = (ClientCall::Write(Value(7)), 2, 3, Outcome::Unknown);
    holds(&[
        first,
        lost,
        swap(Precondition::Version(version(8)), 9, 4, written(9)),
    ]);
    breaks(
        &[
            first,
            lost,
            swap(Precondition::Version(version(3)), 9, 4, written(9)),
        ],
        5,
    );
    let sees = |number, from| swap(Precondition::Absent, 9, from, mismatch(number));
    breaks(&[first, lost, sees(8, 4), sees(9, 6)], 7);
    // If one of two unknown compare-and-sets on the same version takes effect, the other cannot.
    let maybe = |value, from| {
        swap(
            Precondition::Version(version(4)),
            value,
            from,
            Outcome::Unknown,
        )
    };
    holds(&[first, maybe(5, 2), maybe(6, 2), (read(), 8, 9, found(6))]);
    breaks(
        &[
            first,
            maybe(5, 2),
            maybe(6, 2),
            (read(), 8, 9, found(6)),
            (read(), 10, 11, found(5)),
        ],
        11,
    );
}

#[test]
fn a_stale_read_returns_an_earlier_value() {
    let stale = ClientCall::Read { fresh: false };
    let write = |value, from| (ClientCall::Write(Value(value)), from, from + 1, OK);
    holds(&[
        write(1, 0),
        write(2, 2),
        (stale, 8, 9, found(1)),
        (stale, 8, 9, ABSENT),
    ]);
    breaks(&[write(1, 0), (stale, 8, 9, found(2)), write(2, 20)], 9);
}

#[test]
fn an_answer_that_does_not_fit_its_call_is_never_explained() {
    breaks(&[(read(), 0, 1, OK)], 1);
    breaks(&[(ClientCall::Write(Value(1)), 0, 1, ABSENT)], 1);
}

#[test]
fn a_search_beyond_the_limit_is_undecided_and_does_not_pass() {
    let mut history = History::new();
    let at = Duration::from_millis;
    for client in 0..12 {
        let write = ClientCall::Write(Value(u64::from(client) + 1));
        let ticket = history.invoke(client, "busy", write, at(1));
        history.ended(ticket, at(50 + u64::from(client)), OK);
    }
    let quiet = history.invoke(99, "quiet", read(), at(1));
    history.ended(quiet, at(2), ABSENT);
    assert_eq!(
        check(&history, 50),
        Ok(Linear::Undecided(vec![Arc::from("busy")]))
    );
    assert_eq!(check(&history, LIMIT), Ok(Linear::Holds));
}

#[test]
fn histories_of_a_correct_object_always_pass() {
    let shapes = [
        (true, true, true),
        (true, true, false),
        (true, false, false),
        (false, true, true),
    ];
    for seed in 0..600 {
        let mut rng = Rng::new(seed).split("linear");
        let (is_lossy, swaps, repeats) = shapes[rng.index(shapes.len())];
        let shape = Shape {
            clients: u32::try_from(rng.within(1..=6)).unwrap(),
            keys: 2,
            calls_per_client: 25,
            is_lossy,
            swaps,
            repeats,
        };
        let history = testing::history(&testing::run(&mut rng, shape));
        assert_eq!(
            check(&history, LIMIT),
            Ok(Linear::Holds),
            "seed {seed}, {shape:?}"
        );
    }
}

#[test]
fn spoiled_histories_get_the_same_verdict_as_from_the_reference() {
    let mut verdicts = [0_u32; 2];
    for seed in 0..4_000 {
        let mut rng = Rng::new(seed).split("spoiled");
        let shape = Shape {
            clients: 3,
            keys: 1,
            calls_per_client: 2,
            is_lossy: rng.chance(700),
            swaps: rng.chance(700),
            repeats: rng.chance(500),
        };
        let mut all = testing::run(&mut rng, shape);
        for _ in 0..rng.within(1..=2) {
            testing::spoil(&mut rng, &mut all);
        }
        let history = testing::history(&all);
        let expected = reference::has_order(history.operations());
        verdicts[usize::from(expected)] += 1;
        match check(&history, LIMIT) {
            Ok(Linear::Holds) => assert!(expected, "seed {seed}: {:#?}", history.lines("k0")),
            Err(violation) => {
                assert!(!expected, "seed {seed}: {violation}");
                shortest(&all, &violation);
            }
            undecided @ Ok(Linear::Undecided(_)) => panic!("seed {seed}: {undecided:?}"),
        }
    }
    assert!(verdicts.iter().all(|&count| count > 700), "{verdicts:?}");
}

/// Checks that an order exists without the response that `violation` ends with and everything after
/// it.
fn shortest(all: &[Planned], violation: &Violation) {
    let end = u64::try_from(violation.at.as_millis()).unwrap();
    let mut before: Vec<Planned> = all.iter().filter(|op| op.from <= end).cloned().collect();
    for op in &mut before {
        // The search knows from the time of the call that an operation will fail, so a failed
        // operation stays failed here.
        if op.outcome != Outcome::Failed && op.to.is_some_and(|to| to >= end) {
            op.to = None;
            op.outcome = Outcome::Unknown;
        }
    }
    let before = testing::history(&before);
    assert!(reference::has_order(before.operations()), "{violation}");
}

/// The definition of linearizability: tries any subset of the unknown operations, in any order that
/// respects real time, with any versions where no response names one.
mod reference {
    use super::*;

    type Stands = Option<(Value, Option<WriteVersion>)>;

    pub(super) fn has_order(operations: &[ClientOperation]) -> bool {
        let is_unknown = |op: &&ClientOperation| op.outcome == Outcome::Unknown;
        let unknown: Vec<&ClientOperation> = operations.iter().filter(is_unknown).collect();
        let known: Vec<&ClientOperation> = operations
            .iter()
            .filter(|op| matches!(op.outcome, Outcome::Done(_)))
            .collect();
        let mut versions: Vec<Option<WriteVersion>> = (0..=40).map(|n| Some(version(n))).collect();
        let text: String = operations.iter().map(|op| format!("{op} ")).collect();
        versions.retain(|v| v.is_some_and(|v| text.contains(&format!("{v} "))));
        versions.push(None);
        (0..1_u32 << unknown.len()).any(|chosen| {
            let taken = unknown
                .iter()
                .enumerate()
                .filter(|(at, _)| chosen >> at & 1 == 1);
            let all: Vec<&ClientOperation> = known
                .iter()
                .copied()
                .chain(taken.map(|(_, op)| *op))
                .collect();
            order(&all, None, None, &versions)
        })
    }

    fn order(
        left: &[&ClientOperation],
        stands: Stands,
        newest: Option<WriteVersion>,
        versions: &[Option<WriteVersion>],
    ) -> bool {
        left.is_empty()
            || (0..left.len()).any(|at| {
                let mut rest = left.to_vec();
                let op = rest.remove(at);
                let is_after = |other: &&ClientOperation| {
                    other.done().is_some_and(|(end, _)| end < op.invoked())
                };
                if op.is_fresh() && rest.iter().any(is_after) {
                    return false;
                }
                match (op.call, op.outcome) {
                    (ClientCall::Read { .. }, Outcome::Done(Response::Found(seen))) => {
                        shows(stands, seen) && order(&rest, stands, newest, versions)
                    }
                    (ClientCall::Read { .. }, Outcome::Unknown) => {
                        order(&rest, stands, newest, versions)
                    }
                    (
                        ClientCall::CompareAndSet { expected, .. },
                        Outcome::Done(Response::Mismatch(seen)),
                    ) => {
                        shows(stands, seen)
                            && !meets(stands, expected)
                            && order(&rest, stands, newest, versions)
                    }
                    (ClientCall::CompareAndSet { expected, value }, _) => {
                        meets(stands, expected) && write(&rest, op, value, newest, versions)
                    }
                    (ClientCall::Write(value), _) => {
                        write(&rest, op, Some(value), newest, versions)
                    }
                    (ClientCall::Delete, _) => write(&rest, op, None, newest, versions),
                    (ClientCall::Read { .. }, _) => false,
                }
            })
    }

    fn write(
        rest: &[&ClientOperation],
        op: &ClientOperation,
        value: Option<Value>,
        newest: Option<WriteVersion>,
        versions: &[Option<WriteVersion>],
    ) -> bool {
        let told = match op.outcome {
            Outcome::Done(Response::Written(told)) => told,
            Outcome::Done(_) => return false,
            Outcome::Failed | Outcome::Unknown => None,
        };
        let mut may = versions
            .iter()
            .copied()
            .filter(|v| told.is_none() || *v == told);
        may.any(|version| {
            let is_newer = version.is_none() || version > newest;
            is_newer
                && order(
                    rest,
                    value.map(|value| (value, version)),
                    version.max(newest),
                    versions,
                )
        })
    }

    fn shows(stands: Stands, seen: Seen) -> bool {
        match (stands, seen) {
            (_, Seen::Unsaid) | (None, Seen::Absent) => true,
            (Some((value, version)), Seen::Value(v, told)) => {
                value == v && (told.is_none() || told == version)
            }
            (Some((_, version)), Seen::Version(told)) => version == Some(told),
            _ => false,
        }
    }

    fn meets(stands: Stands, expected: Precondition) -> bool {
        shows(stands, expected.as_seen())
    }
}
