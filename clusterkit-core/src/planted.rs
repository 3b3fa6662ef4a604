//! Planted bugs: deliberate faults that prove that the checkers can fail.
//!
//! Each bug is a [`planted!`](crate::planted!) statement beside the rule that it breaks. Skip these
//! statements when you read the code: what remains is the whole rule. They are compiled only into
//! unit tests and, with `--cfg clusterkit_planted`, into the simulator. No Cargo feature compiles
//! them.

/// Breaks a rule while the named [`Bug`] is planted, optionally under a further condition.
///
/// `planted!(Bug => expression)` evaluates the expression, which is usually a `return`.
/// `planted!(Bug => let name = value)` shadows the variable `name`.
#[macro_export]
macro_rules! planted {
    ($bug:ident $(if $when:expr)? => let $name:ident = $wrong:expr) => {
        #[cfg(any(test, clusterkit_planted))]
        let $name = if $crate::planted::is_on($crate::planted::Bug::$bug) $(&& $when)? {
            $wrong
        } else {
            $name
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
    ($($(#[$list_doc:meta])* $list:ident { $($(#[$doc:meta])* $name:ident = $text:literal,)* })*) =>
        {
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
    /// The bugs that the simulator must find. The package `sim-lab` lists how many seeds each one
    /// may take.
    SIMULATED {
        /// A primary is chosen among all live replicas, in sync or not.
        PromoteOutOfSync = "promote-out-of-sync",
        /// A move switches although a joining node has not reported that it is in sync.
        SwitchBeforeSynced = "switch-before-synced",
        /// A new leader does not wait until the leases granted by its predecessors have expired.
        SkipLeaseWait = "skip-lease-wait",
        /// A node measures its lease from the arrival of a grant, not from its request.
        RenewAfterExpiry = "renew-after-expiry",
        /// A leader waits out a lease without a margin for clock drift.
        ForgetMargin = "forget-margin",
        /// A leader grants leases without proof that it still leads.
        GrantOnDeposedLeader = "grant-on-deposed-leader",
        /// An ownership token is issued before every process with a live lease has applied the
        /// change of the primary.
        IgnoreFence = "ignore-fence",
        /// A process says that it has released a partition while its work on it still runs.
        ReleaseBeforeWorkEnds = "release-before-work-ends",
        /// A process whose work still runs under a lost ownership ignores that other nodes may have
        /// been the owner between two states that it applied.
        ReleaseByPresentEpoch = "release-by-present-epoch",
        /// A new leader does not continue the plan of an earlier leader.
        ForgetPlan = "forget-plan",
        /// A node whose disk was wiped gets the internal id of the member it replaces.
        ReuseRaftId = "reuse-raft-id",
        /// An acknowledgement of an earlier stage is accepted for the current one.
        AcceptLateAnswer = "accept-late-answer",
        /// A move to a node that died is not cancelled.
        NeverRevert = "never-revert",
        /// A cancelled move raises the partition's epoch.
        RevertRaisesEpoch = "revert-raises-epoch",
        /// Members that a move replaces are asked to release their replicas when the move starts.
        ReleaseBeforeSwitch = "release-before-switch",
        /// The first event after a resumed cursor is skipped.
        SkipEventOnResume = "skip-event-on-resume",
        /// A node whose events were dropped is not told which stages wait for it.
        ForgetDroppedStages = "forget-dropped-stages",
        /// A plan is accepted although it was computed on another epoch.
        PlanOnAnyEpoch = "plan-on-any-epoch",
        /// Transfers start even if too many nodes are down.
        CopyWhileProtected = "copy-while-protected",
        /// Protected mode allows one down node more than the limit.
        MaxDownOffByOne = "max-down-off-by-one",
        /// A change of the topology without an event does not raise the epoch, so watchers do not
        /// see it.
        EpochStandsStill = "epoch-stands-still",
        /// Moves start although their work is paused.
        IgnorePause = "ignore-pause",
        /// The effect of a command depends on the process that applies it.
        ApplyDependsOnProcess = "apply-depends-on-process",
        /// A node that returns is told that all its replicas are current.
        RejoinIsCurrent = "rejoin-is-current",
        /// A failover does not raise the partition's epoch.
        FailoverKeepsEpoch = "failover-keeps-epoch",
        /// A node is marked down although its last heartbeat arrived less than a lease ago.
        MarkDownTheHeard = "mark-down-the-heard",
        /// A node whose heartbeats do not reach the leader is marked down although other members
        /// reach it.
        MarkDownDespiteSighting = "mark-down-despite-sighting",
        /// A leader counts missed heartbeats while no quorum confirms its leadership.
        CountUnconfirmedSilence = "count-unconfirmed-silence",
        /// A decision of a deposed leader is committed by the next leader.
        DecisionOutlivesTerm = "decision-outlives-term",
        /// The missed heartbeats of a process count against the next process of its node, which has
        /// just announced itself.
        AnnouncedIsSilent = "announced-is-silent",
        /// A process on a copy of a data directory runs as the original node.
        RunCopies = "run-copies",
        /// The lock of a copied data directory is accepted as proof that the process on the
        /// original is dead.
        ProofFromCopy = "proof-from-copy",
        /// A lock that another kernel has granted is accepted as proof that a process is dead.
        ProofFromOtherBoot = "proof-from-other-boot",
        /// A node bootstraps a cluster although too few of the expected nodes back it.
        ForgetBackers = "forget-backers",
        /// A goodbye of an earlier process is accepted for the current one.
        BelieveLateGoodbye = "believe-late-goodbye",
        /// A replica that an earlier primary has admitted is treated as in sync.
        AdmissionOutlivesPrimary = "admission-outlives-primary",
        /// A deposed primary can still report replicas as unreachable.
        FormerPrimaryReports = "former-primary-reports",
        /// A report of unreachable replicas may shrink the ISR below what writes need.
        ReportIgnoresMinimum = "report-ignores-minimum",
        /// A repeated handover request restarts the handover timeout.
        HandoverForgetsLimit = "handover-forgets-limit",
        /// The Raft log is never fsynced: acknowledged entries are lost when the power fails.
        SkipFsync = "skip-fsync",
        /// Raft entries are acknowledged before they are written and fsynced.
        AckBeforeFsync = "ack-before-fsync",
        /// A follower applies entries that are not committed.
        ApplyUncommitted = "apply-uncommitted",
        /// A linearizable read returns the locally applied state, which may be old.
        StaleRead = "stale-read",
        /// A node that finds no cluster bootstraps one, although another node should or too few
        /// nodes agree.
        TwoBootstraps = "two-bootstraps",
        /// A leader counts one unreachable voter as having the log: its quorum is one too small.
        QuorumOffByOne = "quorum-off-by-one",
        /// A heartbeat that must first open its connection gets a timeout for only one round trip.
        NoTimeToConnect = "no-time-to-connect",
        /// The entity tag of the topology never changes.
        EtagNeverChanges = "etag-never-changes",
        /// The replicas of a node whose store is missing or old are treated as current.
        MissingStoreIsCurrent = "missing-store-is-current",
        /// The key of a removed member is still accepted.
        AcceptRemovedKey = "accept-removed-key",
        /// A lagging node rejects the members that have joined in the meantime.
        RefuseNewerMember = "refuse-newer-member",
        /// A node with an empty directory replaces the members that have the data.
        ReplaceLastHolder = "replace-last-holder",
        /// After `ack=quorum` is turned off, empty nodes replace the majority of replicas that
        /// alone had a write.
        ForgetQuorumWrites = "forget-quorum-writes",
        /// A node uses a copy of etcd that has another cluster id.
        IgnoreEtcdId = "ignore-etcd-id",
        /// A node uses its own wall clock for timestamps and expiry, whatever the clocks of the
        /// other nodes say.
        TrustOwnClock = "trust-own-clock",
        /// A node mistakes a forked history with the same log indexes for its own.
        IgnoreFork = "ignore-fork",
        /// A replica skips an entry that its build cannot read.
        SkipUnreadableEntry = "skip-unreadable-entry",
        /// A partition gets no new replica while its planned primary has halted.
        HaltBlocksCopy = "halt-blocks-copy",
        /// A guarded write fails when a move changes only the followers of its partition.
        MoveFailsGuard = "move-fails-guard",
        /// A node that leaves the cluster because it is about to be stopped does not wait until its
        /// data has moved.
        StopWhileLeaving = "stop-while-leaving",
        /// A node that was killed just after it had left cannot start again.
        LeaverCannotReturn = "leaver-cannot-return",
        /// An old build applies an entry although it decodes a new variant in the entry as its
        /// fallback variant.
        MisreadValue = "misread-value",
        /// A follower whose state differs from its primary's is treated as equal.
        VerdictIsAlwaysEqual = "verdict-is-always-equal",
        /// A differing result of an operation is treated as proof that the states differ.
        TriggerIsVerdict = "trigger-is-verdict",
        /// An operation that panics or rejects keeps its changes.
        FailureKeepsChanges = "failure-keeps-changes",
        /// A partition whose replicas have all halted does not copy its data to any new node.
        HaltedKeepsData = "halted-keeps-data",
        /// When all ephemeral nodes are deleted at once, they do not wait for their successors.
        LastCopyStops = "last-copy-stops",
        /// A replica treats the lost tail of its WAL as if it had never been written.
        TrustReplicaWalEnd = "trust-replica-wal-end",
        /// A leader transfers its leadership to a node from which it has had no heartbeat in its
        /// term.
        SuccessorIsUnheard = "successor-is-unheard",
        /// A partition waits for its last in-sync replica, although an eligible one is up.
        EligibleStaysBehind = "eligible-stays-behind",
        /// After a crash, a primary waits indefinitely for another replica.
        AwaitReplicaForever = "await-replica-forever",
        /// After a crash, a primary stops waiting for another replica, although no node is
        /// configured to allow that.
        GivesUpReplicaUnasked = "gives-up-replica-unasked",
        /// A node without seeds bootstraps before its cluster can greet it.
        BootstrapsUnheard = "bootstraps-unheard",
        /// Nodes without `expect` bootstrap although a seed is unreachable.
        BootstrapsWithoutSeed = "bootstraps-without-seed",
        /// A leader ignores that other members reach a node that is down.
        DownNodeIsNotSighted = "down-node-is-not-sighted",
        /// `may_stop` counts a replica on a full disk.
        StopCountsFullDisks = "stop-counts-full-disks",
        /// The "may fail" count of the status includes a replica on a full disk.
        MayFailCountsFullDisks = "may-fail-counts-full-disks",
        /// `ClusterKit::health` ignores the findings.
        HealthIgnoresFindings = "health-ignores-findings",
        /// A node forwards requests over a link that is known to be broken.
        ForwardWithoutRelay = "forward-without-relay",
        /// A node forwards requests over a link that is known to be broken, and the status ignores
        /// the requests that fail.
        StatusIgnoresRequests = "status-ignores-requests",
        /// The notice about a broken link outlasts its repair.
        NoticeStays = "notice-stays",
        /// A dead node is evicted although fewer than `min_in_sync` nodes remain.
        EvictBelowMinimum = "evict-below-minimum",
        /// All zones are equally good for a primary.
        IgnorePrimaryZones = "ignore-primary-zones",
        /// A primary continues without an alarm although the holders of a quorum write have lost
        /// their data.
        QuorumLossIsSilent = "quorum-loss-is-silent",
        /// The timeout of a heartbeat does not grow when the network turns slow.
        HeartbeatTimeoutIsFixed = "heartbeat-timeout-is-fixed",
        /// A slow node stays in the ISR.
        SlowNodeIsAwaited = "slow-node-is-awaited",
        /// A slow node stays outside the ISR when another replica fails.
        BypassIgnoresFailures = "bypass-ignores-failures",
        /// A node counts as slow although its peers are as slow.
        SlownessIgnoresPeers = "slowness-ignores-peers",
        /// A node counts as slow for ever.
        SlowNodeNeverReturns = "slow-node-never-returns",
        /// A holder uses the whole lease, which a slewed clock makes too long.
        LeaseIgnoresSlew = "lease-ignores-slew",
        /// A voter treats the lost tail of its WAL as if it had never been written.
        TrustRaftWalEnd = "trust-raft-wal-end",
        /// The lease holder and the leader each use the lease length of their own timing profile.
        LeaseLengthIsLocal = "lease-length-is-local",
        /// A token lets more nodes join than it should.
        ForgetTokenUses = "forget-token-uses",
        /// Unauthenticated callers are issued member certificates.
        CertifyStrangers = "certify-strangers",
        /// The key-value primary acknowledges a write before the replicas have it.
        AckBeforeCopies = "ack-before-copies",
        /// A paused or isolated primary still serves: its lease is checked against a time before
        /// the request.
        CheckTokenBeforeRead = "check-token-before-read",
        /// A live replica replaces the lost last in-sync one, although a replica that is down has
        /// newer data.
        PreferLiveReplica = "prefer-live-replica",
        /// The commit index advances on fewer replicas than `min_in_sync`.
        CommitBelowMinimum = "commit-below-minimum",
        /// `OnDisk` uses records without comparing them with their checksums.
        TrustStoredRecords = "trust-stored-records",
        /// The scans and snapshots of `OnDisk` miss its write buffer.
        ScanSkipsBuffer = "scan-skips-buffer",
        /// A flush of `OnDisk` leaves deleted records in the file.
        FlushDropsDeletes = "flush-drops-deletes",
        /// A start ignores the entries before a snapshot's pages, if the WAL has a newer entry
        /// before them.
        LateTailIsLost = "late-tail-is-lost",
        /// A panic inside the database of `OnDisk` counts as a panic of the application's `apply`.
        StorePanicIsSkipped = "store-panic-is-skipped",
        /// A replica that needs a snapshot stays in the ISR if `min_in_sync` requires it.
        StrandedReplicaStays = "stranded-replica-stays",
        /// A node keeps running after one of its tasks has panicked.
        DeadTaskIsIgnored = "dead-task-is-ignored",
        /// A node does not notice that its data directory was deleted.
        DirectoryIsNotChecked = "directory-is-not-checked",
        /// A data directory that was refused as a copy can start while the original node is not
        /// running.
        RefusalIsForgotten = "refusal-is-forgotten",
        /// The sizes of the log tails ignore the memory budget of the node.
        TailsIgnoreBudget = "tails-ignore-budget",
        /// No move starts while any node is unhealthy.
        SickNodeStopsMoves = "sick-node-stops-moves",
        /// Data on a node that its platform is about to terminate still moves under the rate limit.
        DeadlineIsPaced = "deadline-is-paced",
        /// A node on a full disk writes new ballast into the space that it has just freed.
        SpentBallastReturns = "spent-ballast-returns",
        /// A compaction that spends the ballast does not wake the thread that shows this in the
        /// status.
        IdleNodeHidesBallast = "idle-node-hides-ballast",
        /// A node is evicted before its repair delay has ended, although no other node can take its
        /// replicas.
        EvictWithoutSpare = "evict-without-spare",
        /// If the desired size of its workload is zero, a node stops without moving its data,
        /// although other members stay.
        SizeZeroStops = "size-zero-stops",
        /// A repeated write is not recognised while the first one is still in flight.
        IgnoreIdsInFlight = "ignore-ids-in-flight",
        /// A typed command is forgotten once it is applied, although its client still waits for it.
        ForgetOpenCommands = "forget-open-commands",
        /// A subscriber whose position was evicted from the history continues at the start of the
        /// history.
        FeedSkipsEvicted = "feed-skips-evicted",
        /// A timer fires as soon as it is the next one.
        TimerFiresEarly = "timer-fires-early",
        /// A write to an object ignores its condition.
        ObjectIgnoresCondition = "object-ignores-condition",
        /// A write to an object does not record its request id.
        ObjectForgetsId = "object-forgets-id",
        /// A write to an object is acknowledged although its request id belongs to another change.
        ObjectTakesAnyRepeat = "object-takes-any-repeat",
        /// A forward step of all wall clocks deletes the request ids of objects.
        StepForgetsIds = "step-forgets-ids",
        /// The alarm of an object fires before its time.
        AlarmRingsEarly = "alarm-rings-early",
        /// A delivered alarm clears the newer alarm that has replaced it.
        AlarmClearsNewer = "alarm-clears-newer",
        /// An alarm whose hook brings the application down gets no strike, so it is never parked.
        AlarmWithoutStrikes = "alarm-without-strikes",
        /// The next owner of a partition does not inherit the locks of its objects.
        HandoverDropsLocks = "handover-drops-locks",
        /// The operation of a timer is appended after log entries that were not yet applied to the
        /// state that produced it.
        TimerIgnoresLog = "timer-ignores-log",
        /// The fencing token of a lock is the epoch of its partition.
        LockTokenRepeats = "lock-token-repeats",
        /// The renewal of a lock is acknowledged, but does not extend it.
        LockIgnoresRenewal = "lock-ignores-renewal",
        /// A restore into more partitions gives each partition the keys of the preceding partition.
        SplitKeepsWrongKeys = "split-keeps-wrong-keys",
        /// The balancer hands a primary to any less busy node, even if that node is the busier of
        /// the two afterwards.
        BalancerOvershoots = "balancer-overshoots",
        /// A round of the balancer has no limit on the number of handovers.
        BalancerIgnoresBudget = "balancer-ignores-budget",
        /// A plan gives every node an equal number of primaries, although balancing is on.
        PlanUndoesBalancer = "plan-undoes-balancer",
        /// A swap moves the heavy replica, and none in return.
        SwapIsOneWay = "swap-is-one-way",
        /// A plan gives replicas to a nearly full node, although others have room.
        PlanFillsFullNode = "plan-fills-full-node",
        /// A swap does not look at the disks of its nodes.
        SwapIgnoresDisks = "swap-ignores-disks",
    }
    /// The bugs that the protocol model in the unit tests of `clusterkit-replica` must find.
    REPLICA_MODEL {
        /// The primary stops waiting for a replica as soon as it reports the replica, not when the
        /// cluster marks the replica as behind.
        AckBeforeReported = "ack-before-reported",
        /// The primary tells a replica that it is admitted, but its commits wait for that replica
        /// only once the cluster knows of the admission.
        AdmitLate = "admit-late",
        /// A replica accepts operations from a deposed primary.
        ObeyLowerEpoch = "obey-lower-epoch",
        /// A replica skips the log matching check: it appends after any position with the right
        /// number.
        NoLogMatching = "no-log-matching",
        /// A replica truncates what it does not know to be committed when a new primary appears.
        CutAtOwnCommit = "cut-at-own-commit",
        /// A new primary commits operations of earlier epochs by counting replicas, before it has
        /// committed an operation of its own epoch.
        CommitEarlierEpochByCount = "commit-earlier-epoch-by-count",
        /// A replica acknowledges operations before they are fsynced.
        HeldBeforeFsync = "held-before-fsync",
        /// A replica restored from disk becomes primary without a comparison with the others.
        RestoredStoreIsTruth = "restored-store-is-truth",
        /// A new primary that may lack operations waits only for the members in sync.
        QuorumAsksInSyncOnly = "quorum-asks-in-sync-only",
        /// The primary proceeds without a replica that does not know that it may lack operations.
        QuorumSkipsUnawareCopy = "quorum-skips-unaware-copy",
        /// A replica that has lost its data is counted in a comparison.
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
