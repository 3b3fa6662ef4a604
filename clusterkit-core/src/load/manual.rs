//! The step with which an operator moves one partition, or its primary, to a node.

use alloc::format;
use alloc::string::String;

use super::swap::keeps_spread;
use super::{LoadStep, StepCause};
use crate::command::Rejected;
use crate::id::{PartitionId, RaftId};
use crate::state::ClusterState;

/// Returns the step that gives `to` the primary role of `partition` or, if `from` is set, moves the
/// replica on `from` to `to`. Without `from`, if `to` has no replica, the step moves the primary's
/// replica to it. Returns `None` if `to` is the primary already.
///
/// # Errors
/// [`Rejected::BadTarget`] with the reason why the step cannot be taken now.
pub fn manual_step(
    state: &ClusterState,
    partition: PartitionId,
    from: Option<RaftId>,
    to: RaftId,
) -> Result<Option<LoadStep>, Rejected> {
    let refuse = |problem: String| Rejected::BadTarget { partition, problem };
    let record = state.partition(partition).ok_or_else(|| {
        refuse(format!(
            "the cluster has {} partitions",
            state.partitions().len()
        ))
    })?;
    let source = from.or(record.primary);
    let source = source.ok_or_else(|| refuse(String::from("it has no primary")))?;
    if source == to && record.is_member(to) {
        return Ok(None);
    }
    let step = LoadStep {
        partition,
        from: source,
        to,
        is_copy: from.is_some() || !record.is_member(to),
        cause: StepCause::Operator,
        figures: [0; 3],
    };
    state.row_after(&step)?;
    let name = state.name_of(to);
    if step.is_copy && state.is_nearly_full(to) {
        return Err(refuse(format!("the disk of {name} is nearly full")));
    }
    if step.is_copy && !keeps_spread(state, record, source, to) {
        return Err(refuse(format!(
            "the zone of {name} has a replica already: move that one instead of the one on {}",
            state.name_of(source)
        )));
    }
    Ok(Some(step))
}
