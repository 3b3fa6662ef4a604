//! [`FaultSchedule`]: the faults of a run with their times. It is drawn from the seed, printed as
//! text, and shrunk after a violation.
//!
//! Both levels use the same schedules and inject the faults in their own way.

mod cascade;
mod duel;
mod external_log;
mod fault;
mod generate;
mod removal;
mod shrink;
mod unsynced;

use clusterkit_core::collections::SharedSort as _;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

pub use cascade::crash;
pub use duel::DuelConfig;
pub use external_log::LOG;
pub use fault::{Fault, FaultKind, Side};
pub(crate) use generate::STORES;
pub use generate::ScheduleConfig;
pub use removal::UNCONFIRMED;
pub use shrink::Shrunk;
pub use unsynced::Unsynced;

/// A fault with its start time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "written by hand in tests of schedules"
)]
pub struct ScheduledFault {
    /// Time since the start of the run.
    pub at: Duration,
    /// The fault.
    pub fault: Fault,
}

impl ScheduledFault {
    /// Returns the end of the fault.
    #[must_use]
    pub fn ends_at(&self) -> Duration {
        self.at + self.fault.lasts().unwrap_or_default()
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", fault::write_time(self.at), self.fault)
    }
}

impl FromStr for ScheduledFault {
    type Err = MalformedSchedule;

    fn from_str(line: &str) -> Result<Self, Self::Err> {
        let malformed = || MalformedSchedule::new(line);
        let (at, fault) = line.trim().split_once(' ').ok_or_else(malformed)?;
        Ok(Self {
            at: fault::read_time(at).ok_or_else(malformed)?,
            fault: Fault::read(fault).map_err(|_| malformed())?,
        })
    }
}

/// The faults of one run, ordered by start time.
///
/// ```
/// use clusterkit_sim::FaultSchedule;
///
/// let text = "1.5s cut from=n1 to=z2 both=true lasts=4s\n3s weight node=2 weight=3\n";
/// let schedule: FaultSchedule = text.parse()?;
/// assert_eq!(schedule.faults().len(), 2);
/// assert_eq!(schedule.to_string(), text);
/// # Ok::<(), clusterkit_sim::MalformedSchedule>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultSchedule {
    /// Invariant: ordered by start time.
    faults: Vec<ScheduledFault>,
}

impl FaultSchedule {
    /// Returns a schedule of `faults`. Faults that begin at the same time keep their order.
    #[must_use]
    pub fn new(mut faults: Vec<ScheduledFault>) -> Self {
        faults.order_by_key(|fault| fault.at);
        Self { faults }
    }

    /// Returns the faults, ordered by start time.
    #[must_use]
    pub fn faults(&self) -> &[ScheduledFault] {
        &self.faults
    }

    /// Returns true if the schedule has a fault of `kind`.
    #[doc(hidden)]
    pub fn has(&self, kind: FaultKind) -> bool {
        let mut kinds = self.faults.iter().map(|fault| fault.fault.kind());
        kinds.any(|other| other == kind)
    }

    /// Returns true if at most one fault is in force between `margin` before `from` and `margin`
    /// after `until`.
    #[doc(hidden)]
    pub fn is_calm(&self, from: Duration, until: Duration, margin: Duration) -> bool {
        let near =
            |fault: &&ScheduledFault| fault.ends_at() + margin > from && fault.at < until + margin;
        self.faults.iter().filter(near).count() <= 1
    }

    /// Returns the end of the last fault.
    #[must_use]
    pub fn ends_at(&self) -> Duration {
        let ends = self.faults.iter().map(ScheduledFault::ends_at);
        ends.max().unwrap_or_default()
    }
}

/// Writes one line per fault.
impl fmt::Display for FaultSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.faults
            .iter()
            .try_for_each(|fault| writeln!(f, "{fault}"))
    }
}

/// Parses one fault per line. Ignores empty lines and lines that begin with `#`.
impl FromStr for FaultSchedule {
    type Err = MalformedSchedule;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let lines = text.lines().map(str::trim);
        let faults = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let faults: Result<Vec<ScheduledFault>, _> = faults.map(str::parse).collect();
        Ok(Self::new(faults?))
    }
}

/// Error: the line is not a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MalformedSchedule(String);

impl MalformedSchedule {
    fn new(line: &str) -> Self {
        Self(String::from(line))
    }
}

impl fmt::Display for MalformedSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` is not a fault", self.0)
    }
}

impl std::error::Error for MalformedSchedule {}
