//! The rows of the bugs that make a default setting lose data. `table` explains them.

use clusterkit_sim::Checker;

use super::row::{Row, full};

pub(super) const TABLE: &[Row] = &[
    full(
        "bootstraps-unheard",
        Checker::OneCluster,
        5,
        "the first node loses its disk, and forms a second cluster",
    )
    .with_scene(
        3,
        "0s default-bootstrap seedless=true\n5s wipe node=1 lasts=3s",
    ),
    full(
        "bootstraps-without-seed",
        Checker::OneCluster,
        5,
        "two of three seeds form a second cluster on empty volumes",
    )
    .with_scene(
        3,
        "0s default-bootstrap seedless=false\n5s crash node=3 unsynced=kept operation=0 \
         lasts=6s\n5s wrong-volume nodes=1,2 lasts=5s",
    ),
    full(
        "gives-up-replica-unasked",
        Checker::LastCopyStays,
        20,
        "a primary continues without the replica that may have its lost writes",
    )
    .with_scene(
        3,
        "2s crash node=1 unsynced=lost operation=0 lasts=1.5s\n3s crash node=2 unsynced=lost \
         operation=0 lasts=0.5s\n3s crash node=3 unsynced=lost operation=0 lasts=12s",
    ),
];
