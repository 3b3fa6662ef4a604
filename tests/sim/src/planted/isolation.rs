//! The rows of the bugs that let the fault of one node, task or directory spread. `table` explains
//! them.

use clusterkit_sim::Checker;

use super::row::{Row, core, full};

const FULL_DISK_THROUGH_A_JOIN: &str = "\
    2s full-disk node=3 lasts=3s\n4s join node=4\n4.002s stay\n";

const PEER_STAYS_AWAY: &str = "\
    0s memory-limit bytes=16384\n2s crash node=3 unsynced=kept operation=0 lasts=3s\n4s stay\n";

/// The policy limits moves to 1 MB/s, and the grace period is 20 s.
const GRACE_PERIOD_UNDER_LOAD: &str = "\
    0.8s policy quorum=false zones=true\n1.2s platform ephemeral=true\n1.2s bulk megabytes=24\n";

const FULL_BUFFER: &str = "1.2s bulk megabytes=12\n";

/// With so little memory, the nodes compact their WALs while the clients write.
const CRASHES_AFTER_COMPACTIONS: &str = "\
    0s memory-limit bytes=16384\n1s slow-disk node=3 extra=0.02s lasts=6s\n3s crash node=3 \
                                         unsynced=kept operation=0 lasts=0.1s\n5s crash node=3 \
                                         unsynced=kept operation=0 lasts=0.1s\n7s crash node=3 \
                                         unsynced=kept operation=0 lasts=0.1s\n";

/// The node returns about when the heartbeat timeout of its previous process expires.
const RETURNS_AT_THE_TIMEOUT: &str = "\
    0s default-profile\n3s crash node=3 unsynced=kept operation=0 lasts=0.9s\n7s crash node=3 \
                                      unsynced=kept operation=0 lasts=0.95s\n11s crash node=3 \
                                      unsynced=kept operation=0 lasts=1s\n";

pub(super) const TABLE: &[Row] = &[
    core(
        "evict-without-spare",
        Checker::EarlyEvictionsHelp,
        1_000,
        "a node that starts a second late copies all its data again",
    ),
    full(
        "announced-is-silent",
        Checker::ReachedIsNotMarkedDown,
        100,
        "a node is marked down just after its return",
    )
    .with_scene(3, RETURNS_AT_THE_TIMEOUT),
    full(
        "late-tail-is-lost",
        Checker::ClusterRecovers,
        200,
        "a node refuses its own store after a crash",
    )
    .with_scene(3, CRASHES_AFTER_COMPACTIONS)
    .with_known_seed(33),
    full(
        "sick-node-stops-moves",
        Checker::FaultsStayLocal,
        20,
        "a new node gets no data beside a full disk",
    )
    .with_scene(3, FULL_DISK_THROUGH_A_JOIN),
    full(
        "tails-ignore-budget",
        Checker::FaultsStayLocal,
        20,
        "a node exceeds its memory while a peer is away",
    )
    .with_scene(3, PEER_STAYS_AWAY),
    full(
        "dead-task-is-ignored",
        Checker::ClusterRecovers,
        20,
        "a node runs without its driver",
    )
    .with_scene(3, "2s task-dies node=2 task=0\n"),
    full(
        "directory-is-not-checked",
        Checker::LostDirectoryIsShown,
        20,
        "a node without its files is healthy",
    )
    .with_scene(3, "2s delete-directory node=2 lasts=7s\n"),
    full(
        "refusal-is-forgotten",
        Checker::CopiesAreRefused,
        20,
        "a copy replaces its original at a restart",
    )
    .with_scene(3, "2s copy-directory node=2 down=false lasts=3s\n"),
    full(
        "size-zero-stops",
        Checker::PlatformProceeds,
        30,
        "a release by Argo Rollouts loses partitions",
    )
    .with_scene(5, "1.2s platform ephemeral=true"),
    full(
        "deadline-is-paced",
        Checker::PlatformProceeds,
        10,
        "a scale-in misses its grace period",
    )
    .with_scene(3, GRACE_PERIOD_UNDER_LOAD),
    full(
        "spent-ballast-returns",
        Checker::BallastIsSpent,
        30,
        "new ballast takes the space of a flush",
    )
    .with_scene(3, FULL_BUFFER)
    .with_known_seed(6),
    full(
        "idle-node-hides-ballast",
        Checker::BallastIsSpent,
        30,
        "an idle node does not show that it lives on its reserve",
    )
    .with_scene(3, FULL_BUFFER)
    .with_known_seed(6),
];
