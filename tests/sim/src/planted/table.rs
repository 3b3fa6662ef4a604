//! The bugs that the simulator must find, each with its check and a limit of seeds.
//!
//! `clusterkit_core::planted` documents where each bug is planted. A limit is about ten times the
//! number of seeds that were needed when the row was written. A bug that is found later than that
//! shows that the simulator has become worse at finding it.

use clusterkit_sim::Checker;

use super::row::{Row, core, etcd, full};
use super::{defaults, isolation, mistakes, objects, scenes, status};

/// Returns all rows.
pub(super) fn rows() -> impl Iterator<Item = &'static Row> {
    [
        TABLE,
        objects::TABLE,
        status::TABLE,
        isolation::TABLE,
        mistakes::TABLE,
        defaults::TABLE,
    ]
    .into_iter()
    .flatten()
}

const TABLE: &[Row] = &[
    core(
        "promote-out-of-sync",
        Checker::StateInvariants,
        100,
        "a primary lacks acknowledged writes",
    ),
    core(
        "switch-before-synced",
        Checker::NoWriteIsLost,
        20,
        "a member lacks acknowledged writes",
    ),
    core(
        "forget-plan",
        Checker::PlansAreTold,
        500,
        "a new leader does not continue the current plan",
    ),
    core(
        "reuse-raft-id",
        Checker::RaftIdsAreNeverReused,
        50,
        "two disks share one internal id",
    ),
    core(
        "accept-late-answer",
        Checker::LateAnswersAreRefused,
        500,
        "a response to an earlier stage is accepted",
    )
    .with_known_seed(136),
    core(
        "never-revert",
        Checker::MovesToDeadNodesAreCancelled,
        200,
        "a move to a dead target is never cancelled",
    ),
    core(
        "revert-raises-epoch",
        Checker::OnlyMovedKeysNotice,
        100,
        "a cancelled move ends the work of the primary",
    ),
    core(
        "release-before-switch",
        Checker::MembersKeepTheirCopy,
        20,
        "a member is told too early to delete its replica",
    ),
    core(
        "skip-event-on-resume",
        Checker::EveryOperationEnds,
        20,
        "a node misses an event",
    ),
    core(
        "forget-dropped-stages",
        Checker::OpenStagesHaveHooks,
        100,
        "a stage waits for a node that never heard of it",
    ),
    core(
        "plan-on-any-epoch",
        Checker::PlansAreCompareAndSet,
        50,
        "a plan made for another topology is accepted",
    ),
    core(
        "copy-while-protected",
        Checker::ProtectedCopiesNothing,
        50,
        "transfers start while too many nodes are down",
    )
    .with_scene(5, scenes::TWO_STAY_DOWN),
    core(
        "max-down-off-by-one",
        Checker::ProtectedCopiesNothing,
        50,
        "transfers start while one node too many is down",
    )
    .with_scene(5, scenes::TWO_STAY_DOWN),
    core(
        "ignore-pause",
        Checker::PausedWorkRests,
        500,
        "work starts that the operator has paused",
    )
    .with_known_seed(132),
    core(
        "epoch-stands-still",
        Checker::EpochsFollowTheTopology,
        20,
        "the topology changes without a new epoch",
    ),
    core(
        "apply-depends-on-process",
        Checker::ReplicasAgree,
        100,
        "nodes compute different states from the same log",
    ),
    core(
        "rejoin-is-current",
        Checker::VerdictsAreTrue,
        50,
        "a replica that lacks writes is treated as in sync",
    ),
    core(
        "failover-keeps-epoch",
        Checker::OnePrimaryAnEpoch,
        20,
        "a partition has two primaries in one epoch",
    ),
    core(
        "mark-down-the-heard",
        Checker::HeardIsNotMarkedDown,
        20,
        "a node that sent a heartbeat within its lease is marked down",
    )
    .with_scene(3, scenes::LOSSY_NETWORK),
    core(
        "mark-down-despite-sighting",
        Checker::SeenIsNotMarkedDown,
        200,
        "a node is marked down that other members still reach",
    ),
    core(
        "count-unconfirmed-silence",
        Checker::ReachedIsNotMarkedDown,
        500,
        "a leader that was cut off marks healthy nodes down",
    ),
    core(
        "skip-lease-wait",
        Checker::OneTokenAPartition,
        500,
        "two processes hold a token of one partition",
    ),
    core(
        "renew-after-expiry",
        Checker::OneTokenAPartition,
        200,
        "two processes hold a token of one partition",
    ),
    core(
        "forget-margin",
        Checker::OneTokenAPartition,
        500,
        "two processes hold a token of one partition",
    ),
    core(
        "grant-on-deposed-leader",
        Checker::OneTokenAPartition,
        200,
        "two processes hold a token of one partition",
    ),
    core(
        "ignore-fence",
        Checker::OneJobAPartition,
        50,
        "two processes hold a token of one partition",
    ),
    core(
        "release-before-work-ends",
        Checker::ReleasedMeansEnded,
        20,
        "two jobs of one partition run at the same time",
    ),
    core(
        "release-by-present-epoch",
        Checker::ReleasedMeansEnded,
        500,
        "two jobs of one partition run at the same time",
    ),
    core(
        "admission-outlives-primary",
        Checker::NoWriteIsLost,
        500,
        "a member lacks acknowledged writes",
    ),
    core(
        "former-primary-reports",
        Checker::OnlyThePrimaryReports,
        1_500,
        "a replica that has every write stops counting",
    )
    .with_known_seed(197),
    core(
        "report-ignores-minimum",
        Checker::ReportsKeepTheMinimum,
        500,
        "a partition takes no writes although its replicas are complete",
    ),
    core(
        "handover-forgets-limit",
        Checker::HandoversKeepTheirLimit,
        200,
        "a primary keeps its role for longer than allowed",
    ),
    core(
        "run-copies",
        Checker::CopiesAreRefused,
        500,
        "two processes run as the same member",
    ),
    core(
        "proof-from-copy",
        Checker::HeardIsNotMarkedDown,
        1_000,
        "a running process loses its lease to a copy of its directory",
    ),
    core(
        "proof-from-other-boot",
        Checker::HeardIsNotMarkedDown,
        1_000,
        "a running process loses its lease to another machine",
    ),
    core(
        "forget-backers",
        Checker::FoundersAreBacked,
        500,
        "a node bootstraps a second cluster on its own",
    ),
    full(
        "decision-outlives-term",
        Checker::DecisionsBelongToTheirTerm,
        20,
        "a decision of the previous leader is committed",
    )
    .with_scene(5, scenes::CUT_OFF_WHILE_DECIDING),
    core(
        "believe-late-goodbye",
        Checker::EveryNodeIsUp,
        500,
        "a process that has just started is marked down",
    ),
    core(
        "missing-store-is-current",
        Checker::VerdictsAreTrue,
        300,
        "a node with a lost store counts as an in-sync replica",
    ),
    full(
        "skip-fsync",
        Checker::DisksStayReadable,
        100,
        "a power failure loses the Raft log",
    )
    .with_known_seed(12),
    full(
        "ack-before-fsync",
        Checker::MembersKeepTheirLog,
        100,
        "the node acknowledges log entries that are not durable",
    )
    .with_known_seed(5),
    full(
        "apply-uncommitted",
        Checker::AppliedIsCommitted,
        20,
        "a node applies entries that are not committed",
    ),
    full(
        "stale-read",
        Checker::Linearizable,
        100,
        "a read after the barrier misses acknowledged writes",
    )
    .with_known_seed(4),
    etcd(
        "replace-last-holder",
        Checker::LastCopyStays,
        300,
        "empty nodes expel those with the data",
    )
    .with_known_seed(1),
    etcd(
        "ignore-etcd-id",
        Checker::ReplicasAgree,
        200,
        "a fork of etcd gets a leader of its own",
    ),
    full(
        "replace-last-holder",
        Checker::LastCopyStays,
        10,
        "empty nodes expel those with the data",
    )
    .with_scene(7, scenes::EMPTY_VOLUMES),
    etcd(
        "forget-quorum-writes",
        Checker::LastCopyStays,
        20,
        "empty nodes expel the majority that has the last writes",
    )
    .with_scene(3, scenes::EMPTY_VOLUMES_AFTER_QUORUM),
    full(
        "lease-length-is-local",
        Checker::OneTokenAPartition,
        30,
        "two processes hold a token of one partition",
    )
    .with_scene(3, scenes::ISOLATED_WITH_OTHER_PROFILE)
    .with_known_seed(3),
    full(
        "trust-raft-wal-end",
        Checker::ReplicasAgree,
        500,
        "a leader lacks committed entries",
    )
    .with_known_seed(10),
    full(
        "trust-replica-wal-end",
        Checker::RequestIds,
        500,
        "intact replicas drop acknowledged writes",
    )
    .with_known_seed(7),
    full(
        "trust-own-clock",
        Checker::Timestamps,
        300,
        "timers fire a day early or late",
    ),
    full(
        "ignore-fork",
        Checker::LostHistoryIsSetAside,
        500,
        "writes that a restored majority lacks are deleted",
    )
    .with_known_seed(148),
    full(
        "skip-unreadable-entry",
        Checker::ReplicasEndEqual,
        200,
        "a rolling upgrade of the application loses writes",
    )
    .with_known_seed(46),
    full(
        "no-time-to-connect",
        Checker::Availability,
        500,
        "after one lost connection, no quorum confirms the leader",
    )
    .with_known_seed(243),
    Row {
        scene: Some((3, "1.2s platform ephemeral=true")),
        ..full(
            "move-fails-guard",
            Checker::RolloutsFailNoWrite,
            20,
            "a write fails in a rollout",
        )
        .with_known_seed(6)
    },
    Row {
        scene: Some((5, "1.2s platform ephemeral=true")),
        ..full(
            "stop-while-leaving",
            Checker::PlatformProceeds,
            10,
            "a scale-in loses partitions",
        )
    },
    full(
        "last-copy-stops",
        Checker::PlatformProceeds,
        10,
        "deleting all pods loses all data",
    )
    .with_scene(3, "1.2s platform ephemeral=true"),
    full(
        "leaver-cannot-return",
        Checker::PlatformProceeds,
        50,
        "a pod crashes at every start after a scale-in",
    )
    .with_scene(5, "1.2s platform ephemeral=false")
    .with_known_seed(15),
    full(
        "halted-keeps-data",
        Checker::PlatformProceeds,
        20,
        "the good build cannot heal a bad rollout",
    )
    .with_scene(3, scenes::RELEASES),
    full(
        "misread-value",
        Checker::BuildsAgree,
        30,
        "an old build changes acknowledged values",
    )
    .with_scene(3, scenes::RELEASES),
    full(
        "halt-blocks-copy",
        Checker::CallsEnd,
        50,
        "a rollout cannot end after a disk was lost",
    )
    .with_scene(3, scenes::WIPE_DURING_ROLLOUT),
    full(
        "two-bootstraps",
        Checker::OneCluster,
        20,
        "one cluster becomes two",
    ),
    full(
        "reuse-raft-id",
        Checker::PlatformProceeds,
        100,
        "two disks share one internal id",
    )
    .with_known_seed(26),
    full(
        "skip-event-on-resume",
        Checker::HookDelivery,
        20,
        "a hook never receives an event",
    ),
    full(
        "quorum-off-by-one",
        Checker::MembersKeepTheirLog,
        100,
        "two quorums need not share a voter",
    )
    .with_scene(3, scenes::RESTARTS_OF_ALL)
    .with_known_seed(37),
    full(
        "etag-never-changes",
        Checker::EntityTags,
        10,
        "clients never receive a new topology",
    ),
    full(
        "ack-before-copies",
        Checker::LastCopyStays,
        20,
        "acknowledged records are lost",
    ),
    full(
        "check-token-before-read",
        Checker::OneTokenAPartition,
        50,
        "a deposed primary still proves its ownership",
    )
    .with_known_seed(4),
    full(
        "accept-removed-key",
        Checker::KeysCountAsTheLogSays,
        100,
        "a removed member gets into a secured cluster",
    )
    .with_known_seed(26),
    full(
        "refuse-newer-member",
        Checker::ClusterRecovers,
        100,
        "a node that is behind refuses a leader that joined meanwhile",
    ),
    core(
        "prefer-live-replica",
        Checker::NewestReplicaSurvives,
        10_000,
        "a stale replica overwrites one with acknowledged writes",
    )
    .with_known_seed(6),
    full(
        "prefer-live-replica",
        Checker::NoWriteIsLost,
        60,
        "a stale replica overwrites one with acknowledged writes",
    )
    .with_scene(5, scenes::CASCADE)
    .with_known_seed(6),
    etcd(
        "commit-below-minimum",
        Checker::CursorsLast,
        20,
        "one lost disk undoes a write that was read",
    )
    .with_scene(3, scenes::LAST_REPLICA_IS_LOST),
    full(
        "trust-stored-records",
        Checker::ReplicasEndEqual,
        500,
        "a damaged record is served",
    )
    .with_known_seed(50)
    .with_scene(3, scenes::FLIPPED_BITS),
    full(
        "scan-skips-buffer",
        Checker::NoWriteIsLost,
        60,
        "a snapshot lacks the newest writes",
    ),
    full(
        "flush-drops-deletes",
        Checker::NoWriteIsLost,
        20,
        "a deleted record comes back",
    )
    .with_scene(1, scenes::FLUSHES),
    full(
        "store-panic-is-skipped",
        Checker::ReplicasEndEqual,
        500,
        "a damaged replica skips writes and stays in sync",
    )
    .with_known_seed(50)
    .with_scene(3, scenes::FLIPPED_BITS),
    full(
        "stranded-replica-stays",
        Checker::ClusterRecovers,
        1_000,
        "a restore never ends",
    )
    .with_known_seed(36)
    .with_scene(3, scenes::RESET_DURING_RESTORE),
    full(
        "ignore-ids-in-flight",
        Checker::RequestIds,
        20,
        "a write with a request id is applied twice",
    ),
    full(
        "forget-open-commands",
        Checker::TypedCommands,
        60,
        "the retry of a typed command is applied again",
    )
    .with_scene(3, scenes::CRASHES_BEFORE_REPLIES),
    full(
        "feed-skips-evicted",
        Checker::FeedOrder,
        100,
        "a change feed has a gap",
    ),
    full(
        "timer-fires-early",
        Checker::TimersAreExact,
        20,
        "a timer fires before its time",
    ),
    full(
        "timer-ignores-log",
        Checker::TimersAreExact,
        100,
        "a timer fires twice, or after it was moved",
    ),
    full(
        "lock-token-repeats",
        Checker::OneLockHolder,
        20,
        "two grants have the same fencing token",
    ),
    full(
        "lock-ignores-renewal",
        Checker::OneLockHolder,
        20,
        "two clients hold a lock",
    )
    .with_known_seed(7),
    full(
        "split-keeps-wrong-keys",
        Checker::Restores,
        100,
        "a restore into more partitions loses keys",
    )
    .with_known_seed(22),
    core(
        "balancer-overshoots",
        Checker::BalancerSettles,
        50,
        "primaries move for ever under constant load",
    ),
    core(
        "balancer-ignores-budget",
        Checker::BalancerKeepsBudget,
        500,
        "one round interrupts too many partitions of a node",
    ),
    core(
        "plan-undoes-balancer",
        Checker::FailoverKeepsBalance,
        50,
        "a plan hands the balancer's primaries back",
    ),
    core(
        "swap-is-one-way",
        Checker::PlanKeepsSteps,
        100,
        "a plan moves a swapped replica back",
    ),
    core(
        "swap-ignores-disks",
        Checker::SwapHasRoom,
        200,
        "a swap fills a disk",
    ),
    core(
        "plan-fills-full-node",
        Checker::FullNodeIsSpared,
        200,
        "a repair fills a disk while another has room",
    ),
    full(
        "certify-strangers",
        Checker::KeysCountAsTheLogSays,
        50,
        "an unknown key is accepted as a member",
    ),
    core(
        "forget-token-uses",
        Checker::TokensAreUsedUp,
        500,
        "more nodes join with a token than it allows",
    ),
    full(
        "hide-alarms",
        Checker::LossIsShown,
        20,
        "writes are lost without an alarm",
    )
    .with_scene(1, scenes::ONLY_STORE_IS_LOST),
    full(
        "no-lock-grace",
        Checker::LocksSurviveLoss,
        100,
        "a lock that was lost with its partition has two holders",
    )
    .with_scene(1, scenes::ONLY_STORE_IS_LOST),
    full(
        "refuse-values",
        Checker::WritesResume,
        10,
        "a healthy cluster takes no writes",
    ),
    full(
        "successor-is-unheard",
        Checker::QuorumServes,
        10,
        "the leader changes without end",
    )
    .with_scene(3, scenes::HANDED_OVER_TO_DEAD),
    full(
        "eligible-stays-behind",
        Checker::QuorumServes,
        10,
        "nodes with every write serve nothing",
    )
    .with_scene(3, scenes::STOPS_IN_TURN),
    full(
        "await-replica-forever",
        Checker::QuorumServes,
        10,
        "an intact replica never serves",
    )
    .with_scene(3, scenes::POWER_FAILS_WHILE_BEHIND),
    full(
        "down-node-is-not-sighted",
        Checker::QuorumServes,
        20,
        "a restarted node stays down behind a broken link",
    )
    .with_scene(3, scenes::RESTART_BEHIND_A_CUT),
    full(
        "forward-without-relay",
        Checker::QuorumServes,
        10,
        "one broken link fails writes",
    )
    .with_scene(3, scenes::LINK_STAYS_BROKEN),
    full(
        "evict-below-minimum",
        Checker::LastCopyStays,
        10,
        "writes are acknowledged on one disk",
    )
    .with_scene(3, scenes::CRASH_AFTER_DRAIN),
    full(
        "ignore-primary-zones",
        Checker::PrimariesKeepTheirZone,
        10,
        "primaries stay far from their users",
    )
    .with_scene(3, scenes::ONE_PREFERRED_NODE),
    full(
        "quorum-loss-is-silent",
        Checker::LossIsShown,
        100,
        "quorum writes are lost without an alarm",
    )
    .with_scene(3, scenes::MAJORITY_LOSES_ITS_STORES),
    full(
        "heartbeat-timeout-is-fixed",
        Checker::SlowNodeIsBypassed,
        10,
        "a leader with a slow network stops the cluster",
    )
    .with_scene(3, scenes::SLOW_NODE),
    full(
        "slow-node-is-awaited",
        Checker::SlowNodeIsBypassed,
        10,
        "one slow node delays all writes",
    )
    .with_scene(3, scenes::SLOW_NODE),
    full(
        "bypass-ignores-failures",
        Checker::QuorumServes,
        10,
        "a slow node and a dead one stop all writes",
    )
    .with_scene(3, scenes::CRASH_BESIDE_SLOW_NODE),
    full(
        "slowness-ignores-peers",
        Checker::FastNodesStay,
        10,
        "a slow network costs one node its roles",
    )
    .with_scene(3, scenes::SLOW_NETWORK),
    full(
        "slow-node-never-returns",
        Checker::ClusterRecovers,
        10,
        "a node that was slow once never serves again",
    )
    .with_scene(3, scenes::SLOW_NODE),
    core(
        "lease-ignores-slew",
        Checker::OneTokenAPartition,
        2_000,
        "two owners while a clock is slewed",
    ),
];

#[cfg(test)]
mod tests {
    use clusterkit_core::planted::Bug;

    use super::rows;

    #[test]
    fn every_bug_that_can_be_planted_is_in_the_table() {
        for bug in Bug::SIMULATED {
            let row = rows().find(|row| row.name == bug.name());
            assert!(row.is_some(), "{}", bug.name());
        }
    }
}
