//! [`Checker`]: the list of all checks, each with its name, its floors and the rules that it reports.

use std::fmt;

macro_rules! checkers {
    ($($checker:ident = $name:literal $floors:tt $($rule:literal)*;)*) => {
        /// A check of the simulator.
        ///
        /// Unstable: only for the crates of ClusterKit.
        #[doc(hidden)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Checker {
            $($checker,)*
        }

        impl Checker {
            pub const ALL: &'static [Self] = &[$(Self::$checker,)*];

            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$checker => $name,)*
                }
            }

            /// Returns in how many of a thousand drawn runs the check must pass: at the core level, with `kv`, and with
            /// the objects.
            pub const fn floors(self) -> [u64; 3] {
                match self {
                    $(Self::$checker => $floors,)*
                }
            }

            /// Returns the check that has the name `rule`, or reports violations of it.
            pub fn of(rule: &str) -> Option<Self> {
                match rule {
                    $($name $(| $rule)* => Some(Self::$checker),)*
                    _ => None,
                }
            }
        }
    };
}

// A floor is about half of the rate that a batch prints, and four fifths of it for a check that most runs reach. It is 0
// where the check does not apply.
checkers! {
    // Both levels.
    NothingPanics = "nothing-panics" [0, 0, 0] "processes-live" "audit-panics";
    SkipsAreJustified = "skips-are-justified" [0, 0, 0];
    StateInvariants = "state-invariants" [0, 0, 0] "invariant";
    ReplicasAgree = "replicas-agree" [0, 0, 0] "states-differ";
    FeatureLevelsNeverFall = "feature-levels-never-fall" [0, 0, 0] "feature-level-fell";
    OnePrimaryAnEpoch = "one-primary-an-epoch" [0, 0, 0] "two-primaries";
    OneTokenAPartition = "one-token-a-partition" [0, 0, 0] "tokens-overlap" "token-of-the-past";
    ReachedIsNotMarkedDown = "reached-is-not-marked-down" [0, 0, 0] "silence-counts-while-confirmed";
    CopiesAreRefused = "copies-are-refused" [0, 0, 0];
    QuietIsBalanced = "quiet-is-balanced" [0, 0, 0] "not-balanced";
    NoWriteIsLost = "no-write-is-lost" [0, 0, 0] "record-lost" "record-stale" "value-from-nowhere";

    // The core level.
    APlanIsMade = "a-plan-is-made" [0, 0, 0];
    CertificatesHold = "certificates-hold" [0, 0, 0];
    OpenStagesHaveHooks = "open-stages-have-hooks" [0, 0, 0];
    OneJobAPartition = "one-job-a-partition" [0, 0, 0];
    ReleasedMeansEnded = "released-means-ended" [0, 0, 0];
    MembersReturn = "members-return" [0, 0, 0];
    OnlyCopiesAreRefused = "only-copies-are-refused" [0, 0, 0];
    PlansAreTold = "plans-are-told" [0, 0, 0];
    AStopIsNoOutage = "a-stop-is-no-outage" [0, 0, 0];
    StoppedNodesAreWaitedFor = "stopped-nodes-are-waited-for" [0, 0, 0];
    TheConcernedAreTold = "the-concerned-are-told" [0, 0, 0];
    MembersKeepTheirCopy = "members-keep-their-copy" [0, 0, 0];
    SourcesAreOthers = "sources-are-others" [0, 0, 0];
    NodesJoinOnce = "nodes-join-once" [0, 0, 0];
    NodesLeaveAfterJoining = "nodes-leave-after-joining" [0, 0, 0];
    RejoinedComesFirst = "rejoined-comes-first" [0, 0, 0];
    LossesAreExplained = "losses-are-explained" [0, 0, 0];
    NewestReplicaSurvives = "newest-replica-survives" [0, 0, 0];
    VerdictsAreTrue = "verdicts-are-true" [0, 0, 0];
    BehindIsNoFurtherBehind = "behind-is-no-further-behind" [0, 0, 0];
    RejectedChangesNothing = "rejected-changes-nothing" [0, 0, 0];
    EventsWithoutGaps = "events-without-gaps" [0, 0, 0];
    OlderBuildsAreRefused = "older-builds-are-refused" [0, 0, 0];
    PlansAreCompareAndSet = "plans-are-compare-and-set" [0, 0, 0];
    PausedWorkRests = "paused-work-rests" [0, 0, 0];
    EpochsFollowTheTopology = "epochs-follow-the-topology" [0, 0, 0];
    EpochsNeverReturn = "epochs-never-return" [0, 0, 0];
    OnlyMovedKeysNotice = "only-moved-keys-notice" [0, 0, 0];
    RevertingRaisesTheEpoch = "reverting-raises-the-epoch" [0, 0, 0];
    CopiesDoNotDrop = "copies-do-not-drop" [0, 0, 0];
    HandoversKeepTheirLimit = "handovers-keep-their-limit" [0, 0, 0];
    WorkEndsBeforeAHandover = "work-ends-before-a-handover" [0, 0, 0];
    AdmissionsAreIdempotent = "admissions-are-idempotent" [0, 0, 0];
    OnlyThePrimaryReports = "only-the-primary-reports" [0, 0, 0];
    ReportsKeepTheMinimum = "reports-keep-the-minimum" [0, 0, 0];
    QuietIsQuiet = "quiet-is-quiet" [0, 0, 0];
    EveryOperationEnds = "every-operation-ends" [0, 0, 0];
    QuietHasALeader = "quiet-has-a-leader" [0, 0, 0];
    EveryNodeIsUp = "every-node-is-up" [0, 0, 0];
    FeaturesAreUsedOnceAllKnowThem = "features-are-used-once-all-know-them" [0, 0, 0];
    IntentsEnd = "intents-end" [0, 0, 0];
    StopsEnd = "stops-end" [0, 0, 0];
    UnhealthyReportsEnd = "unhealthy-reports-end" [0, 0, 0];
    EveryCopyCatchesUp = "every-copy-catches-up" [0, 0, 0];
    EverythingIsPlaced = "everything-is-placed" [0, 0, 0];
    LeaderIsNamedFirst = "leader-is-named-first" [0, 0, 0];
    HeardIsNotMarkedDown = "heard-is-not-marked-down" [0, 0, 0];
    SeenIsNotMarkedDown = "seen-is-not-marked-down" [0, 0, 0];
    ProtectedCopiesNothing = "protected-copies-nothing" [0, 0, 0];
    MovesToDeadNodesAreCancelled = "moves-to-dead-nodes-are-cancelled" [0, 0, 0];
    RaftIdsAreNeverReused = "raft-ids-are-never-reused" [0, 0, 0];
    LateAnswersAreRefused = "late-answers-are-refused" [0, 0, 0];
    OwnersHoldTokens = "owners-hold-tokens" [0, 0, 0];
    AClusterNeverForgets = "a-cluster-never-forgets" [0, 0, 0];
    FoundersAreBacked = "founders-are-backed" [0, 0, 0];
    OneSetOfSeedsMakesOneCluster = "one-set-of-seeds-makes-one-cluster" [0, 0, 0];
    TokensAreUsedUp = "tokens-are-used-up" [0, 0, 0];

    // The balancer, after each seed of the core level.
    BalancerSettles = "balancer-settles" [0, 0, 0];
    FailoverKeepsBalance = "failover-keeps-balance" [0, 0, 0];
    MoveStays = "move-stays" [0, 0, 0];
    SwapHasRoom = "swap-has-room" [0, 0, 0];
    PlanKeepsSteps = "plan-keeps-steps" [0, 0, 0];
    BalancerKeepsBudget = "balancer-keeps-budget" [0, 0, 0];
    FullNodeIsSpared = "full-node-is-spared" [0, 0, 0];

    // The full level, with any application.
    OneLeaderATerm = "one-leader-a-term" [0, 0, 0] "two-leaders";
    OneCluster = "one-cluster" [0, 0, 0] "two-clusters";
    AppliedIsCommitted = "applied-is-committed" [0, 0, 0] "applied-uncommitted" "applied-backwards";
    DecisionsBelongToTheirTerm = "decisions-belong-to-their-term" [0, 0, 0];
    KeysCountAsTheLogSays = "keys-count-as-the-log-says" [0, 0, 0];
    MembersKeepTheirLog = "members-keep-their-log" [0, 0, 0] "member-lost-its-log";
    DisksStayReadable = "disks-stay-readable" [0, 0, 0] "disk-damaged";
    StopsEndInTime = "stops-end-in-time" [0, 0, 0] "stop-takes-too-long";
    LastCopyStays = "last-copy-stays" [0, 0, 0];
    CallsEnd = "calls-end" [0, 0, 0] "call-hangs" "audit-hangs";
    ClusterRecovers = "cluster-recovers" [0, 0, 0] "not-converged" "no-topology";
    HookDelivery = "hook-delivery" [0, 0, 0] "hook-lost" "hook-uncommitted" "hook-overlap" "hook-repeated" "hook-order" "rejoin-late";
    Availability = "availability" [0, 0, 0] "stays-unavailable";
    PlatformProceeds = "platform-proceeds" [0, 0, 0] "platform-stalls";
    LostHistoryIsSetAside = "lost-history-is-set-aside" [0, 0, 0];

    // The applications of the full level.
    Linearizable = "linearizable" [0, 0, 0];
    ReplicasEndEqual = "replicas-end-equal" [0, 0, 0] "replicas-differ" "copy-unreadable";
    RolloutsFailNoWrite = "rollouts-fail-no-write" [0, 0, 0] "write-fails";
    EntityTags = "entity-tags" [0, 0, 0] "etag-lies";
    PortsAreSecured = "ports-are-secured" [0, 0, 0] "plain-port";
    Restores = "restores" [0, 0, 0] "restore-never-ends" "not-restored";
    LossIsShown = "loss-is-shown" [0, 0, 0];
    BuildsAgree = "builds-agree" [0, 0, 0];
    RequestIds = "request-ids" [0, 0, 0] "applied-twice" "increment-lost";
    FinalCounters = "final-counters" [0, 0, 0] "counter-differs";
    FeedOrder = "feed-order" [0, 0, 0] "feed-has-gap" "feeds-differ";
    FeedCatchesUp = "feed-catches-up" [0, 0, 0] "feed-stalls";
    CursorsLast = "cursors-last" [0, 0, 0] "cursor-expires-early";
    Timestamps = "timestamps" [0, 0, 0] "wrong-clock-stamps";
    TimersAreExact = "timers-are-exact" [0, 0, 0] "timer-fires-twice" "timer-fires-early" "alarm-rings-early";
    TimersFire = "timers-fire" [0, 0, 0] "timer-never-fires" "alarm-never-rings";
    OneLockHolder = "one-lock-holder" [0, 0, 0] "holders-overlap" "token-does-not-rise";
    LocksSurviveLoss = "locks-survive-loss" [0, 0, 0];
    LockWaiters = "lock-waiters" [0, 0, 0] "lock-never-ends" "waiter-overtakes" "waiters-stampede";
    WritesResume = "writes-resume" [0, 0, 0] "object-unserved";
}

impl fmt::Display for Checker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
