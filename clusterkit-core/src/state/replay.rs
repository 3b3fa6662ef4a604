//! The feature levels, up to the floor, at which the rules of `apply` have changed.
//!
//! Each node replays its own log from its own snapshot. An entry must therefore be applied by the
//! rules of the level at which it was written, or the nodes would compute different states. No code
//! outside `state` may depend on these levels.

/// From this level on, a planned handover waits for the primary's in-flight work.
pub(super) const HANDOVERS_WAIT: u32 = 2;

/// From this level on, the changes that operators make emit events.
pub(super) const OPERATOR_EVENTS: u32 = 4;

/// From this level on, the name of an invalid token can be reused.
pub(super) const AUTHORITY_CHANGES: u32 = 4;

/// From this level on, the newest replica replaces a lost one.
pub(super) const ELIGIBLE_REPLICAS: u32 = 5;

/// From this level on, the state records broken links, and which unhealthy nodes are blocked.
pub(super) const LINKS_RECORDED: u32 = 5;

/// From this level on, the report of an unhealthy node emits an event.
pub(super) const UNHEALTHY_EVENTS: u32 = 6;

/// From this level on, the state has alarms, records of lost data, and the length of leases.
pub(super) const ALARMS: u32 = 9;

/// From this level on, the state has the notices of the nodes, and a partition waits only for
/// replicas that it needs.
pub(super) const LIVENESS: u32 = 10;

/// From this level on, `apply` rejects a stop that leaves only replicas on full disks, and
/// withdraws a recorded loss that is disproved.
pub(super) const FINDINGS: u32 = 11;

/// From this level on, the state records when `ack=quorum` has ended.
pub(super) const QUORUM_END: u32 = 12;

/// From this level on, primaries wait for a missing replica by default. The level at which the
/// cluster was created then no longer matters.
pub(super) const AWAITS_BY_DEFAULT: u32 = 13;

/// From this level on, a health report has a field for a full disk. Below this level, the text of
/// the report's reason indicates a full disk.
pub(super) const DISK_FULL_FIELD: u32 = 13;

/// Returns whether `reason` means a full disk below [`DISK_FULL_FIELD`].
pub(super) fn names_full_disk(reason: &str) -> bool {
    reason.starts_with("disk full:")
}
