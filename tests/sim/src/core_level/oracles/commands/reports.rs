//! Checks what reports of admitted and of unreachable replicas may change.

use clusterkit_core::command::Command;
use clusterkit_core::id::LogIndex;
use clusterkit_sim::Checker;

use crate::core_level::oracles::facts::Step;
use crate::core_level::oracles::violation::{Check, ensure};

pub(super) fn check(step: &Step<'_>) -> Check {
    check_repeated_admission(step)?;
    check_unreachable(step)
}

/// Checks that a repeated report of an admission changes nothing. A node repeats its report until
/// it sees it applied. Few runs delay such a report beyond a change of the primary, so this check
/// applies the repeated report to a copy of the state.
fn check_repeated_admission(step: &Step<'_>) -> Check {
    for (id, new, old) in step
        .changed()
        .filter(|(_, new, old)| new.epoch != old.epoch)
    {
        for joining in new.joining().iter().filter(|joining| joining.synced) {
            let repeated = Command::Admitted {
                node: joining.node,
                stages: vec![(id, joining.stage, old.epoch)],
                at: joining.asked_at,
            };
            let mut state = step.after.clone();
            let result = state.apply(LogIndex(state.applied().0 + 1), &repeated);
            ensure(
                result.is_ok() && state.partition(id) == Some(new),
                Checker::AdmissionsAreIdempotent,
                || {
                    format!(
                        "{id}: a repeated report of {} is rejected or changes {new:?}: {result:?}",
                        joining.node
                    )
                },
            )?;
        }
    }
    Ok(())
}

fn check_unreachable(step: &Step<'_>) -> Check {
    let Command::Lagging {
        reporter,
        copies,
        lost: false,
        ..
    } = step.command
    else {
        return Ok(());
    };
    let before = step.before;
    let after = step.after;
    for &(id, epoch, node) in copies {
        let Some((old, new)) = before.partition(id).zip(after.partition(id)) else {
            continue;
        };
        if !old.is_in_sync(node) || new.is_in_sync(node) {
            continue;
        }
        ensure(
            (old.primary, old.epoch) == (Some(*reporter), epoch),
            Checker::OnlyThePrimaryReports,
            || format!("{id}: {reporter} in {epoch} makes {node} behind: {old:?}"),
        )?;
        let left = new.in_sync().filter(|&node| after.is_live(node)).count();
        ensure(
            left >= after.config().min_in_sync as usize,
            Checker::ReportsKeepTheMinimum,
            || format!("{id}: {left} replicas stay in sync after a report: {new:?}"),
        )?;
    }
    Ok(())
}
