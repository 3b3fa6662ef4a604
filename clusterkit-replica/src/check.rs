//! [`check_store`]: the conformance test for an application's [`Store`].

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::{Debug, Display};

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_base::codec::value;

use crate::position::{Position, Write};
use crate::store::internals;
use crate::store::{PAGE_BYTES, Snapshot, Store, StoreError};
use clusterkit_core::collections::CollectTree as _;

/// The partition under test, and another partition that must not change with it.
const TESTED: PartitionId = PartitionId(1);
const OTHER: PartitionId = PartitionId(10);

/// A snapshot with more pages counts as endless.
const PAGES_MAX: usize = 1 << 20;

/// A rule of [`Store`] that an implementation breaks.
#[derive(Debug, thiserror::Error)]
#[error("the store breaks the rule `{rule}`: {detail}")]
#[non_exhaustive]
pub struct StoreDefect {
    /// The rule: `open`, `operations`, `failure`, `upgrade`, `determinism`, `isolation`,
    /// `snapshot`, `kept`, `clear` or `retain`.
    pub rule: &'static str,
    /// What was expected, and what was found.
    pub detail: String,
}

/// Tests a [`Store`] for the requirements that a small cluster never exercises. Call it from a
/// test, because it blocks.
///
/// - `open` returns the store with the given name, which is valid as a file name. The first time,
///   it must return an empty store. A durable store is opened again after it was dropped, and must
///   then find its files.
/// - `operations` are applied in order. Use at least two, include every kind of operation, and make
///   sure that they leave data behind.
/// - `observe` returns all data of a partition, in a form that is equal for equal data.
///
/// | rule | what is checked |
/// | --- | --- |
/// | `failure` | the store reports no [failure](Store::failure) |
/// | `upgrade` | if the store has a [version](Store::VERSION), every partition gets [`Store::upgrade`] from 0 before the first operation, under the other rules |
/// | `determinism` | two stores return the same results and have the same data, whether operations come alone or in batches |
/// | `isolation` | no call for one partition changes another |
/// | `snapshot` | later operations do not change a snapshot; restored from small or large pages, it gives the same data and later results |
/// | `kept` | a reopened store has exactly the data of the position that it reports, and has lost none that it reported before |
/// | `clear` | data and position are gone, also from a reopened store, and the partition behaves like a new one |
/// | `retain` | if the store can split a snapshot: each key goes to exactly one of two parts, and a part with all keys has all data |
///
/// The test cannot cut the power, so it does not notice a missing fsync.
///
/// # Examples
/// ```
/// use clusterkit_replica::{InMemory, State, Write, check_store};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Sum(u64);
///
/// impl State for Sum {
///     type Op = u64;
///     type Answer = u64;
///
///     fn apply(&mut self, write: Write<u64>) -> u64 {
///         self.0 += write.op;
///         self.0
///     }
/// }
///
/// check_store(|_name| Ok(InMemory::<Sum>::default()), &[3, 4, 5], |sum| sum.0)?;
/// # Ok::<(), clusterkit_replica::StoreDefect>(())
/// ```
///
/// # Errors
/// The first [`StoreDefect`] that was found.
///
/// # Panics
/// If the store or one of the closures panics.
pub fn check_store<S, V>(
    mut open: impl FnMut(&str) -> Result<S, StoreError>,
    operations: &[S::Op],
    observe: impl Fn(&S::View) -> V,
) -> Result<(), StoreDefect>
where
    S: Store<Answer: PartialEq + Debug>,
    V: PartialEq + Debug,
{
    let encoded = operations
        .iter()
        .map(|op| value::encode("operation", op).map(Some));
    let upgrade = if S::VERSION > 0 { Some(Ok(None)) } else { None };
    let encoded: Result<_, _> = upgrade.into_iter().chain(encoded).collect();
    let mut check = Check {
        open: &mut open,
        observe: &observe,
        operations: encoded.map_err(|error| defect("operations", describe(&error)))?,
        answers: Vec::new(),
        states: Vec::new(),
    };
    check.record()?;
    check.determinism()?;
    let count = check.operations.len();
    for (at, page_bytes) in [
        (0, PAGE_BYTES),
        (count / 2, 1),
        (count, 1),
        (count, PAGE_BYTES),
    ] {
        check.snapshot(at, page_bytes)?;
    }
    check.kept()?;
    check.clear()?;
    check.retain()
}

struct Check<'a, S: Store, V> {
    open: &'a mut dyn FnMut(&str) -> Result<S, StoreError>,
    observe: &'a dyn Fn(&S::View) -> V,
    /// The upgrade is the operation `None`.
    operations: Vec<Option<Vec<u8>>>,
    /// The result of each operation in the first store. The upgrade has none.
    answers: Vec<Option<S::Answer>>,
    /// The data of the first store after each number of operations, from 0 on.
    states: Vec<V>,
}

impl<S: Store<Answer: PartialEq + Debug>, V: PartialEq + Debug> Check<'_, S, V> {
    fn open(&mut self, name: &str) -> Result<S, StoreDefect> {
        called("open", "opening it", (self.open)(name))
    }

    /// Returns the operation that follows `count` others, decoded as a replica gets it.
    fn write(&self, count: usize) -> Result<Option<Write<S::Op>>, StoreDefect> {
        let Some(record) = &self.operations[count] else {
            return Ok(None);
        };
        let op = value::decode("operation", record);
        let op = op.map_err(|error| defect("operations", describe(&error)))?;
        Ok(Some(Write {
            version: S::VERSION,
            ..entry(count, op)
        }))
    }

    /// Applies the operation that follows `count` others, on its own and not in a batch.
    fn apply(
        &self,
        store: &S,
        partition: PartitionId,
        count: usize,
    ) -> Result<Option<S::Answer>, StoreDefect> {
        let answer = self
            .write(count)?
            .map(|write| store.apply(partition, write));
        if answer.is_none() {
            let upgraded = internals::upgrade(store, partition, entry(count, S::VERSION));
            called("upgrade", "upgrade", upgraded)?;
        }
        expect_no_failure(store)?;
        Ok(answer)
    }

    fn state(&self, store: &S, partition: PartitionId) -> V {
        store.view(partition, self.observe)
    }

    /// Checks that the tested partition has the data of `count` operations.
    fn expect_state(
        &self,
        rule: &'static str,
        when: &str,
        store: &S,
        count: usize,
    ) -> Result<(), StoreDefect> {
        let what = format!("{when}, the data of {count} operations");
        let found = self.state(store, TESTED);
        expect_no_failure(store)?;
        equal(rule, what, &found, &self.states[count])
    }

    /// Applies the operations after `from` up to `to` in one batch, and checks their results and
    /// the data.
    fn advance(
        &self,
        rule: &'static str,
        store: &S,
        mut from: usize,
        to: usize,
    ) -> Result<(), StoreDefect> {
        if from < to && self.operations[from].is_none() {
            self.apply(store, TESTED, from)?;
            from += 1;
            self.expect_state(rule, "after upgrade", store, from)?;
        }
        if from == to {
            return Ok(());
        }
        let writes = (from..to).filter_map(|count| self.write(count).transpose());
        let writes = writes.collect::<Result<_, _>>()?;
        let answers = called(rule, "apply_batch", store.apply_batch(TESTED, writes))?;
        expect_no_failure(store)?;
        let what = format!("the results of operations {} to {to}", from + 1);
        equal(rule, what, &&answers[..], &&self.answers[from..to])?;
        self.expect_state(rule, "after apply_batch", store, to)
    }

    /// Fills the other partition, and returns its data.
    fn fill_other(&self, store: &S) -> Result<V, StoreDefect> {
        for count in 0..self.operations.len() {
            self.apply(store, OTHER, count)?;
        }
        Ok(self.state(store, OTHER))
    }

    /// Records the behaviour of a first store, against which the others are compared.
    fn record(&mut self) -> Result<(), StoreDefect> {
        let store = self.open("first")?;
        equal(
            "kept",
            "the position of a new store",
            &store.kept(TESTED),
            &None,
        )?;
        let other = self.state(&store, OTHER);
        self.states.push(self.state(&store, TESTED));
        for count in 0..self.operations.len() {
            self.answers.push(self.apply(&store, TESTED, count)?);
            self.states.push(self.state(&store, TESTED));
        }
        let answers = Vec::from_iter(self.answers.iter().flatten());
        let before = &self.states[self.answers.len() - answers.len()];
        if answers.len() < 2 || Some(before) == self.states.last() {
            let detail = format!(
                "there must be at least two operations, and `observe` must see data after the \
                 last one; their results are {answers:?}"
            );
            return Err(defect("operations", detail));
        }
        equal(
            "isolation",
            "after apply, another partition",
            &self.state(&store, OTHER),
            &other,
        )
    }

    fn determinism(&mut self) -> Result<(), StoreDefect> {
        let count = self.operations.len();
        for size in [1, 3, usize::MAX] {
            let store = self.open(&format!("batches-{size}"))?;
            for from in (0..count).step_by(size) {
                self.advance(
                    "determinism",
                    &store,
                    from,
                    count.min(from.saturating_add(size)),
                )?;
            }
        }
        Ok(())
    }

    /// Takes a snapshot after `at` operations, and restores it over other data.
    fn snapshot(&mut self, at: usize, page_bytes: usize) -> Result<(), StoreDefect> {
        const RULE: &str = "snapshot";
        let count = self.operations.len();
        let source = self.open(&format!("source-{at}-{page_bytes}"))?;
        self.fill_other(&source)?;
        self.advance("isolation", &source, 0, at)?;
        let snapshot = source.snapshot(TESTED);
        self.advance(RULE, &source, at, count)?;
        let pages = read_pages(snapshot, page_bytes)?;
        drop(source);

        let name = format!("target-{at}-{page_bytes}");
        let mut target = self.open(&name)?;
        let other = self.fill_other(&target)?;
        self.advance("isolation", &target, 0, count)?;
        called("clear", "clear", target.clear(TESTED))?;
        self.expect_state("clear", "after clear", &target, 0)?;
        equal(
            "isolation",
            "after clear, another partition",
            &self.state(&target, OTHER),
            &other,
        )?;
        let is_kept = target.keeps_snapshots() && !pages.is_empty() && at > 0;
        for page in pages {
            called(RULE, "restore", target.restore(TESTED, page))?;
        }
        self.expect_state(RULE, "after restore", &target, at)?;
        equal(
            "isolation",
            "after restore, another partition",
            &self.state(&target, OTHER),
            &other,
        )?;
        if is_kept {
            called(
                "kept",
                "keep_snapshot",
                target.keep_snapshot(TESTED, position(at)),
            )?;
            equal(
                "kept",
                "after keep_snapshot, the position",
                &target.kept(TESTED),
                &Some(position(at)),
            )?;
            target = self.reopen(&name, target, at)?;
        }
        self.advance(RULE, &target, at, count)
    }

    fn retain(&mut self) -> Result<(), StoreDefect> {
        const RULE: &str = "retain";
        let store = self.open("retain")?;
        let count = self.operations.len();
        self.advance("determinism", &store, 0, count)?;
        let pages = read_pages(store.snapshot(TESTED), PAGE_BYTES)?;
        // Returns the pages of the keys that `belongs` chooses, and all keys that it was asked
        // about.
        let split = |pages: &[Bytes], belongs: &dyn Fn(&[u8]) -> bool| {
            let keys = RefCell::new(BTreeSet::new());
            let noting = |key: &[u8]| {
                keys.borrow_mut().insert(key.to_vec());
                belongs(key)
            };
            let kept = pages
                .iter()
                .map(|page| store.retain_keys(page.clone(), &noting));
            let kept: Vec<Bytes> = kept.collect::<Result<_, _>>()?;
            Ok((kept, keys.into_inner()))
        };
        // The default implementation of `retain_keys` fails, because splitting is optional.
        let Ok((whole, keys)) = split(&pages, &|_| true) else {
            return Ok(());
        };
        for first in [0, 1] {
            let own: BTreeSet<_> = keys.iter().skip(first).step_by(2).cloned().collect_tree();
            let (part, _) = called(RULE, "retain", split(&pages, &|key| own.contains(key)))?;
            let (_, left) = called(RULE, "retain", split(&part, &|_| true))?;
            equal(RULE, "the keys of a part", &left, &own)?;
        }
        called("clear", "clear", store.clear(TESTED))?;
        for page in whole {
            called(RULE, "restore", store.restore(TESTED, page))?;
        }
        self.expect_state(RULE, "after retaining every key", &store, count)
    }

    /// Opens `store` again, which has applied `count` operations, and checks what it has kept.
    fn reopen(&mut self, name: &str, store: S, count: usize) -> Result<S, StoreDefect> {
        let before = store.kept(TESTED);
        drop(store);
        let store = self.open(name)?;
        let after = store.kept(TESTED);
        expect_no_failure(&store)?;
        if after < before {
            return Err(defect(
                "kept",
                format!("it returned {before:?}, but {after:?} after reopening"),
            ));
        }
        let count_of = |kept: Position| {
            let found = (1..=count).find(|applied| position(*applied) == kept);
            found.ok_or_else(|| {
                defect(
                    "kept",
                    format!("{kept} is not the position of an applied operation"),
                )
            })
        };
        before.map(count_of).transpose()?;
        if let Some(kept) = after {
            self.expect_state("kept", "after reopening", &store, count_of(kept)?)?;
        }
        Ok(store)
    }

    fn kept(&mut self) -> Result<(), StoreDefect> {
        for count in [self.operations.len() / 2, self.operations.len()] {
            for syncs in [false, true] {
                let name = format!("kept-{count}-{syncs}");
                let store = self.open(&name)?;
                self.advance("determinism", &store, 0, count)?;
                if syncs {
                    called("kept", "sync", store.sync(TESTED))?;
                }
                let store = self.reopen(&name, store, count)?;
                equal(
                    "isolation",
                    "the position of another partition",
                    &store.kept(OTHER),
                    &None,
                )?;
                // A node replays the remaining operations. Their results show whether data that
                // `observe` does not show has survived too.
                if let Some(kept) =
                    (1..=count).find(|applied| Some(position(*applied)) == store.kept(TESTED))
                {
                    self.advance("kept", &store, kept, self.operations.len())?;
                }
            }
        }
        Ok(())
    }

    fn clear(&mut self) -> Result<(), StoreDefect> {
        const RULE: &str = "clear";
        let store = self.open("cleared")?;
        let count = self.operations.len();
        // Each start of a node clears the partitions that were never written.
        called(RULE, "clear of an empty partition", store.clear(TESTED))?;
        for _ in 0..2 {
            self.advance(RULE, &store, 0, count)?;
            called("kept", "sync", store.sync(TESTED))?;
            called(RULE, "clear", store.clear(TESTED))?;
            self.expect_state(RULE, "after clear", &store, 0)?;
            equal(
                RULE,
                "after clear, the position",
                &store.kept(TESTED),
                &None,
            )?;
        }
        drop(store);
        let store = self.open("cleared")?;
        equal(
            RULE,
            "after clear and reopening, the position",
            &store.kept(TESTED),
            &None,
        )
    }
}

/// Returns the position of the operation `count`. The epoch changes, and no-op entries leave gaps.
const fn position(count: usize) -> Position {
    let epoch = 1 + count as u64 / 3;
    Position {
        epoch: Epoch(epoch),
        seq: count as u64 + epoch,
    }
}

/// Returns the entry that follows `count` others.
const fn entry<Op>(count: usize, op: Op) -> Write<Op> {
    let time = UnixMillis(1_700_000_000_000 + 1_000 * count as u64);
    Write::new(position(count + 1), time, op)
}

/// Checks that the store reports no failure. A store that has failed returns arbitrary values,
/// which would be reported as breaking some other rule.
fn expect_no_failure(store: &impl Store) -> Result<(), StoreDefect> {
    let failure = store.failure();
    failure.map_or(Ok(()), |error| Err(defect("failure", error)))
}

fn read_pages(
    mut snapshot: Box<dyn Snapshot>,
    page_bytes: usize,
) -> Result<Vec<Bytes>, StoreDefect> {
    let mut pages = Vec::new();
    while let Some(page) = called("snapshot", "next_page", snapshot.next_page(page_bytes))? {
        pages.push(page);
        if pages.len() > PAGES_MAX {
            return Err(defect(
                "snapshot",
                format!("next_page has returned more than {PAGES_MAX} pages"),
            ));
        }
    }
    Ok(pages)
}

fn defect(rule: &'static str, detail: impl Into<String>) -> StoreDefect {
    let detail = detail.into();
    StoreDefect { rule, detail }
}

fn called<T>(
    rule: &'static str,
    call: &str,
    result: Result<T, StoreError>,
) -> Result<T, StoreDefect> {
    result.map_err(|error| defect(rule, format!("{call} failed: {}", describe(&*error))))
}

fn equal<T: PartialEq + Debug>(
    rule: &'static str,
    what: impl Display,
    found: &T,
    expected: &T,
) -> Result<(), StoreDefect> {
    if found == expected {
        Ok(())
    } else {
        Err(defect(
            rule,
            format!("{what}: found {found:?}, expected {expected:?}"),
        ))
    }
}
