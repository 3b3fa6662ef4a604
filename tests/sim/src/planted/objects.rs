//! The rows of the bugs in the agent's durable objects. `table` explains them.

use clusterkit_sim::Checker;

use super::row::{Row, objects};
use super::scenes;

pub(super) const TABLE: &[Row] = &[
    objects(
        "object-ignores-condition",
        Checker::Linearizable,
        10,
        "a stale writer overwrites an object",
    ),
    objects(
        "object-forgets-id",
        Checker::RequestIds,
        10,
        "a repeated request counts twice",
    ),
    objects(
        "object-takes-any-repeat",
        Checker::RequestIds,
        10,
        "a deletion with the id of a write is acknowledged",
    ),
    objects(
        "step-forgets-ids",
        Checker::RequestIds,
        10,
        "a request counts twice after a step of all clocks",
    )
    .with_scene(3, scenes::ALL_CLOCKS_STEP),
    objects(
        "alarm-rings-early",
        Checker::TimersAreExact,
        10,
        "an alarm rings before its time",
    ),
    objects(
        "alarm-clears-newer",
        Checker::TimersFire,
        10,
        "an alarm that is set during its hook is lost",
    ),
    objects(
        "alarm-without-strikes",
        Checker::CrashesAreCounted,
        10,
        "one alarm brings the application down for ever",
    ),
    objects(
        "handover-drops-locks",
        Checker::HandoversKeepLocks,
        10,
        "a rollout gives an object to two callers",
    )
    .with_scene(3, scenes::ROLLING_RESTART),
];
