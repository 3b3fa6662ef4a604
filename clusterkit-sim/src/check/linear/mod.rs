//! Checks linearizability: one sequential order of all operations on a key must explain every
//! response.
//!
//! The search is that of Wing and Gong with Lowe's memoization, in its forward form. It goes
//! through the history once and keeps the set of all configurations that are possible so far. An
//! operation is linearized only when a response requires it, so the search stops at the shortest
//! prefix of the history that is not linearizable. Each key is checked on its own. An operation of
//! unknown outcome may take effect at any time after its call, or never. A read that may be stale
//! returns any state from before its response. `register` has the sequential specification.

mod bits;
mod register;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::sync::Arc;

use self::bits::Bits;
use self::register::Register;
use super::history::{
    ClientCall, ClientOperation, History, Moment, Outcome, Response, Seen, Value, WriteVersion,
};
use crate::Violation;
use clusterkit_core::collections::{CollectTree as _, SharedSort as _};

/// Maximum number of operations and of possible states that a violation lists.
const NAMED: usize = 12;

/// The result for a history without a violation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "decided or undecided")]
#[must_use = "an undecided history has not passed"]
pub enum Linear {
    /// Every key is linearizable.
    Holds,
    /// These keys needed more steps than allowed. All others are linearizable.
    Undecided(Vec<Arc<str>>),
}

/// Checks `history`, in which all keys are initially absent, with at most `limit` steps per key. A
/// step examines one configuration.
///
/// # Errors
/// `linearizable`, with the key, the last operation of the shortest prefix that no order explains,
/// the possible states before it, and the latest operations of that prefix.
pub fn check(history: &History, limit: u64) -> Result<Linear, Violation> {
    let mut undecided = Vec::new();
    for (key, operations) in history.keys() {
        match Search::new(&operations).run(limit) {
            Ok(()) => {}
            Err(Stopped::Limit) => undecided.push(Arc::clone(key)),
            Err(Stopped::Impossible(found)) => return Err(found.into_violation(key)),
        }
    }
    if undecided.is_empty() {
        return Ok(Linear::Holds);
    }
    Ok(Linear::Undecided(undecided))
}

enum Stopped<'a> {
    Limit,
    Impossible(Impossible<'a>),
}

/// A prefix of a history that no order explains.
struct Impossible<'a> {
    last: &'a ClientOperation,
    /// The possible states before the last operation.
    before: BTreeSet<Register>,
    /// The other relevant operations: first the completed ones, with the latest last, and then the
    /// running ones.
    others: Vec<&'a ClientOperation>,
    /// Number of operations that ended in the prefix.
    ended: usize,
}

impl Impossible<'_> {
    fn into_violation(self, key: &str) -> Violation {
        let last = self.last;
        let ended = self.ended;
        let mut text = format!(
            "key `{key}`: no order explains the first {ended} answers, the last of them {last}; \
             possible states before it:"
        );
        let mut list = |all: &mut dyn Iterator<Item = String>, count: usize, between: &str| {
            for (at, one) in all.take(NAMED).enumerate() {
                // Writing into a string does not fail.
                let _ = write!(text, "{} {one}", if at == 0 { "" } else { between });
            }
            if count > NAMED {
                let _ = write!(text, "{between} and {} more", count - NAMED);
            }
        };
        list(
            &mut self.before.iter().map(Register::to_string),
            self.before.len(),
            ",",
        );
        // The latest operations matter most.
        let skipped = self.others.len().saturating_sub(NAMED);
        let latest: Vec<String> = self
            .others
            .iter()
            .skip(skipped)
            .map(ToString::to_string)
            .collect();
        if !latest.is_empty() {
            let _ = write!(text, "; {skipped} others, then: {}", latest.join("; "));
        }
        Violation::new("linearizable", text, last.returned_at.unwrap_or_default())
    }
}

/// How an operation takes part in the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A write that took effect.
    Did,
    /// A read, or a failed comparison.
    Told,
    /// A write of unknown outcome.
    May,
}

/// An operation with its slot in the set of its kind.
struct Part<'a> {
    operation: &'a ClientOperation,
    kind: Kind,
    slot: usize,
}

#[derive(Clone, Copy)]
enum Step {
    Call,
    Return,
}

/// A configuration of the search: one possible linearization of the history so far.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Situation {
    register: Register,
    /// The running operations of each kind that are already linearized.
    did: Bits,
    told: Bits,
    may: Bits,
}

impl Situation {
    const fn set(&self, kind: Kind) -> &Bits {
        match kind {
            Kind::Did => &self.did,
            Kind::Told => &self.told,
            Kind::May => &self.may,
        }
    }

    const fn set_mut(&mut self, kind: Kind) -> &mut Bits {
        match kind {
            Kind::Did => &mut self.did,
            Kind::Told => &mut self.told,
            Kind::May => &mut self.may,
        }
    }

    fn has(&self, part: &Part<'_>) -> bool {
        self.set(part.kind).has(part.slot)
    }

    /// Returns the situation after `part` is linearized, or `None` if `part` cannot take effect in
    /// this state.
    fn after(&self, part: &Part<'_>) -> Option<Self> {
        let register = self.register.after(part.operation)?;
        let mut next = self.clone();
        next.register = register;
        next.set_mut(part.kind).set(part.slot);
        Some(next)
    }

    /// Linearizes all running reads whose response matches the current state. Linearizing them
    /// later cannot be better.
    fn settle(&mut self, parts: &[Part<'_>], open: &[usize]) {
        for part in open.iter().map(|&number| &parts[number]) {
            let is_told = part.kind == Kind::Told && !self.told.has(part.slot);
            if is_told && self.register.after(part.operation) == Some(self.register) {
                self.told.set(part.slot);
            }
        }
    }
}

/// A set of situations without redundant ones. Of two situations with the same state and the same
/// linearized writes, one is redundant if it has used at least the other's writes of unknown
/// outcome, and has linearized no read that the other has not.
#[derive(Default)]
struct Situations(BTreeMap<(Register, Bits), Vec<(Bits, Bits)>>);

impl Situations {
    /// Adds `situation`. Returns false if it is redundant.
    fn add(&mut self, situation: &Situation) -> bool {
        let key = (situation.register, situation.did.clone());
        let others = self.0.entry(key).or_default();
        let may = &situation.may;
        let told = &situation.told;
        if others
            .iter()
            .any(|(m, t)| m.is_within(may) && told.is_within(t))
        {
            return false;
        }
        others.retain(|(m, t)| !(may.is_within(m) && t.is_within(told)));
        others.push((may.clone(), told.clone()));
        true
    }

    fn into_all(self) -> impl Iterator<Item = Situation> {
        self.0.into_iter().flat_map(|((register, did), others)| {
            others.into_iter().map(move |(may, told)| Situation {
                register,
                did: did.clone(),
                told,
                may,
            })
        })
    }
}

struct Search<'a> {
    parts: Vec<Part<'a>>,
    /// The calls and returns in order, each with the number of its operation.
    steps: Vec<(Step, usize)>,
    first: Situation,
}

impl<'a> Search<'a> {
    fn new(operations: &[&'a ClientOperation]) -> Self {
        let needless = Needless::new(operations);
        let mut parts = Vec::new();
        let mut steps: Vec<(Option<Moment>, Step, usize)> = Vec::new();
        for &operation in operations {
            let kind = match (operation.effect(), operation.seen(), operation.outcome) {
                (_, _, Outcome::Failed) => continue,
                (Some(_), _, Outcome::Unknown) if needless.is_needless(operation) => continue,
                (Some(_), _, Outcome::Unknown) => Kind::May,
                (None, _, Outcome::Unknown) => continue,
                (Some(_), _, Outcome::Done(_)) => Kind::Did,
                // A response that does not fit its call matches no state.
                (None, _, Outcome::Done(_)) => Kind::Told,
            };
            let number = parts.len();
            let called = if operation.is_fresh() {
                Some(operation.invoked())
            } else {
                None
            };
            steps.push((called, Step::Call, number));
            if let Some((returned, _)) = operation.done() {
                steps.push((Some(returned), Step::Return, number));
            }
            parts.push(Part {
                operation,
                kind,
                slot: 0,
            });
        }
        steps.order_by_key(|(moment, _, number)| (*moment, *number));
        let steps: Vec<(Step, usize)> = steps.into_iter().map(|(_, step, at)| (step, at)).collect();
        let mut most = |kind| {
            let of_kind = |(_, number): &&(Step, usize)| parts[*number].kind == kind;
            let of_kind: Vec<(Step, usize)> = steps.iter().filter(of_kind).copied().collect();
            seat(&mut parts, &of_kind)
        };
        let first = Situation {
            register: Register::default(),
            did: Bits::new(most(Kind::Did)),
            told: Bits::new(most(Kind::Told)),
            may: Bits::new(most(Kind::May)),
        };
        Self {
            parts,
            steps,
            first,
        }
    }

    fn run(&self, limit: u64) -> Result<(), Stopped<'a>> {
        let mut left = limit;
        let mut open: Vec<usize> = Vec::new();
        let mut ended: Vec<usize> = Vec::new();
        let mut situations = vec![self.first.clone()];
        for &(step, number) in &self.steps {
            match step {
                Step::Call => {
                    open.push(number);
                    if self.parts[number].kind == Kind::Told {
                        for situation in &mut situations {
                            situation.settle(&self.parts, &[number]);
                        }
                    }
                }
                Step::Return => {
                    let next = self.give_place(number, &situations, &open, &mut left)?;
                    open.retain(|&other| other != number);
                    if next.is_empty() {
                        return Err(Stopped::Impossible(self.impossible(
                            number,
                            &situations,
                            &ended,
                            &open,
                        )));
                    }
                    ended.push(number);
                    situations = next;
                }
            }
        }
        Ok(())
    }

    /// Returns the situations in which operation `number`, which returns at this step, is
    /// linearized. In these situations, the operation's slot is free again.
    fn give_place(
        &self,
        number: usize,
        situations: &[Situation],
        open: &[usize],
        left: &mut u64,
    ) -> Result<Vec<Situation>, Stopped<'a>> {
        let part = &self.parts[number];
        let mut seen = Situations::default();
        let mut done = Situations::default();
        let mut queue = VecDeque::new();
        for situation in situations {
            if seen.add(situation) {
                queue.push_back(situation.clone());
            }
        }
        while let Some(mut situation) = queue.pop_front() {
            *left = left.checked_sub(1).ok_or(Stopped::Limit)?;
            if situation.has(part) {
                situation.set_mut(part.kind).clear(part.slot);
                done.add(&situation);
                continue;
            }
            for other in open.iter().map(|&other| &self.parts[other]) {
                if situation.has(other) {
                    continue;
                }
                let Some(mut next) = situation.after(other) else {
                    continue;
                };
                next.settle(&self.parts, open);
                if seen.add(&next) {
                    queue.push_back(next);
                }
            }
        }
        Ok(done.into_all().collect())
    }

    fn impossible(
        &self,
        last: usize,
        before: &[Situation],
        ended: &[usize],
        open: &[usize],
    ) -> Impossible<'a> {
        let others = ended.iter().chain(open);
        Impossible {
            last: self.parts[last].operation,
            before: before
                .iter()
                .map(|situation| situation.register)
                .collect_tree(),
            others: others.map(|&other| self.parts[other].operation).collect(),
            ended: ended.len() + 1,
        }
    }
}

/// Gives each operation in `steps` a slot that no other running operation has. Returns the number
/// of slots.
fn seat(parts: &mut [Part<'_>], steps: &[(Step, usize)]) -> usize {
    let mut free = BTreeSet::new();
    let mut slots = 0;
    for &(step, number) in steps {
        match step {
            Step::Call => {
                parts[number].slot = free.pop_first().unwrap_or(slots);
                slots = slots.max(parts[number].slot + 1);
            }
            Step::Return => {
                free.insert(parts[number].slot);
            }
        }
    }
    slots
}

/// Finds the operations of unknown outcome that the search can skip, because no response or
/// condition mentions their value. A history that is linearizable with these operations is also
/// linearizable without them.
struct Needless {
    values: BTreeSet<Value>,
    /// Whether a response or condition may refer to a value without naming it.
    is_blurred: bool,
}

impl Needless {
    fn new(operations: &[&ClientOperation]) -> Self {
        let told = || operations.iter().filter_map(|operation| operation.seen());
        let wanted = operations.iter().filter_map(|operation| {
            let is_met = operation.effect().is_some();
            match operation.call {
                ClientCall::CompareAndSet { expected, .. } if is_met => Some(expected.as_seen()),
                _ => None,
            }
        });
        let seen: Vec<Seen> = told().chain(wanted).collect();
        let written = operations
            .iter()
            .filter_map(|operation| match operation.outcome {
                Outcome::Done(Response::Written(version)) => version,
                _ => None,
            });
        let read = seen.iter().filter_map(|seen| match seen {
            Seen::Value(_, version) => *version,
            _ => None,
        });
        let known: BTreeSet<WriteVersion> = written.chain(read).collect_tree();
        Self {
            values: seen.iter().filter_map(|seen| seen.value()).collect_tree(),
            is_blurred: seen.iter().any(|seen| match seen {
                Seen::Version(version) => !known.contains(version),
                Seen::Unsaid => true,
                Seen::Absent | Seen::Value(..) => false,
            }),
        }
    }

    fn is_needless(&self, operation: &ClientOperation) -> bool {
        let value = operation.effect().flatten();
        !self.is_blurred && value.is_some_and(|value| !self.values.contains(&value))
    }
}
