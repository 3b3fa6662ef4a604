//! Finds the partitions whose timestamps are in the future, and resets them to the current time if
//! an operator asks for it.
//!
//! Such timestamps only arise if most clocks are wrong together, if the cluster has a single node,
//! or in data of an earlier release. Only an operator can tell this situation from one in which the
//! clocks are behind now.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::internal::LocalFinding;
use clusterkit_core::text::counted;

use crate::partitions::Partitions;

/// Clocks that agree with the time of the cluster differ by less than this.
pub(crate) const AHEAD_MAX: Duration = Duration::from_secs(5);

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Partitions {
    pub(crate) async fn watch_time(self: Arc<Self>) {
        let node = self.host.node();
        self.upgrade_once_clock_is_checked().await;
        loop {
            let mut view = self.host.view();
            let wall = node.wall();
            let reset_at = view.time_reset_at();
            // The operator's request applies only around the time at which it was made, and not to
            // later accidents.
            let resets =
                reset_at.is_some_and(|at| wall < at + 2 * CHECK_INTERVAL && at < wall + AHEAD_MAX);
            let mut count = 0;
            for partition in self.ids() {
                let mut is_ahead = false;
                self.try_peek(partition, |local| {
                    is_ahead = local.replica.time() > wall + AHEAD_MAX
                });
                if !is_ahead || node.ownership(partition).is_err() {
                    continue;
                }
                if resets {
                    self.update(partition, |local| local.replica.reset_time(node.wall()));
                } else {
                    count += 1;
                }
            }
            if count == 0 {
                self.host.handle().report("timestamps", []);
            } else {
                let text = format!(
                    "timers fire late in {} on {}, whose timestamps are in the future",
                    counted(count, "partition"),
                    node.node_id()
                );
                let alarm = LocalFinding::alarm(AlarmKind::TimeAhead, text, count);
                self.host.handle().report("timestamps", [alarm]);
            }
            let ordered = async {
                while view.time_reset_at() == reset_at {
                    view = view.next(None).await;
                }
            };
            let _ = tokio::time::timeout(CHECK_INTERVAL, ordered).await;
        }
    }
}
