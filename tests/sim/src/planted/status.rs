//! The rows of the bugs in what a node reports about its cluster. `table` explains them.

use clusterkit_sim::Checker;

use super::row::{Row, full};
use super::scenes;

pub(super) const TABLE: &[Row] = &[
    full(
        "stop-counts-full-disks",
        Checker::AllowedStopKeepsWrites,
        50,
        "a stop beside a full disk ends all writes",
    )
    .with_scene(3, scenes::ONE_FULL_DISK),
    full(
        "may-fail-counts-full-disks",
        Checker::AnswersAgree,
        50,
        "a node may fail, but may not stop",
    )
    .with_scene(3, scenes::ONE_FULL_DISK),
    full(
        "health-ignores-findings",
        Checker::AnswersAgree,
        10,
        "a cluster without a quorum is called healthy",
    ),
    full(
        "status-ignores-requests",
        Checker::StatusShowsFailures,
        10,
        "a healthy cluster fails writes",
    )
    .with_scene(3, scenes::LINK_STAYS_BROKEN),
    full(
        "notice-stays",
        Checker::WarningsEnd,
        10,
        "the status names a repaired link",
    )
    .with_scene(3, scenes::LINK_STAYS_BROKEN),
];
