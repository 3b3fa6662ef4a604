//! [`CheckRecord`]: which checks of a run have passed, and which were skipped because of which
//! fault.
//!
//! A run uses one thread, so its checkers report to a thread-local record. The module `check_table`
//! in `tests/sim` sums up the records of a batch of runs.

mod causes;
mod checkers;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use causes::Cause;
pub(crate) use causes::HINDERS;
pub use checkers::Checker;

use crate::FaultSchedule;

/// The verdicts of one run. A check that is in both collections was skipped only for some
/// partitions or times. A check that is in neither has failed, or has found nothing to examine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckRecord {
    /// The checks that have examined something and found no violation.
    pub passed: BTreeSet<Checker>,
    /// Each skipped check with the name of the injected fault that justifies the skip.
    pub skipped: BTreeMap<Checker, String>,
}

thread_local! {
    /// One bit for each check, because the core level reports millions of times in a run.
    static RAN: Cell<u128> = const { Cell::new(0) };
    static SKIPPED: RefCell<BTreeSet<(Checker, Cause)>> = const { RefCell::new(BTreeSet::new()) };
}

const _: () = assert!(Checker::ALL.len() <= u128::BITS as usize);

/// Begins the record of a run on this thread.
pub fn begin() {
    RAN.set(0);
    SKIPPED.take();
    Checker::NothingPanics.ran();
}

impl Checker {
    /// Records that the check has examined something. The check has passed unless the run ends with
    /// a violation of one of its rules.
    #[doc(hidden)]
    pub fn ran(self) {
        RAN.with(|ran| ran.set(ran.get() | 1 << self as u32));
    }

    /// Records a run of the check only if it had something to examine.
    #[doc(hidden)]
    pub fn ran_if(self, has_input: bool) {
        if has_input {
            self.ran();
        }
    }

    /// Records that the check is skipped, wholly or in part. The run fails unless an injected fault
    /// justifies `cause`.
    #[doc(hidden)]
    pub fn skip(self, cause: Cause) {
        Self::SkipsAreJustified.ran();
        SKIPPED.with_borrow_mut(|skipped| skipped.insert((self, cause)));
    }
}

impl Cause {
    /// Skips all of `checkers`.
    pub fn skips(self, checkers: &[Checker]) {
        for checker in checkers {
            checker.skip(self);
        }
    }
}

impl CheckRecord {
    pub(crate) const EMPTY: Self = Self {
        passed: BTreeSet::new(),
        skipped: BTreeMap::new(),
    };

    /// Adds what this thread has recorded since [`begin`]. Fails with the first skip that none of
    /// `faults` justifies.
    pub(crate) fn collect(&mut self, faults: &FaultSchedule) -> Result<(), String> {
        let has_run = |checker: &&Checker| RAN.get() & 1 << **checker as u32 != 0;
        self.passed.extend(Checker::ALL.iter().filter(has_run));
        for (checker, cause) in SKIPPED.take() {
            let Some(fault) = cause.fault(faults) else {
                return Err(format!(
                    "`{checker}` is skipped for {cause:?}, which no injected fault explains"
                ));
            };
            self.skipped.entry(checker).or_insert_with(|| fault.into());
        }
        Ok(())
    }

    /// Parses what `Display` writes.
    pub(crate) fn read(text: &str) -> Option<Self> {
        let mut record = Self::EMPTY;
        for verdict in text.split_terminator(',') {
            if let Some((name, fault)) = verdict.split_once(':') {
                record.skipped.insert(Checker::of(name)?, fault.into());
            } else {
                record.passed.insert(Checker::of(verdict)?);
            }
        }
        Some(record)
    }
}

impl fmt::Display for CheckRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for checker in &self.passed {
            write!(f, "{checker},")?;
        }
        for (checker, fault) in &self.skipped {
            write!(f, "{checker}:{fault},")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_needs_an_injected_fault_that_justifies_it() {
        let record_with = |faults: &str| {
            begin();
            Checker::RequestIds.skip(Cause::DataLoss);
            let mut record = CheckRecord::EMPTY;
            record.collect(&faults.parse().unwrap()).map(|()| record)
        };
        assert!(record_with("1s pause node=1 lasts=1s").is_err());
        let record = record_with("1s wipe node=1 lasts=1s").unwrap();
        assert_eq!(record.skipped[&Checker::RequestIds], "wipe");
        assert!(!record.passed.contains(&Checker::RequestIds));
        assert_eq!(CheckRecord::read(&record.to_string()), Some(record));
    }
}
