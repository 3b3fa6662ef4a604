//! Random histories of a correct object. Operations overlap, and each one takes effect at one
//! instant between its call and its end.

use std::collections::BTreeMap;
use std::time::Duration;

use super::history::{
    ClientCall, History, Outcome, Precondition, Response, Seen, Value, WriteVersion,
};
use crate::Rng;

/// Properties of the generated histories.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) clients: u32,
    pub(super) keys: usize,
    pub(super) calls_per_client: usize,
    /// Whether writes may end as unknown or failed, and reads may be stale.
    pub(super) is_lossy: bool,
    /// Whether there are compare-and-set operations, as for custom data.
    pub(super) swaps: bool,
    /// Whether some values are written more than once.
    pub(super) repeats: bool,
}

/// One operation before it is added to a history.
#[derive(Clone, Debug)]
pub(super) struct Planned {
    pub(super) client: u32,
    pub(super) key: usize,
    pub(super) call: ClientCall,
    pub(super) from: u64,
    pub(super) to: Option<u64>,
    pub(super) outcome: Outcome,
    /// When the operation takes effect, `None` if never.
    effect: Option<u64>,
}

/// Every state of a key: its value and the version of the write, or absent.
type States = Vec<Option<(Value, WriteVersion)>>;

/// Returns the operations of a random run of a correct object.
pub(super) fn run(rng: &mut Rng, shape: Shape) -> Vec<Planned> {
    let mut all = Vec::new();
    for client in 0..shape.clients {
        let mut now = rng.within(1..=20);
        for _ in 0..shape.calls_per_client {
            let planned = plan(rng, shape, client, all.len() as u64, now);
            now = planned.to.unwrap_or(planned.from + 30) + rng.within(1..=10);
            all.push(planned);
        }
    }
    // The object answers in the order in which the operations take effect.
    let mut order: Vec<(u64, usize)> = Vec::new();
    order.extend(
        all.iter()
            .enumerate()
            .filter_map(|(at, op)| Some((op.effect?, at))),
    );
    order.sort_unstable();
    let mut states: BTreeMap<usize, States> = BTreeMap::new();
    for (index, (_, at)) in (1..).zip(order) {
        let op = &mut all[at];
        let states = states.entry(op.key).or_insert_with(|| vec![None]);
        answer(rng, op, states, index);
    }
    all
}

fn plan(rng: &mut Rng, shape: Shape, client: u32, number: u64, now: u64) -> Planned {
    let fresh = !shape.is_lossy || !rng.chance(150);
    let value = Value(if shape.repeats {
        rng.within(1..=3)
    } else {
        number + 1
    });
    let call = match rng.below(if shape.swaps { 10 } else { 7 }) {
        0..=2 => ClientCall::Read { fresh },
        3..=5 => ClientCall::Write(value),
        6 => ClientCall::Delete,
        _ => ClientCall::CompareAndSet {
            // The condition is chosen when the object answers, so that it is often met.
            expected: Precondition::Absent,
            value: (!rng.chance(200)).then_some(value),
        },
    };
    let effect = now + rng.within(1..=15);
    let end = effect + rng.within(1..=15);
    let is_read = matches!(call, ClientCall::Read { .. });
    let (outcome, effect, to) = match rng.below(10) {
        0 if shape.is_lossy => (Outcome::Failed, None, Some(end)),
        1 if shape.is_lossy && !is_read => {
            let late = if rng.chance(500) {
                Some(now + rng.within(1..=80))
            } else {
                None
            };
            (Outcome::Unknown, late, rng.chance(700).then_some(end))
        }
        _ => {
            let told = Outcome::Done(Response::Found(Seen::Unsaid));
            (told, Some(effect), Some(end))
        }
    };
    Planned {
        client,
        key: rng.index(shape.keys),
        call,
        from: now,
        to,
        outcome,
        effect,
    }
}

fn answer(rng: &mut Rng, op: &mut Planned, states: &mut States, index: u64) {
    let stands = states.last().copied().flatten();
    let version = WriteVersion {
        epoch: 0,
        number: index,
    };
    let shown = |rng: &mut Rng, state: Option<(Value, WriteVersion)>| match state {
        None => Seen::Absent,
        Some((value, version)) => Seen::Value(value, rng.chance(500).then_some(version)),
    };
    let written = Response::Written(rng.chance(700).then_some(version));
    let found = match (&mut op.call, stands) {
        (ClientCall::Read { fresh: true }, _) => Response::Found(shown(rng, stands)),
        (ClientCall::Read { fresh: false }, _) => {
            let old = states[rng.index(states.len())];
            Response::Found(shown(rng, old))
        }
        (ClientCall::Write(value), _) => {
            states.push(Some((*value, version)));
            written
        }
        (ClientCall::Delete, _) => {
            states.push(None);
            written
        }
        (ClientCall::CompareAndSet { expected, value }, stands) => {
            let meets = rng.chance(500);
            *expected = match stands {
                None if meets => Precondition::Absent,
                Some((_, version)) if meets && rng.chance(500) => Precondition::Version(version),
                Some((value, _)) if meets => Precondition::Value(value),
                None => Precondition::Version(version),
                Some((Value(value), _)) if rng.chance(300) => {
                    Precondition::Value(Value(value + 77))
                }
                Some(_) => Precondition::Absent,
            };
            if meets {
                states.push(value.map(|value| (value, version)));
                written
            } else {
                Response::Mismatch(match stands {
                    _ if rng.chance(200) => Seen::Unsaid,
                    Some((_, version)) if rng.chance(700) => Seen::Version(version),
                    stands => shown(rng, stands),
                })
            }
        }
    };
    if let Outcome::Done(answer) = &mut op.outcome {
        *answer = found;
    }
}

/// Changes one property of one operation in `all`, so that the history may be wrong.
pub(super) fn spoil(rng: &mut Rng, all: &mut [Planned]) {
    let other = all[rng.index(all.len())].clone();
    let at = rng.index(all.len());
    let op = &mut all[at];
    match rng.below(5) {
        0 => op.from = other.from,
        1 => op.to = other.to,
        2 => op.outcome = Outcome::Failed,
        _ => {
            let answer = match &mut op.outcome {
                Outcome::Done(answer) => answer,
                Outcome::Failed | Outcome::Unknown => return,
            };
            let version = WriteVersion {
                epoch: 0,
                number: rng.within(1..=6),
            };
            let seen = match rng.below(4) {
                0 => Seen::Absent,
                1 => Seen::Version(version),
                2 => Seen::Value(Value(rng.within(1..=6)), Some(version)),
                _ => Seen::Value(Value(rng.within(1..=6)), None),
            };
            *answer = match *answer {
                Response::Found(_) => Response::Found(seen),
                Response::Mismatch(_) if rng.chance(500) => Response::Mismatch(seen),
                Response::Mismatch(_) => Response::Written(Some(version)),
                Response::Written(_) if matches!(op.call, ClientCall::CompareAndSet { .. }) => {
                    Response::Mismatch(seen)
                }
                Response::Written(_) => Response::Written(Some(version)),
            };
        }
    }
    op.to = op.to.map(|to| to.max(op.from + 1));
}

/// Returns the history of `all`, recorded in the order of time.
pub(super) fn history(all: &[Planned]) -> History {
    let mut steps: Vec<(u64, bool, usize)> = Vec::new();
    for (number, op) in all.iter().enumerate() {
        steps.push((op.from, false, number));
        steps.extend(op.to.map(|to| (to, true, number)));
    }
    steps.sort_unstable();
    let mut history = History::new();
    let mut tickets = BTreeMap::new();
    for (at, is_end, number) in steps {
        let op = &all[number];
        let at = Duration::from_millis(at);
        if is_end {
            history.ended(tickets[&number], at, op.outcome);
        } else {
            let key = format!("k{}", op.key);
            tickets.insert(number, history.invoke(op.client, &key, op.call, at));
        }
    }
    history
}
