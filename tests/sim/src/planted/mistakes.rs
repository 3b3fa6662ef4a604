//! The rows of the bugs that let a mistake of the application end in wrong data. `table` explains
//! them.

use clusterkit_sim::Checker;

use super::row::{Row, full};

pub(super) const TABLE: &[Row] = &[
    full(
        "verdict-is-always-equal",
        Checker::ReplicasEndEqual,
        5,
        "a follower keeps a state that differs from its primary's",
    )
    .with_scene(3, "1s mistake number=0"),
    full(
        "trigger-is-verdict",
        Checker::ReplicasEndEqual,
        20,
        "a new field in an answer raises the alarm of a divergence",
    )
    .with_scene(
        3,
        "1s mistake number=3\n2s restart node=1 older=false lasts=0.1s\n3s restart node=2 \
         older=false lasts=0.1s",
    ),
    full(
        "failure-keeps-changes",
        Checker::MistakesAreContained,
        5,
        "a panic leaves half of a transfer",
    )
    .with_scene(3, "1s mistake number=1"),
];
