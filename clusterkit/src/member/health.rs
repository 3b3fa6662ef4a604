//! The health of this node, as the node itself knows it.

use std::sync::Arc;

use clusterkit_core::health::{HEALTH_REASON_MAX_BYTES, Health, HealthReport};

/// The health of this node, from all its sources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnHealth {
    /// The last status that the application reported.
    pub(crate) reported: HealthReport,
    /// Whether the application's runtime has been blocked for longer than the limit.
    pub(crate) blocked: bool,
    /// The fault that the application's storage reported.
    pub(crate) storage_fault: Option<Arc<str>>,
    /// Whether a write to the Raft store hangs.
    pub(crate) raft_stalled: bool,
    /// What the node reports while the application's storage is full.
    pub(crate) storage_full: Option<HealthReport>,
}

impl OwnHealth {
    /// Returns the status that the node reports to the cluster.
    pub(crate) fn report(&self) -> HealthReport {
        let report = self.readiness();
        match &self.storage_full {
            Some(full) if report.health != Health::Down && !report.is_blocked => full.clone(),
            _ => report,
        }
    }

    /// Returns the status that decides whether the node is ready. It ignores a full disk, because
    /// the node can still serve reads and deletes.
    pub(crate) fn readiness(&self) -> HealthReport {
        let reason = match (self.reported.health, self.disk_fault()) {
            (Health::Healthy | Health::Unhealthy, Some(fault)) => fault,
            (Health::Healthy, None) if self.blocked => "the application's async runtime is blocked",
            _ => return self.reported.clone(),
        };
        let mut end = reason.len().min(HEALTH_REASON_MAX_BYTES);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        let mut report = HealthReport::new(Health::Unhealthy, &reason[..end])
            .expect("invariant: the reason is cut to its limit");
        report.is_blocked = true;
        report
    }

    /// Returns why this node cannot write to its disk, `None` if it can.
    pub(crate) fn disk_fault(&self) -> Option<&str> {
        let stalled = "the disk is stalled: an fsync of the Raft log hangs";
        let stalled = self.raft_stalled.then_some(stalled);
        self.storage_fault.as_deref().or(stalled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_reported_by_the_program_takes_precedence_over_a_blocked_runtime() {
        let mut health = OwnHealth::default();
        assert_eq!(health.report(), HealthReport::default());
        health.blocked = true;
        assert_eq!(health.report().health, Health::Unhealthy);
        health.reported = HealthReport::new(Health::Down, "no disk").unwrap();
        assert_eq!(health.report(), health.reported);
    }

    #[test]
    fn a_storage_fault_does_not_wait_for_work_and_its_reason_is_cut_to_the_limit() {
        let health = OwnHealth {
            reported: HealthReport::new(Health::Unhealthy, "warming up").unwrap(),
            storage_fault: Some(Arc::from("€".repeat(100))),
            ..OwnHealth::default()
        };
        let report = health.report();
        assert!(report.is_blocked);
        assert_eq!(*report.reason, "€".repeat(85));
    }
}
