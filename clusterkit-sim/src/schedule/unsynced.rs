//! [`Unsynced`], which the faults share with the disk. `tests/sim-disk` includes this file too.

/// The effect of a crash on unsynced writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_enums, reason = "the possible effects")]
pub enum Unsynced {
    /// They are kept: the process crashes, but not the machine.
    Kept,
    /// Any of them may be lost.
    Lost,
    /// Any of them may be lost, and single sectors of a write, too.
    Torn,
}
