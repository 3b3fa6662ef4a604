//! Checks that planned changes of primaries let running work end.

use clusterkit_core::command::Command;
use clusterkit_core::event::{ChangeStage, PartitionChanged, Role};
use clusterkit_core::health::Health;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_sim::Checker;

use crate::core_level::oracles::facts::{Step, about};
use crate::core_level::oracles::violation::{Check, ensure};

pub(super) fn check(step: &Step<'_>, told: &[PartitionChanged]) -> Check {
    let before = step.before;
    let after = step.after;
    let is_told = |id: PartitionId, node: RaftId, stage: ChangeStage| {
        let mut told = about(told, id).iter();
        told.any(|change| (change.target, change.stage) == (node, stage))
    };
    for (id, open) in after.handovers() {
        let known = before.handover(id);
        if known == Some(open) {
            continue;
        }
        ensure(
            is_told(id, open.primary, ChangeStage::Releasing),
            Checker::TheConcernedAreTold,
            || format!("{id}: the primary does not learn of {open:?}: {told:?}"),
        )?;
        let known = known.filter(|known| known.primary == open.primary);
        ensure(
            known.is_none_or(|known| open.asked_at <= known.asked_at),
            Checker::HandoversKeepTheirLimit,
            || format!("{id}: {open:?} follows {known:?}"),
        )?;
    }
    for (id, open) in before.handovers() {
        let stays = after.partition(id).and_then(|after| after.primary) == Some(open.primary);
        if after.handover(id).is_some() || !stays {
            continue;
        }
        let goes_on = about(told, id).iter().any(|change| {
            (change.partition, change.target, change.role) == (id, open.primary, Role::Primary)
        });
        ensure(goes_on, Checker::TheConcernedAreTold, || {
            format!("{id}: the primary does not learn that {open:?} has ended: {told:?}")
        })?;
    }
    if before.config().handover_deadline_ms == 0 {
        return Ok(());
    }
    let may_change = match step.command {
        Command::SetHealth { report, .. } => report.is_blocked || report.health == Health::Down,
        Command::Released { .. }
        | Command::Abandon { .. }
        | Command::UpdateConfig { .. }
        | Command::MarkDown { .. }
        | Command::Goodbye { .. }
        | Command::Announce { .. }
        | Command::Remove { .. }
        | Command::Join { .. }
        | Command::Lagging { .. } => true,
        _ => false,
    };
    if may_change {
        return Ok(());
    }
    for (id, new, old) in step.changed() {
        let old = old.primary;
        ensure(
            old.is_none() || old == new.primary,
            Checker::WorkEndsBeforeAHandover,
            || {
                let command = step.command;
                format!(
                    "{id}: {old:?} loses its role to {:?} at once: {command:?}",
                    new.primary
                )
            },
        )?;
    }
    Ok(())
}
