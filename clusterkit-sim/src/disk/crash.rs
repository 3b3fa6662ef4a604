//! Decides what remains of unsynced data after a crash.

use std::fmt;

use crate::Rng;

/// How one power failure treats unsynced data. An operating system writes data back in its own
/// order, so all of these occur in practice.
#[derive(Clone, Copy, Debug)]
enum Manner {
    /// Nothing was written back.
    AllLost,
    /// Everything was written back.
    AllKept,
    /// Data was written back in order, up to some write. With `torn`, a part of that write was
    /// written back too.
    Prefix { permille: u32, torn: bool },
    /// Any subset of the writes was written back, each write completely or not at all.
    Scattered { permille: u32 },
    /// Any subset of the sectors was written back.
    Torn { permille: u32 },
}

/// Decides which unsynced data survives one crash.
#[derive(Debug)]
pub(super) struct Fate<'a> {
    rng: &'a mut Rng,
    manner: Manner,
}

/// What remains of one change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Survives {
    Wholly,
    Partly,
    Not,
}

impl Survives {
    pub(super) fn wholly(self) -> bool {
        self == Self::Wholly
    }

    pub(super) fn partly(self) -> bool {
        self == Self::Partly
    }
}

impl<'a> Fate<'a> {
    /// Chooses at random how a power failure treats all unsynced data. With `torn`, a part of a
    /// write may survive.
    pub(super) fn new(rng: &'a mut Rng, torn: bool) -> Self {
        let kind = rng.below(10);
        let permille = u32::try_from(rng.within(50..=950)).unwrap_or(500);
        let manner = match kind {
            0 | 1 => Manner::AllLost,
            2 => Manner::AllKept,
            3..=5 => Manner::Prefix { permille, torn },
            _ if torn => Manner::Torn { permille },
            _ => Manner::Scattered { permille },
        };
        Self { rng, manner }
    }

    /// Decides how much survives of the change at `position`, out of `count` changes.
    pub(super) fn of(&mut self, position: usize, count: usize) -> Survives {
        let survives = |kept| {
            if kept {
                Survives::Wholly
            } else {
                Survives::Not
            }
        };
        match self.manner {
            Manner::AllLost => Survives::Not,
            Manner::AllKept => Survives::Wholly,
            Manner::Prefix { permille, torn } => {
                let cut = count as u64 * u64::from(permille) / 1_000;
                match (position as u64).cmp(&cut) {
                    std::cmp::Ordering::Less => Survives::Wholly,
                    std::cmp::Ordering::Equal if torn => Survives::Partly,
                    std::cmp::Ordering::Equal | std::cmp::Ordering::Greater => Survives::Not,
                }
            }
            Manner::Scattered { permille } => survives(self.rng.chance(permille)),
            Manner::Torn { permille } => {
                if self.rng.chance(permille) {
                    Survives::Partly
                } else {
                    survives(self.rng.chance(permille))
                }
            }
        }
    }

    /// Decides whether one sector of a torn change survives.
    pub(super) fn sector(&mut self) -> bool {
        self.rng.chance(500)
    }

    /// Returns how many of `count` changes of file names were written back. File systems journal
    /// names, so a later change never remains without the earlier ones.
    pub(super) fn names(&mut self, count: usize) -> usize {
        match self.manner {
            Manner::AllLost => 0,
            Manner::AllKept => count,
            Manner::Prefix { .. } | Manner::Scattered { .. } | Manner::Torn { .. } => {
                self.rng.index(count + 1)
            }
        }
    }
}

/// The effect of a crash, for the trace. Counts written parts of pages, changes of length and
/// changes of names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CrashReport {
    /// Unsynced changes that remain.
    pub kept: u64,
    /// Unsynced changes that remain in part.
    pub torn: u64,
    /// Unsynced changes that are lost.
    pub lost: u64,
    /// Creations, renames and removals of files that were not synced, and that the crash has
    /// undone.
    pub names_undone: u64,
}

impl CrashReport {
    pub(super) const fn count(&mut self, survives: Survives) {
        match survives {
            Survives::Wholly => self.kept += 1,
            Survives::Partly => self.torn += 1,
            Survives::Not => self.lost += 1,
        }
    }
}

impl fmt::Display for CrashReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "unsynced writes {} kept, {} torn, {} lost; {} changes of names undone",
            self.kept, self.torn, self.lost, self.names_undone
        )
    }
}
