//! [`CheckTable`]: how often each check passed, failed or was skipped in a batch, and whether it
//! reached a verdict at least as often as its floor requires.

use std::collections::BTreeMap;
use std::fmt;

use clusterkit_sim::{Checker, Level, SeedOutcome};

/// The verdicts of a batch of runs.
#[derive(Debug, Default)]
pub struct CheckTable {
    runs: u64,
    rows: BTreeMap<Checker, Row>,
}

#[derive(Debug, Default)]
struct Row {
    floor_permille: u64,
    passed: u64,
    /// The runs that have passed for some partitions or times, and skipped the others.
    partly: u64,
    skipped: u64,
    failed: u64,
    /// The number of skips, whole or partial, that each fault has justified.
    faults: BTreeMap<String, u64>,
}

impl CheckTable {
    /// Returns a table with floors, for runs that draw everything from their seeds. The default
    /// table has no floors.
    pub fn with_floors(level: Level, has_objects: bool) -> Self {
        let mut table = Self::default();
        for &checker in Checker::ALL {
            let [core, kv, objects] = checker.floors();
            let floor = match level {
                Level::Core => core,
                Level::Full if has_objects => objects,
                Level::Full => kv,
            };
            if floor > 0 {
                table.rows.entry(checker).or_default().floor_permille = floor;
            }
        }
        table
    }

    /// Counts the verdicts of one run.
    pub fn add(&mut self, outcome: &SeedOutcome) {
        self.runs += 1;
        let checks = &outcome.checks;
        let failed = outcome.failed_check();
        for &checker in Checker::ALL {
            let has_passed = checks.passed.contains(&checker);
            let fault = checks.skipped.get(&checker);
            let row = self.rows.entry(checker);
            if failed == Some(checker) {
                row.or_default().failed += 1;
            } else if let Some(fault) = fault {
                let row = row.or_default();
                row.partly += u64::from(has_passed);
                row.skipped += u64::from(!has_passed);
                *row.faults.entry(fault.clone()).or_default() += 1;
            } else if has_passed {
                row.or_default().passed += 1;
            }
        }
    }

    /// Returns the checks that have reached a verdict in fewer runs than their floor.
    pub fn too_rare(&self) -> Vec<Checker> {
        let rare = self
            .rows
            .iter()
            .filter(|(_, row)| row.passed + row.partly + row.failed < self.floor(row));
        rare.map(|(checker, _)| *checker).collect()
    }

    fn floor(&self, row: &Row) -> u64 {
        let share = self.runs * row.floor_permille / 1_000;
        // Chance varies a count by about its square root. Lower the floor accordingly, so that a
        // small batch does not fail by chance.
        share - (2 * share).isqrt()
    }
}

impl fmt::Display for CheckTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let title = format!("checks of {} runs", self.runs);
        writeln!(
            f,
            "{title:<36}  passed  partly skipped  failed   floor  skipped because of"
        )?;
        for (checker, row) in &self.rows {
            write!(f, "{checker:<36}")?;
            for count in [
                row.passed,
                row.partly,
                row.skipped,
                row.failed,
                self.floor(row),
            ] {
                write!(f, "{count:>8}")?;
            }
            for (fault, count) in &row.faults {
                write!(f, "  {fault} {count}")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_check_that_is_always_skipped_or_never_reached_is_too_rare() {
        let mut outcome = SeedOutcome::new(1, Level::Full, None, Duration::ZERO, 0);
        let rare = [Checker::RequestIds, Checker::LockWaiters];
        outcome.checks.passed.extend(
            Checker::ALL
                .iter()
                .filter(|checker| !rare.contains(checker)),
        );
        outcome.checks.skipped.insert(rare[0], "wipe".into());
        let mut table = CheckTable::with_floors(Level::Full, false);
        table.add(&outcome);
        assert!(table.too_rare().is_empty(), "one run proves nothing");
        (0..20).for_each(|_| table.add(&outcome));
        assert_eq!(table.too_rare(), rare);
    }
}
