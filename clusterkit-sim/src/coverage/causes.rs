//! [`Cause`]: the reasons for which a check may be skipped, each with the injected faults that can
//! cause it.

use crate::{FaultKind, FaultSchedule};

/// The faults that make a node lose its Raft log and its store.
const LOSE_NODES: &[FaultKind] = &[
    FaultKind::Wipe,
    FaultKind::DeleteDirectory,
    FaultKind::RestoreDirectory,
    FaultKind::Damage,
    FaultKind::LoseWalEnd,
    FaultKind::CopyDirectory,
    FaultKind::Remove,
    FaultKind::Platform,
];
/// The faults that make a node lose only its store, or one replica.
const LOSE_STORES: &[FaultKind] = &[
    FaultKind::LoseStore,
    FaultKind::OldStore,
    FaultKind::ForeignStore,
    FaultKind::LoseCopy,
];
/// The other faults that end a process.
const END_PROCESSES: &[FaultKind] = &[
    FaultKind::CrashMany,
    FaultKind::StopMany,
    FaultKind::Readdress,
    FaultKind::Crash,
    FaultKind::Restart,
    FaultKind::RestartIntent,
    FaultKind::TaskDies,
    FaultKind::FullDisk,
];
/// The faults that slow a process down.
pub(crate) const HINDERS: &[FaultKind] = &[
    FaultKind::SlowDisk,
    FaultKind::SlowLink,
    FaultKind::FullDisk,
    FaultKind::HungDisk,
    FaultKind::Pause,
    FaultKind::Suspend,
    FaultKind::Late,
    FaultKind::Depose,
    FaultKind::Drift,
    FaultKind::TaskDies,
];

/// Why the assumptions of a check do not hold in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::exhaustive_enums, reason = "only our own tests use it")]
pub enum Cause {
    /// Every disk with an acknowledged write is lost.
    DataLoss,
    /// Every process that had an acknowledged write in memory has ended.
    MemoryLoss,
    /// The Raft quorum is lost permanently.
    QuorumLoss,
    /// A clock drifts by more than the margin of a lease.
    Drift,
    /// The wall clocks disagree.
    ClockSkew,
    /// A process is too slow for its timeouts.
    SlowProcess,
    /// The cluster's log has forked into two histories.
    Fork,
    /// The directory of a member lacks entries that the member has acknowledged.
    StaleDirectory,
    /// The operator has left too few nodes that accept replicas.
    TooFewNodes,
    /// The faults exceed what the cluster must tolerate.
    TooManyFaults,
    /// A fault lasts longer than its schedule says.
    Prolonged,
    /// The operator has paused the repair.
    PausedRepair,
    /// The operator has restored a backup.
    Restore,
}

impl Cause {
    /// Returns the name of a fault in `faults` that justifies this cause.
    pub fn fault(self, faults: &FaultSchedule) -> Option<&'static str> {
        let kinds: &[&[FaultKind]] = match self {
            Self::DataLoss => &[LOSE_STORES, LOSE_NODES],
            Self::MemoryLoss => &[END_PROCESSES, LOSE_STORES, LOSE_NODES],
            Self::QuorumLoss => &[LOSE_NODES, &[FaultKind::Drain]],
            Self::Drift => &[&[FaultKind::Drift]],
            Self::ClockSkew => &[&[FaultKind::WrongClock, FaultKind::Drift]],
            Self::SlowProcess => &[HINDERS],
            Self::Fork => &[&[
                FaultKind::RestoreMajority,
                FaultKind::RestoreDirectory,
                FaultKind::CopyDirectory,
            ]],
            Self::StaleDirectory => &[&[
                FaultKind::CopyDirectory,
                FaultKind::Damage,
                FaultKind::LoseWalEnd,
            ]],
            Self::TooFewNodes => &[&[FaultKind::Drain, FaultKind::Weight, FaultKind::Remove]],
            Self::Prolonged => &[&[FaultKind::Stay]],
            Self::PausedRepair => &[&[FaultKind::PauseMoves]],
            Self::TooManyFaults => &[FaultKind::ALL],
            // A client starts the restore, so it is in no fault schedule.
            Self::Restore => return Some("restore"),
        };
        let mut kinds = kinds.iter().copied().flatten();
        kinds
            .find(|kind| faults.has(**kind))
            .map(|kind| kind.verb())
    }
}
