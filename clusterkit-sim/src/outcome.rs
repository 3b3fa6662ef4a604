//! [`SeedOutcome`]: the result of one seed, as a value and as one line of text.
//!
//! Worker processes send their outcomes to the runner as these lines.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::FaultSchedule;
use crate::coverage::{CheckRecord, Checker};
use crate::violation::Violation;

/// How much of ClusterKit a simulation runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_enums, reason = "the two levels of the simulator")]
pub enum Level {
    /// The sans-IO state machines, over an idealised Raft log.
    Core,
    /// The complete product, over a simulated network and simulated disks.
    Full,
}

impl Level {
    /// Returns its name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Core => "core",
            Self::Full => "full",
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Level {
    type Err = MalformedOutcome;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "core" => Ok(Self::Core),
            "full" => Ok(Self::Full),
            _ => Err(MalformedOutcome(format!(
                "level is `{text}`, must be core or full"
            ))),
        }
    }
}

/// The checks of a run that gave no verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenChecks {
    /// Partitions whose lost writes are excused: faults destroyed every disk that held them, or an
    /// operator forced the loss.
    pub excused: u64,
    /// Checks that did not run, because the faults broke their assumptions.
    pub skipped: u64,
    /// Checks that exhausted their step budget.
    pub undecided: u64,
}

impl std::ops::AddAssign for OpenChecks {
    fn add_assign(&mut self, other: Self) {
        self.excused += other.excused;
        self.skipped += other.skipped;
        self.undecided += other.undecided;
    }
}

impl fmt::Display for OpenChecks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            excused,
            skipped,
            undecided,
        } = self;
        write!(
            f,
            "{excused} excused, {skipped} skipped, {undecided} undecided"
        )
    }
}

/// The result of one seed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SeedOutcome {
    /// The seed.
    pub seed: u64,
    /// The level it ran at.
    pub level: Level,
    /// The first invariant that did not hold.
    pub violation: Option<Violation>,
    /// Virtual time that passed.
    pub virtual_time: Duration,
    /// [`crate::Trace::hash`] at the end.
    pub trace_hash: u64,
    /// The checks that gave no verdict.
    pub open_checks: OpenChecks,
    /// Which checks have passed, and which were skipped.
    pub checks: CheckRecord,
}

impl SeedOutcome {
    /// Returns the outcome of `seed` at `level`.
    #[must_use]
    pub const fn new(
        seed: u64,
        level: Level,
        violation: Option<Violation>,
        virtual_time: Duration,
        trace_hash: u64,
    ) -> Self {
        Self {
            seed,
            level,
            violation,
            virtual_time,
            trace_hash,
            open_checks: OpenChecks {
                excused: 0,
                skipped: 0,
                undecided: 0,
            },
            checks: CheckRecord::EMPTY,
        }
    }

    /// Adds the verdicts of the run that has just ended on this thread, with `faults`.
    #[doc(hidden)]
    pub fn collect_checks(&mut self, faults: &FaultSchedule) {
        let counted = self.checks.skipped.len();
        if let Err(detail) = self.checks.collect(faults) {
            let rule = Checker::SkipsAreJustified.name();
            self.violation
                .get_or_insert_with(|| Violation::new(rule, detail, self.virtual_time));
        }
        self.open_checks.skipped += (self.checks.skipped.len() - counted) as u64;
        if let Some(failed) = self.failed_check() {
            self.checks.passed.remove(&failed);
        }
    }

    /// Returns the check that has found the violation, or `None` if the violation comes from one of
    /// the application's own checks.
    pub fn failed_check(&self) -> Option<Checker> {
        Checker::of(&self.violation.as_ref()?.rule)
    }
}

impl fmt::Display for SeedOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.seed;
        let level = self.level;
        let hash = self.trace_hash;
        let micros = self.virtual_time.as_micros();
        write!(f, "outcome {level} {seed} {micros} {hash:016x}")?;
        let open = self.open_checks;
        let has_checks = self.checks != CheckRecord::EMPTY;
        if open != OpenChecks::default() || has_checks {
            write!(f, "/{}/{}/{}", open.excused, open.skipped, open.undecided)?;
        }
        if has_checks {
            write!(f, "/{}", self.checks)?;
        }
        if let Some(violation) = &self.violation {
            let at = violation.at.as_micros();
            write!(f, " {} {at} {}", violation.rule, violation.detail)?;
        }
        Ok(())
    }
}

/// Error: the line is not an outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MalformedOutcome(String);

impl fmt::Display for MalformedOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for MalformedOutcome {}

impl FromStr for SeedOutcome {
    type Err = MalformedOutcome;

    fn from_str(line: &str) -> Result<Self, Self::Err> {
        let malformed = || MalformedOutcome(format!("`{line}` is not an outcome"));
        let mut words = line.splitn(8, ' ');
        let mut word = || words.next().ok_or_else(malformed);
        if word()? != "outcome" {
            return Err(malformed());
        }
        let level = word()?.parse()?;
        let number = |text: &str| text.parse::<u64>().map_err(|_| malformed());
        let seed = number(word()?)?;
        let virtual_time = Duration::from_micros(number(word()?)?);
        let mut parts = word()?.split('/');
        let trace_hash = parts.next().unwrap_or_default();
        let trace_hash = u64::from_str_radix(trace_hash, 16).map_err(|_| malformed())?;
        let mut count = || parts.next().map_or(Ok(0), number);
        let open_checks = OpenChecks {
            excused: count()?,
            skipped: count()?,
            undecided: count()?,
        };
        let checks = CheckRecord::read(parts.next().unwrap_or_default()).ok_or_else(malformed)?;
        let violation = match words.next() {
            None => None,
            Some(rule) => {
                let at = Duration::from_micros(number(words.next().ok_or_else(malformed)?)?);
                Some(Violation::new(rule, words.next().unwrap_or_default(), at))
            }
        };
        Ok(Self {
            open_checks,
            checks,
            ..Self::new(seed, level, violation, virtual_time, trace_hash)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outcome_survives_its_line() {
        let at = Duration::from_millis(2_500);
        let violation = Violation::new("lost write", "p3:\n  12 of n1", at);
        assert_eq!(
            violation.to_string(),
            "lost-write at 2.500000 s: p3: 12 of n1"
        );
        for violation in [None, Some(violation)] {
            let mut outcome = SeedOutcome::new(7, Level::Core, violation, at * 3, 0xabc);
            assert_eq!(outcome.to_string().parse(), Ok(outcome.clone()));
            outcome.open_checks.excused = 1;
            outcome.open_checks.undecided = 2;
            assert_eq!(outcome.to_string().parse(), Ok(outcome));
        }
        for bad in [
            "",
            "outcome",
            "outcome half 1 2 3",
            "outcome core 1 2 x",
            "said core 1 2 3",
        ] {
            assert!(bad.parse::<SeedOutcome>().is_err(), "{bad}");
        }
    }
}
