//! Evaluates, partition by partition, the checks that can fail because of a data loss. `durability`
//! says which losses the faults excuse.
//!
//! Such a check also runs in an excused partition. A failure there proves a loss, which the cluster
//! must show as an alarm.

use clusterkit::alarm::AlarmKind;
use clusterkit_core::id::PartitionId;

use super::program::SimClient;
use super::world::World;
use crate::Violation;
use crate::check::History;
use crate::coverage::Checker;

/// The result of a check. An error names the violated rule, and describes the violation.
pub type Verdict = Result<(), (&'static str, String)>;

impl SimClient {
    #[doc(hidden)]
    pub fn partition(&self, key: &str) -> PartitionId {
        self.verdicts().excuses.partition(key)
    }

    /// Returns whether `partition` must have all its writes, and counts `checker` as run or skipped
    /// accordingly.
    #[doc(hidden)]
    pub fn is_intact(&self, checker: Checker, partition: PartitionId) -> bool {
        let cause = self.verdicts().excuses.cause_in(partition);
        match cause {
            Some(cause) => checker.skip(cause),
            None => checker.ran(),
        }
        cause.is_none()
    }

    /// Returns the `verdict` of `checker` on `partition`. If the faults excuse a failure, records
    /// the loss instead.
    #[doc(hidden)]
    pub fn judge(&self, checker: Checker, partition: PartitionId, verdict: Verdict) -> Verdict {
        if self.is_intact(checker, partition) {
            return verdict;
        }
        if let Err((_, evidence)) = verdict {
            self.verdicts().losses.insert(partition, evidence);
        }
        Ok(())
    }

    /// Records the excused partitions in which `history` fails `check`. The history must pass when
    /// all excuses are applied.
    #[doc(hidden)]
    pub fn find_losses(
        &self,
        history: &History,
        check: impl Fn(&History) -> Result<(), Violation>,
    ) {
        let excuses = self.verdicts().excuses.clone();
        for partition in excuses.excused() {
            let mut own = history.clone();
            own.excuse(|operation| excuses.partition(&operation.key) != partition);
            if let Err(evidence) = check(&own) {
                self.verdicts().losses.insert(partition, evidence.detail);
            }
        }
    }
}

impl World {
    /// Checks that an alarm covers each partition that has lost an acknowledged write.
    pub(super) fn check_losses_shown(&self) -> Result<(), Violation> {
        let losses = &self.shared.verdicts().losses;
        let Some(state) = self.oracle.newest().filter(|_| !losses.is_empty()) else {
            return Ok(());
        };
        Checker::LossIsShown.ran();
        let has_alarm = state
            .alarms()
            .iter()
            .any(|alarm| alarm.kind == AlarmKind::DataLoss);
        for (&partition, evidence) in losses {
            // The alarm about data that was set aside names no partition.
            let is_covered =
                state.last_possible_loss(partition).is_some() || state.last_set_aside().is_some();
            if !(has_alarm && is_covered) {
                let detail =
                    format!("partition {partition} has lost a write without an alarm: {evidence}");
                return Err(Violation::new(
                    Checker::LossIsShown.name(),
                    detail,
                    self.now,
                ));
            }
        }
        Ok(())
    }
}
