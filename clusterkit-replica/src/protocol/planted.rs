//! Deliberate bugs in the rules of replication. The random schedules in `model` must find each of them.

use clusterkit::RaftId;
use clusterkit_core::planted::{Bug as Simulated, is_on as is_simulated};
use clusterkit_core::time::Instant;

use super::{Copy, Progress};

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// The primary stops waiting for a copy when it reports it, and not when the cluster counts it as behind.
    AckBeforeReported,
    /// The primary tells a copy that it is admitted, and does not wait for it until the cluster knows that.
    AdmitLate,
    /// A copy takes operations from a primary that has been replaced.
    ObeyLowerEpoch,
    /// A copy takes operations after any position with the right number.
    NoLogMatching,
    /// A copy removes what it does not know to be committed when a new primary appears.
    CutAtOwnCommit,
    /// A new primary counts copies of earlier operations before its own first one.
    CommitEarlierEpochByCount,
    /// A copy says that it has operations before they are on its disk.
    HeldBeforeFsync,
    /// A copy from a disk becomes primary without a comparison with the others.
    RestoredStoreIsTruth,
    /// A new primary that may lack operations waits only for the members in sync.
    QuorumAsksInSyncOnly,
    /// The primary goes on without a copy that does not know that it may lack operations.
    QuorumSkipsUnawareCopy,
    /// A copy that has lost its data counts in a comparison.
    EmptiedCopyCounts,
}

/// [`Bug::AdmitLate`] and [`Bug::AckBeforeReported`]: returns whether the primary does not wait for a copy.
pub(super) fn forgets(progress: &Progress, is_complete: bool) -> bool {
    let is_given_up = progress.reported.is_some() && is_on(Bug::AckBeforeReported);
    is_given_up || (!is_complete && is_on(Bug::AdmitLate))
}

/// [`Bug::CutAtOwnCommit`].
pub(super) fn cut_at_own_commit(copy: &mut Copy) {
    if is_on(Bug::CutAtOwnCommit) {
        copy.cut_after(copy.commit);
    }
}

/// [`Simulated::AckBeforeCopies`]: an established primary sends nothing to copies that are in sync. Returns `None`
/// if `node` is one of them.
pub(super) fn keep_all(copy: &mut Copy, node: RaftId, now: Instant) -> Option<()> {
    if !is_simulated(Simulated::AckBeforeCopies) || !copy.is_established() {
        return Some(());
    }
    let progress = copy.primacy.as_mut()?.others.get_mut(&node)?;
    if progress.follows.is_some() {
        return Some(());
    }
    progress.refuses_since.get_or_insert(now);
    None
}

#[cfg(not(test))]
pub(super) const fn is_on(_bug: Bug) -> bool {
    false
}

#[cfg(test)]
pub(super) use switch::{is_on, plant};

#[cfg(test)]
mod switch {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Returns whether this thread has planted `bug`.
    pub(in super::super) fn is_on(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Plants `bug` in this thread, in place of any planted before.
    pub(in super::super) fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }
}
