//! Planted bugs: deliberate faults that prove that the checkers can fail.
//!
//! Each bug is a [`planted!`](crate::planted!) statement beside the rule that it breaks. Skip these statements when you
//! read the code: what remains is the whole rule. They are compiled only into unit tests and, with
//! `--cfg clusterkit_planted`, into the simulator. No Cargo feature compiles them.

/// Breaks a rule while the named [`Bug`] is planted, optionally under a further condition.
///
/// `planted!(Bug => expression)` evaluates the expression, which is usually a `return`.
/// `planted!(Bug => let name = value)` shadows the variable `name`.
#[macro_export]
#[doc(hidden)]
macro_rules! planted {
    ($bug:ident $(if $when:expr)? => let $name:ident = $wrong:expr) => {
        #[cfg(any(test, clusterkit_planted))]
        let $name = match $crate::planted::is_on($crate::planted::Bug::$bug) $(&& $when)? {
            true => $wrong,
            false => $name,
        };
    };
    ($bug:ident $(if $when:expr)? => $wrong:expr) => {
        #[cfg(any(test, clusterkit_planted))]
        if $crate::planted::is_on($crate::planted::Bug::$bug) $(&& $when)? {
            $wrong;
        }
    };
}

macro_rules! bugs {
    ($($(#[$list_doc:meta])* $list:ident { $($(#[$doc:meta])* $name:ident = $text:literal,)* })*) => {
        /// A deliberate fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Bug {
            $($($(#[$doc])* $name,)*)*
        }

        impl Bug {
            $($(#[$list_doc])* pub const $list: &'static [Self] = &[$(Self::$name,)*];)*

            /// Returns its name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$name => $text,)*)*
                }
            }
        }
    };
}

bugs! {
    /// The bugs that `clusterkit-sim` must find. It lists how many seeds each one may take.
    SIMULATED {
        /// A primary is chosen among all live holders, in sync or not.
        PromoteOutOfSync = "promote-out-of-sync",
        /// A move switches although a joining node has not reported that it is in sync.
        SwitchBeforeSynced = "switch-before-synced",
        /// A new leader does not wait until the leases of its predecessors are over.
        SkipLeaseWait = "skip-lease-wait",
        /// A node counts its lease from the arrival of a grant, not from its request.
        RenewAfterExpiry = "renew-after-expiry",
        /// A leader waits for the lease alone, as if all clocks ran equally fast.
        ForgetMargin = "forget-margin",
        /// A leader grants leases without proof that it still leads.
        GrantOnDeposedLeader = "grant-on-deposed-leader",
        /// A token is made before every process with a live lease has applied the change of the
        /// primary.
        IgnoreFence = "ignore-fence",
        /// A process says that it has released a partition while its work on it still runs.
        ReleaseBeforeWorkEnds = "release-before-work-ends",
        /// A process whose work runs under a lost ownership forgets the owners between two states.
        ReleaseByPresentEpoch = "release-by-present-epoch",
        /// A new leader does not continue the plan of an earlier leader.
        ForgetPlan = "forget-plan",
        /// A node whose disk was wiped gets the internal id of the member it replaces.
        ReuseRaftId = "reuse-raft-id",
        /// An answer about an earlier stage counts for the present one.
        AcceptLateAnswer = "accept-late-answer",
        /// A move to a node that died is not cancelled.
        NeverRevert = "never-revert",
        /// A cancelled move does not raise the partition's epoch.
        RevertKeepsEpoch = "revert-keeps-epoch",
        /// Holders that a move replaces are asked to release their copies when the move starts.
        ReleaseBeforeSwitch = "release-before-switch",
        /// The first event after a resumed cursor is skipped.
        SkipEventOnResume = "skip-event-on-resume",
        /// A node whose events were dropped is not told which stages wait for it.
        ForgetDroppedStages = "forget-dropped-stages",
        /// A plan is accepted although it was computed on another epoch.
        PlanOnAnyEpoch = "plan-on-any-epoch",
        /// Copies start even if too many nodes are down.
        CopyWhileProtected = "copy-while-protected",
        /// Protected mode allows one down node more than the limit.
        MaxDownOffByOne = "max-down-off-by-one",
        /// A change of the topology without an event does not raise the epoch, so watchers do not see
        /// it.
        EpochStandsStill = "epoch-stands-still",
        /// Moves start although their work is paused.
        IgnorePause = "ignore-pause",
        /// The effect of a command depends on the process that applies it.
        ApplyDependsOnProcess = "apply-depends-on-process",
        /// A node that returns is told that all its copies are current.
        RejoinIsCurrent = "rejoin-is-current",
        /// A failover does not raise the partition's epoch.
        FailoverKeepsEpoch = "failover-keeps-epoch",
        /// A node is marked down although its heartbeat arrived within its lease.
        MarkDownTheHeard = "mark-down-the-heard",
        /// A node that the leader does not hear is marked down although other members see it.
        MarkDownDespiteSighting = "mark-down-despite-sighting",
        /// A leader counts the silence of nodes while no majority confirms it.
        CountUnconfirmedSilence = "count-unconfirmed-silence",
        /// A decision of a deposed leader is committed by the next leader.
        DecisionOutlivesTerm = "decision-outlives-term",
        /// A process on a copy of a data directory runs as the original node.
        RunCopies = "run-copies",
        /// A node forms a cluster although too few of the expected nodes back it.
        ForgetBackers = "forget-backers",
        /// A goodbye of an earlier process counts for the present one.
        BelieveLateGoodbye = "believe-late-goodbye",
        /// A copy that an earlier primary has admitted counts as in sync.
        AdmissionOutlivesPrimary = "admission-outlives-primary",
        /// A primary that has been replaced can still report copies as unreached.
        FormerPrimaryReports = "former-primary-reports",
        /// A report of unreached copies may leave fewer in sync than writes need.
        ReportIgnoresMinimum = "report-ignores-minimum",
        /// A primary that is asked again to let its work end gets the whole time again.
        HandoverForgetsLimit = "handover-forgets-limit",
        /// The log file is never synced: acknowledged entries are lost when the power fails.
        SkipFsync = "skip-fsync",
        /// Log entries are acknowledged before they are written and synced.
        AckBeforeFsync = "ack-before-fsync",
        /// A follower applies entries that are not committed.
        ApplyUncommitted = "apply-uncommitted",
        /// A linearizable read returns the locally applied state, which may be old.
        StaleRead = "stale-read",
        /// A node that finds no cluster forms one, although another node should or too few nodes agree.
        TwoBootstraps = "two-bootstraps",
        /// A leader counts one unreachable voter as having the log: its majority is one too small.
        QuorumOffByOne = "quorum-off-by-one",
        /// The entity tag of the topology never changes.
        EtagNeverChanges = "etag-never-changes",
        /// The copies of a node whose store is missing or old count as current.
        MissingStoreIsCurrent = "missing-store-is-current",
        /// The key of a removed member still counts.
        AcceptRemovedKey = "accept-removed-key",
        /// A node that is behind refuses the members that have joined meanwhile.
        RefuseNewerMember = "refuse-newer-member",
        /// A token lets more nodes join than it should.
        ForgetTokenUses = "forget-token-uses",
        /// Strangers get certificates of members.
        CertifyStrangers = "certify-strangers",
        /// The key-value primary acknowledges a write before the copies have it.
        AckBeforeCopies = "ack-before-copies",
        /// A primary that was paused or cut off still answers: its lease counts as of a time before the request.
        CheckTokenBeforeRead = "check-token-before-read",
        /// A live replica replaces the lost last in-sync one, although a replica that is down has newer data.
        PreferLiveReplica = "prefer-live-replica",
        /// The commit index advances on fewer replicas than `min_in_sync`.
        CommitBelowMinimum = "commit-below-minimum",
    }
    /// The bugs that the protocol model in the unit tests of `clusterkit-replica` must find.
    REPLICA_MODEL {
        /// The primary stops waiting for a copy when it reports it, and not when the cluster counts it as behind.
        AckBeforeReported = "ack-before-reported",
        /// The primary tells a copy that it is admitted, and does not wait for it until the cluster knows that.
        AdmitLate = "admit-late",
        /// A copy takes operations from a primary that has been replaced.
        ObeyLowerEpoch = "obey-lower-epoch",
        /// A copy takes operations after any position with the right number.
        NoLogMatching = "no-log-matching",
        /// A copy removes what it does not know to be committed when a new primary appears.
        CutAtOwnCommit = "cut-at-own-commit",
        /// A new primary counts copies of earlier operations before its own first one.
        CommitEarlierEpochByCount = "commit-earlier-epoch-by-count",
        /// A copy says that it has operations before they are on its disk.
        HeldBeforeFsync = "held-before-fsync",
        /// A copy from a disk becomes primary without a comparison with the others.
        RestoredStoreIsTruth = "restored-store-is-truth",
        /// A new primary that may lack operations waits only for the members in sync.
        QuorumAsksInSyncOnly = "quorum-asks-in-sync-only",
        /// The primary goes on without a copy that does not know that it may lack operations.
        QuorumSkipsUnawareCopy = "quorum-skips-unaware-copy",
        /// A copy that has lost its data counts in a comparison.
        EmptiedCopyCounts = "emptied-copy-counts",
    }
}

impl Bug {
    /// Returns the bug of the simulator that is called `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::SIMULATED
            .iter()
            .copied()
            .find(|bug| bug.name() == name)
    }
}

pub use switch::*;

/// The simulator plants a bug in the whole process.
#[cfg(all(clusterkit_planted, not(test)))]
mod switch {
    use core::sync::atomic::{AtomicU32, Ordering};

    use super::Bug;

    const NONE: u32 = u32::MAX;
    static PLANTED: AtomicU32 = AtomicU32::new(NONE);

    /// Returns whether `bug` is planted.
    #[must_use]
    #[inline]
    pub fn is_on(bug: Bug) -> bool {
        PLANTED.load(Ordering::Relaxed) == bug as u32
    }

    /// Replaces the planted bug.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.store(bug.map_or(NONE, |bug| bug as u32), Ordering::Relaxed);
    }
}

/// Unit tests run in parallel, so each plants a bug in its own thread.
#[cfg(any(test, all(feature = "planted", not(clusterkit_planted))))]
mod switch {
    extern crate std;

    use core::cell::Cell;

    use super::Bug;

    std::thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Returns whether `bug` is planted.
    #[must_use]
    pub fn is_on(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Replaces the planted bug.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }
}

#[cfg(not(any(test, feature = "planted", clusterkit_planted)))]
mod switch {
    /// Returns `false`: this build cannot plant a bug.
    #[must_use]
    pub const fn is_on(_bug: super::Bug) -> bool {
        false
    }
}

/// Returns `true` on every second call, so that two state machines that apply one command disagree.
#[cfg(any(test, clusterkit_planted))]
pub(crate) fn alternates() -> bool {
    use core::sync::atomic::{AtomicBool, Ordering};
    static LAST: AtomicBool = AtomicBool::new(false);
    !LAST.fetch_not(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bug_is_found_by_its_own_name() {
        for &bug in Bug::SIMULATED {
            assert_eq!(Bug::from_name(bug.name()), Some(bug));
        }
        assert_eq!(Bug::from_name("none"), None);
    }
}
