//! Describes the slow node, and whether writes still wait for it.

use alloc::format;
use alloc::string::String;

use super::text::rounded;
use crate::notice::{Notice, Severity};
use crate::state::ClusterState;
use crate::text::counted;

pub(super) fn notice(state: &ClusterState) -> Option<Notice> {
    let slow = state.live_slow_node()?;
    let in_sync = state
        .partitions()
        .iter()
        .filter(|partition| partition.is_in_sync(slow.node));
    let needed = state.partitions_by_id().filter(|(id, partition)| {
        partition.is_behind(slow.node) && state.bypassed_replica(*id).is_none()
    });
    let effect = match (in_sync.count(), needed.count()) {
        (0, 0) => String::from("writes do not wait for it"),
        (0, count) => format!(
            "it must return to the ISR of {}, and writes may wait for that",
            counted(count, "partition")
        ),
        (count, _) => {
            let reason = state
                .obstacle_to_bypass()
                .unwrap_or("they cannot spare it now");
            format!(
                "it is still in the ISR of {}, because {reason}",
                counted(count, "partition")
            )
        }
    };
    let text = format!(
        "{} is slow: {}",
        state.name_of(slow.node),
        slow.resource.symptom()
    );
    let next = format!(
        "{effect}; it gets its roles back when it has been fast for {}",
        rounded(slow.quiet_time())
    );
    Some(
        Notice::new("slow", text)
            .with_severity(Severity::Degraded)
            .since(slow.since)
            .with_next(next),
    )
}
