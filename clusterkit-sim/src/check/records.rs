//! Checks the durability and freshness guarantees of the key-value service, from the history of its
//! clients.
//!
//! An acknowledged write is on every in-sync replica, so a promoted replica has it, and no read
//! returns a value that could still be lost. Three rules follow. A read returns only values that a
//! client wrote. A fresh read, served by a primary that has not been deposed, is not older than any
//! value that was acknowledged or read before the call. At the end each key has the last
//! acknowledged value. A write of unknown outcome may take effect later, or never. [`Losses`] lists
//! the losses that the injected faults excuse.
//!
//! The time to check these rules does not grow with the number of concurrent calls, and a violation
//! names the record. [`super::linear`] checks the stronger property, linearizability.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clusterkit_core::collections::{CollectTree as _, SharedSort as _};
use clusterkit_core::id::RaftId;

use super::history::{ClientOperation, History, Moment, Outcome, Seen, Value};
use crate::Violation;

/// A moment after every other.
const NEVER: Moment = (Duration::MAX, u64::MAX);
const ALWAYS: Moment = (Duration::ZERO, 0);

/// For each key, the times from which lost records are excused, because the injected faults
/// permanently destroyed every in-sync replica of its partition.
#[derive(Clone, Debug, Default)]
pub struct Losses(BTreeMap<String, BTreeSet<Duration>>);

impl Losses {
    /// Returns an empty list of excuses.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Excuses the loss of all writes to `key` that were requested up to `at`. This applies to
    /// reads from `at` on.
    pub fn add(&mut self, key: &str, at: Duration) {
        self.0.entry(key.to_owned()).or_default().insert(at);
    }

    /// Returns the moment up to which writes to `key` may be missing for a read at `now`.
    fn until(&self, key: &str, now: Duration) -> Moment {
        let times = self
            .0
            .get(key)
            .and_then(|all| all.range(..=now).next_back());
        times.map_or(ALWAYS, |&at| (at, u64::MAX))
    }
}

/// The value of one key on each of its replicas.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_structs, reason = "a key and its copies")]
pub struct Copies {
    /// The key.
    pub key: String,
    /// Each member with its value, `None` if the key is absent or deleted.
    pub copies: Vec<(RaftId, Option<Value>)>,
}

/// Checks every read of `history`.
///
/// # Errors
/// - `value-from-nowhere`: no write, or only a failed one, wrote the value that was read.
/// - `record-lost`: a fresh read finds no value although a write was acknowledged or read before.
/// - `record-stale`: a fresh read finds an older value than one that was acknowledged or read
///   before.
pub fn check(history: &History, losses: &Losses) -> Result<(), Violation> {
    for (key, operations) in history.keys() {
        let writes = Writes::new(&operations);
        for &read in &operations {
            let (Some((told, _)), Some(seen)) = (read.done(), read.seen()) else {
                continue;
            };
            let value = match seen {
                Seen::Absent => None,
                Seen::Value(value, _) => Some(value),
                Seen::Version(_) | Seen::Unsaid => continue,
            };
            let asked = if read.is_fresh() {
                read.invoked()
            } else {
                ALWAYS
            };
            let losses = losses.until(key, told.0);
            writes
                .explain(value, asked, told, losses)
                .map_err(|wrong| wrong.into_violation(key, value, &read.to_string(), told.0))?;
        }
    }
    Ok(())
}

/// Checks the replicas at `at`, after all activity has stopped. `all` has the replicas of every key
/// of `history`.
///
/// # Errors
/// - `replicas-differ`: two members have different values.
/// - `record-lost`: the last acknowledged write is missing, and no later write can have replaced
///   it.
/// - `value-from-nowhere`: no operation wrote the value that a replica has.
pub fn check_final(
    history: &History,
    losses: &Losses,
    all: &[Copies],
    at: Duration,
) -> Result<(), Violation> {
    let mut stand: BTreeMap<&str, Option<Value>> = BTreeMap::new();
    for Copies { key, copies } in all {
        let Some(&(first, value)) = copies.first() else {
            continue;
        };
        if let Some((other, differs)) = copies.iter().find(|(_, other)| *other != value) {
            let one = named(value);
            let two = named(*differs);
            let detail = format!("key `{key}` is {one} on node {first} and {two} on node {other}");
            return Err(Violation::new("replicas-differ", detail, at));
        }
        stand.insert(key, value);
    }
    let now = (at, u64::MAX);
    let known: BTreeMap<&str, Vec<&ClientOperation>> = history
        .keys()
        .map(|(key, operations)| (&**key, operations))
        .collect_tree();
    let keys: BTreeSet<&str> = known.keys().chain(stand.keys()).copied().collect_tree();
    for key in keys {
        let value = stand.get(key).copied().flatten();
        let writes = Writes::new(known.get(key).map_or(&[][..], Vec::as_slice));
        let told = writes.explain(value, now, now, losses.until(key, at));
        told.map_err(|mut wrong| {
            if let Wrong::Stale { is_final, .. } = &mut wrong {
                *is_final = true;
            }
            wrong.into_violation(key, value, "after quiet", at)
        })?;
    }
    Ok(())
}

/// One operation that may have changed a key.
struct Write<'a> {
    operation: Option<&'a ClientOperation>,
    value: Option<Value>,
    asked: Moment,
    /// The first moment at which the write is known to have taken effect.
    known: Moment,
}

/// All writes of one key, and the state before them.
struct Writes<'a> {
    all: Vec<Write<'a>>,
    /// For each moment at which a write is known to have taken effect: of all writes known to have
    /// taken effect by then, the one that was called last.
    latest: Vec<(Moment, usize)>,
    failed: Vec<(Option<Value>, &'a ClientOperation)>,
}

/// Why a value is wrong.
enum Wrong {
    Nowhere { failed: Option<String> },
    Stale { newer: String, is_final: bool },
}

impl<'a> Writes<'a> {
    fn new(operations: &[&'a ClientOperation]) -> Self {
        let mut all = vec![Write {
            operation: None,
            value: None,
            asked: ALWAYS,
            known: ALWAYS,
        }];
        let mut failed = Vec::new();
        for &operation in operations {
            if operation.outcome == Outcome::Failed {
                failed.push((operation.wanted().flatten(), operation));
            }
            if let Some(value) = operation.effect() {
                all.push(Write {
                    operation: Some(operation),
                    value,
                    asked: operation.invoked(),
                    known: operation.done().map_or(NEVER, |(told, _)| told),
                });
            }
        }
        // If only one write can have written a value that was read, that write had taken effect by
        // the time the read returned.
        let mut writers: BTreeMap<Value, Vec<usize>> = BTreeMap::new();
        for (number, write) in all.iter().enumerate() {
            if let Some(value) = write.value {
                writers.entry(value).or_default().push(number);
            }
        }
        for read in operations {
            let value = read.seen().and_then(Seen::value);
            let Some([number]) = value
                .and_then(|value| writers.get(&value))
                .map(Vec::as_slice)
            else {
                continue;
            };
            if let Some((told, _)) = read.done() {
                let write = &mut all[*number];
                write.known = write.known.min(told);
            }
        }
        let mut order: Vec<usize> = (0..all.len()).collect();
        order.order_by_key(|&number| all[number].known);
        let mut best = 0;
        let latest = order.iter().map(|&number| {
            if all[number].asked > all[best].asked {
                best = number;
            }
            (all[number].known, best)
        });
        let latest = latest.collect();
        Self {
            all,
            latest,
            failed,
        }
    }

    /// Checks that a read that was called at `asked` may return `value` at `told`. Writes that were
    /// called up to `lost` may be missing.
    fn explain(
        &self,
        value: Option<Value>,
        asked: Moment,
        told: Moment,
        lost: Moment,
    ) -> Result<(), Wrong> {
        let same = |write: &&Write<'_>| write.value == value && write.asked <= told;
        let mut writers = self.all.iter().filter(same).peekable();
        if writers.peek().is_none() {
            let mut failed = self.failed.iter().filter(|(wrote, _)| *wrote == value);
            let failed = failed.next().map(|(_, operation)| operation.to_string());
            return Err(Wrong::Nowhere { failed });
        }
        // Of the writes known to have taken effect before the read was called, find the one that
        // was called last.
        let before = self.latest.partition_point(|(known, _)| *known < asked);
        let Some((_, newest)) = before.checked_sub(1).map(|last| self.latest[last]) else {
            return Ok(());
        };
        let newest = &self.all[newest];
        // `newest` has replaced every write that was known to have taken effect before `newest` was
        // called.
        if newest.asked <= lost || writers.any(|write| newest.asked <= write.known) {
            return Ok(());
        }
        let newer = newest.operation.map_or_default(ToString::to_string);
        let is_final = false;
        Err(Wrong::Stale { newer, is_final })
    }
}

impl Wrong {
    fn into_violation(
        self,
        key: &str,
        value: Option<Value>,
        seen: &str,
        at: Duration,
    ) -> Violation {
        let value_text = named(value);
        match self {
            Self::Nowhere { failed } => {
                let why = failed.map_or_else(
                    || String::from("no operation wrote it"),
                    |failed| format!("only {failed} wrote it"),
                );
                let detail = format!("key `{key}` is {value_text}, {seen}: {why}");
                Violation::new("value-from-nowhere", detail, at)
            }
            Self::Stale { newer, is_final } => {
                let is_lost = is_final || value.is_none();
                let rule = if is_lost {
                    "record-lost"
                } else {
                    "record-stale"
                };
                let detail = format!(
                    "key `{key}` is {value_text}, {seen}, but an earlier operation was: {newer}"
                );
                Violation::new(rule, detail, at)
            }
        }
    }
}

fn named(value: Option<Value>) -> String {
    value.map_or_else(|| String::from("absent"), |value| value.to_string())
}

#[cfg(test)]
mod tests;
