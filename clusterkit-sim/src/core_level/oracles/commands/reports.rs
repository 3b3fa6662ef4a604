//! Checks what a primary's report of unreachable replicas may change.

use clusterkit_core::command::Command;

use crate::core_level::oracles::facts::Step;
use crate::core_level::oracles::violation::{Check, ensure};

pub(super) fn check(step: &Step<'_>) -> Check {
    let Command::Lagging {
        reporter,
        copies,
        lost: false,
        ..
    } = step.command
    else {
        return Ok(());
    };
    let (before, after) = (step.before, step.after);
    for &(id, epoch, node) in copies {
        let Some((old, new)) = before.partition(id).zip(after.partition(id)) else {
            continue;
        };
        if !old.is_in_sync(node) || new.is_in_sync(node) {
            continue;
        }
        ensure(
            (old.primary, old.epoch) == (Some(*reporter), epoch),
            "only-the-primary-reports",
            || format!("{id}: {reporter} in {epoch} makes {node} behind: {old:?}"),
        )?;
        let left = new.in_sync().filter(|&node| after.is_live(node)).count();
        ensure(
            left >= after.config().min_in_sync as usize,
            "reports-keep-the-minimum",
            || format!("{id}: {left} replicas stay in sync after a report: {new:?}"),
        )?;
    }
    Ok(())
}
