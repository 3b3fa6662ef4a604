//! [`Checker`]: the list of all checks, each with its name, its floors (the minimum pass rates) and
//! the rules whose violations it reports.

use std::fmt;

macro_rules! checkers {
    ($($checker:ident = $name:literal $floors:tt $($rule:literal)*;)*) => {
        /// A check of the simulator.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Checker {
            $(#[doc = concat!("The check `", $name, "`.")] $checker,)*
        }

        impl Checker {
            /// Every check.
            pub const ALL: &'static [Self] = &[$(Self::$checker,)*];

            /// Returns the name of the check, as it appears in violations and in the coverage
            /// table.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$checker => $name,)*
                }
            }

            /// Returns the minimum number of runs, out of a thousand random runs, in which the
            /// check must pass. The three values are for the core level, for `kv`, and for the
            /// objects.
            pub const fn floors(self) -> [u64; 3] {
                match self {
                    $(Self::$checker => $floors,)*
                }
            }

            /// Returns the check that is named `rule`, or that reports violations of `rule`.
            pub fn of(rule: &str) -> Option<Self> {
                match rule {
                    $($name $(| $rule)* => Some(Self::$checker),)*
                    _ => None,
                }
            }
        }
    };
}

// A floor is about half of the pass rate that a batch prints, or four fifths of that rate for a
// check that most runs reach. It is 0 where the check does not apply.
checkers! {
    // Both levels.
    NothingPanics = "nothing-panics" [800, 800, 800] "processes-live" "audit-panics";
    SkipsAreJustified = "skips-are-justified" [0, 0, 0];
    StateInvariants = "state-invariants" [800, 800, 800] "invariant";
    ReplicasAgree = "replicas-agree" [800, 750, 750] "states-differ";
    FeatureLevelsNeverFall = "feature-levels-never-fall" [800, 800, 800] "feature-level-fell";
    OnePrimaryAnEpoch = "one-primary-an-epoch" [800, 800, 800] "two-primaries";
    OneTokenAPartition =
        "one-token-a-partition" [750, 750, 750] "tokens-overlap" "token-of-the-past";
    ReachedIsNotMarkedDown =
        "reached-is-not-marked-down" [80, 100, 100] "silence-counts-while-confirmed";
    CopiesAreRefused = "copies-are-refused" [6, 2, 2];
    QuietIsBalanced = "quiet-is-balanced" [800, 400, 0] "not-balanced";
    NoWriteIsLost =
        "no-write-is-lost" [800, 400, 0] "record-lost" "record-stale" "value-from-nowhere";

    // The core level.
    APlanIsMade = "a-plan-is-made" [800, 0, 0];
    CertificatesHold = "certificates-hold" [800, 0, 0];
    OpenStagesHaveHooks = "open-stages-have-hooks" [80, 0, 0];
    OneJobAPartition = "one-job-a-partition" [750, 0, 0];
    ReleasedMeansEnded = "released-means-ended" [750, 0, 0];
    MembersReturn = "members-return" [250, 0, 0];
    OnlyCopiesAreRefused = "only-copies-are-refused" [1, 0, 0];
    PlansAreTold = "plans-are-told" [800, 0, 0];
    AStopIsNoOutage = "a-stop-is-no-outage" [100, 0, 0];
    StoppedNodesAreWaitedFor = "stopped-nodes-are-waited-for" [150, 0, 0];
    EarlyEvictionsHelp = "early-evictions-help" [110, 0, 0];
    TheConcernedAreTold = "the-concerned-are-told" [800, 0, 0];
    MembersKeepTheirCopy = "members-keep-their-copy" [300, 0, 0];
    SourcesAreOthers = "sources-are-others" [800, 0, 0];
    NodesJoinOnce = "nodes-join-once" [800, 0, 0];
    NodesLeaveAfterJoining = "nodes-leave-after-joining" [400, 0, 0];
    RejoinedComesFirst = "rejoined-comes-first" [350, 0, 0];
    LossesAreExplained = "losses-are-explained" [20, 0, 0];
    NewestReplicaSurvives = "newest-replica-survives" [1, 0, 0];
    VerdictsAreTrue = "verdicts-are-true" [350, 0, 0];
    BehindIsNoFurtherBehind = "behind-is-no-further-behind" [350, 0, 0];
    RejectedChangesNothing = "rejected-changes-nothing" [200, 0, 0];
    EventsWithoutGaps = "events-without-gaps" [800, 0, 0];
    OlderBuildsAreRefused = "older-builds-are-refused" [800, 0, 0];
    PlansAreCompareAndSet = "plans-are-compare-and-set" [800, 0, 0];
    PausedWorkRests = "paused-work-rests" [2, 0, 0];
    EpochsFollowTheTopology = "epochs-follow-the-topology" [800, 0, 0];
    EpochsNeverReturn = "epochs-never-return" [800, 0, 0];
    OnlyMovedKeysNotice = "only-moved-keys-notice" [400, 0, 0];
    CopiesDoNotDrop = "copies-do-not-drop" [800, 0, 0];
    HandoversKeepTheirLimit = "handovers-keep-their-limit" [250, 0, 0];
    WorkEndsBeforeAHandover = "work-ends-before-a-handover" [300, 0, 0];
    AdmissionsAreIdempotent = "admissions-are-idempotent" [100, 0, 0];
    OnlyThePrimaryReports = "only-the-primary-reports" [60, 0, 0];
    ReportsKeepTheMinimum = "reports-keep-the-minimum" [60, 0, 0];
    QuietIsQuiet = "quiet-is-quiet" [800, 0, 0];
    EveryOperationEnds = "every-operation-ends" [800, 0, 0];
    QuietHasALeader = "quiet-has-a-leader" [800, 0, 0];
    EveryNodeIsUp = "every-node-is-up" [800, 0, 0];
    FeaturesAreUsedOnceAllKnowThem = "features-are-used-once-all-know-them" [800, 0, 0];
    IntentsEnd = "intents-end" [800, 0, 0];
    StopsEnd = "stops-end" [800, 0, 0];
    UnhealthyReportsEnd = "unhealthy-reports-end" [800, 0, 0];
    EveryCopyCatchesUp = "every-copy-catches-up" [800, 0, 0];
    EverythingIsPlaced = "everything-is-placed" [800, 0, 0];
    LeaderIsNamedFirst = "leader-is-named-first" [800, 0, 0];
    HeardIsNotMarkedDown = "heard-is-not-marked-down" [250, 0, 0];
    SeenIsNotMarkedDown = "seen-is-not-marked-down" [100, 0, 0];
    ProtectedCopiesNothing = "protected-copies-nothing" [400, 0, 0];
    MovesToDeadNodesAreCancelled = "moves-to-dead-nodes-are-cancelled" [350, 0, 0];
    RaftIdsAreNeverReused = "raft-ids-are-never-reused" [800, 0, 0];
    LateAnswersAreRefused = "late-answers-are-refused" [700, 0, 0];
    OwnersHoldTokens = "owners-hold-tokens" [800, 0, 0];
    AClusterNeverForgets = "a-cluster-never-forgets" [800, 0, 0];
    FoundersAreBacked = "founders-are-backed" [800, 0, 0];
    OneSetOfSeedsMakesOneCluster = "one-set-of-seeds-makes-one-cluster" [800, 0, 0];
    TokensAreUsedUp = "tokens-are-used-up" [100, 0, 0];

    // The balancer, after each seed of the core level.
    BalancerSettles = "balancer-settles" [800, 0, 0];
    FailoverKeepsBalance = "failover-keeps-balance" [150, 0, 0];
    MoveStays = "move-stays" [250, 0, 0];
    SwapHasRoom = "swap-has-room" [150, 0, 0];
    PlanKeepsSteps = "plan-keeps-steps" [350, 0, 0];
    BalancerKeepsBudget = "balancer-keeps-budget" [350, 0, 0];
    FullNodeIsSpared = "full-node-is-spared" [150, 0, 0];

    // The full level, with any application.
    OneLeaderATerm = "one-leader-a-term" [0, 800, 800] "two-leaders";
    OneCluster = "one-cluster" [0, 800, 800] "two-clusters";
    // This check applies only to Raft. etcd notifies every node of a commit, and some nodes before
    // the leader.
    AppliedIsCommitted =
        "applied-is-committed" [0, 500, 500] "applied-uncommitted" "applied-backwards";
    DecisionsBelongToTheirTerm = "decisions-belong-to-their-term" [0, 200, 200];
    KeysCountAsTheLogSays = "keys-count-as-the-log-says" [0, 100, 100];
    MembersKeepTheirLog = "members-keep-their-log" [0, 300, 300] "member-lost-its-log";
    DisksStayReadable = "disks-stay-readable" [0, 300, 300] "disk-damaged";
    StopsEndInTime = "stops-end-in-time" [0, 100, 100] "stop-takes-too-long";
    LastCopyStays = "last-copy-stays" [0, 400, 400];
    CallsEnd = "calls-end" [0, 750, 750] "call-hangs" "audit-hangs";
    ClusterRecovers = "cluster-recovers" [0, 750, 750] "not-converged" "no-topology";
    HookDelivery = "hook-delivery" [0, 750, 750] "hook-lost" "hook-uncommitted" "hook-overlap"
        "hook-repeated" "hook-order" "rejoin-late";
    Availability = "availability" [0, 50, 50] "stays-unavailable";
    QuorumServes = "quorum-serves" [0, 80, 0];
    FaultsStayLocal = "faults-stay-local" [0, 40, 0] "move-waits" "memory-exceeded";
    LostDirectoryIsShown = "lost-directory-is-shown" [0, 8, 0];
    BallastIsSpent = "ballast-is-spent" [0, 0, 0];
    StatusShowsFailures = "status-shows-failures" [0, 5, 0];
    AnswersAgree = "answers-agree" [0, 900, 900];
    AllowedStopKeepsWrites = "allowed-stop-keeps-writes" [0, 400, 400];
    WarningsEnd = "warnings-end" [0, 700, 700];
    PrimariesKeepTheirZone = "primaries-keep-their-zone" [0, 30, 30];
    SlowNodeIsBypassed = "slow-node-is-bypassed" [0, 20, 0];
    FastNodesStay = "fast-nodes-stay" [0, 30, 0];
    PlatformProceeds = "platform-proceeds" [0, 50, 50] "platform-stalls";
    LostHistoryIsSetAside = "lost-history-is-set-aside" [0, 10, 0];

    // The applications of the full level.
    Linearizable = "linearizable" [0, 400, 400];
    ReplicasEndEqual =
        "replicas-end-equal" [0, 750, 750] "replicas-differ" "copy-unreadable" "divergence";
    RolloutsFailNoWrite = "rollouts-fail-no-write" [0, 30, 0] "write-fails";
    EntityTags = "entity-tags" [0, 400, 0] "etag-lies";
    PortsAreSecured = "ports-are-secured" [0, 100, 0] "plain-port";
    Restores = "restores" [0, 90, 0] "restore-never-ends" "not-restored";
    LossIsShown = "loss-is-shown" [0, 10, 5];
    BuildsAgree = "builds-agree" [0, 30, 0];
    MistakesAreContained = "mistakes-are-contained" [0, 15, 0] "half-applied" "transfer-lost";
    RequestIds = "request-ids" [0, 400, 400] "applied-twice" "increment-lost";
    TypedCommands = "typed-commands" [0, 200,
        0] "command-applied-twice" "command-lost" "list-out-of-order" "command-refused";
    FinalCounters = "final-counters" [0, 300, 300] "counter-differs";
    FeedOrder = "feed-order" [0, 400, 0] "feed-has-gap" "feeds-differ";
    FeedCatchesUp = "feed-catches-up" [0, 250, 0] "feed-stalls";
    CursorsLast = "cursors-last" [0, 250, 0] "cursor-expires-early";
    Timestamps = "timestamps" [0, 400, 0] "wrong-clock-stamps";
    TimersAreExact = "timers-are-exact" [0, 400,
        400] "timer-fires-twice" "timer-fires-early" "alarm-rings-early";
    TimersFire = "timers-fire" [0, 250, 250] "timer-never-fires" "alarm-never-rings";
    CrashesAreCounted = "crashes-are-counted" [0, 0, 100] "alarm-never-parks";
    HandoversKeepLocks = "handovers-keep-locks" [0, 0, 100] "blocks-overlap";
    OneLockHolder = "one-lock-holder" [0, 400, 0] "holders-overlap" "token-does-not-rise";
    LocksSurviveLoss = "locks-survive-loss" [0, 20, 0];
    LockWaiters =
        "lock-waiters" [0, 400, 0] "lock-never-ends" "waiter-overtakes" "waiters-stampede";
    WritesResume = "writes-resume" [0, 400, 400] "object-unserved";
}

impl fmt::Display for Checker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
