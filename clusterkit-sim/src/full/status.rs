//! Checks that the status is accurate: it shows requests that keep failing, and no warning outlasts
//! its cause. The operator runs the commands that the status advises.

use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::admin::ConfigChange;
use clusterkit::id::NodeId;
use clusterkit_http::api::v1::StatusDocument;

use super::ending::takers;
use super::program::SimClient;
use super::world::World;
use crate::Violation;
use crate::coverage::{Cause, Checker};

/// After requests have failed for this long, no node may report a healthy cluster.
pub(super) const SHOWN_WITHIN: Duration = Duration::from_secs(10);

/// Two failures are unrelated if the pause between them is longer than this.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// How long a warning may outlast the recovery.
const WARNINGS_END_WITHIN: Duration = Duration::from_secs(30);

/// The interval at which the operator reads the status while waiting for the warnings to end.
const READ_EVERY: Duration = Duration::from_millis(250);

/// The operator deletes this file if the status names it.
const DAMAGED_WAL: &str = "replica.log.damaged";

/// A status names a cause if its text contains one of these strings.
const CAUSES: [&str; 6] = [
    "node-",
    "majority",
    "no leader",
    "etcd",
    "restore",
    "min_in_sync",
];

impl SimClient {
    /// Records the result of a request. Requests with the same `subject` take the same path to the
    /// same partition.
    #[doc(hidden)]
    pub fn record_request(&self, subject: &str, has_succeeded: bool) {
        let now = self.true_time();
        let failing = &mut self.verdicts().failing;
        let known = failing
            .remove(subject)
            .filter(|known| now <= known.end + PAUSE_MAX);
        if !has_succeeded {
            failing.insert(
                subject.to_owned(),
                known.map_or(now, |known| known.start)..now,
            );
        }
    }
}

impl World {
    /// Returns the status of each member that could respond now, with the index of its machine.
    pub(super) fn statuses(&self) -> Vec<(usize, StatusDocument)> {
        let running = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| !node.machine.is_paused());
        let statuses = running.filter_map(|(index, node)| {
            let _entered = node.machine.enter();
            let cluster = node.probe.cluster()?;
            cluster.log_view().topology.this_node()?;
            Some((index, cluster.status_document()))
        });
        statuses.collect()
    }

    pub(super) fn check_failures_shown(&self) -> Result<(), Violation> {
        let failing = &mut self.shared.verdicts().failing;
        failing.retain(|_, failures| self.now <= failures.end + PAUSE_MAX);
        let lasting = failing.iter().find(|(_, failures)| {
            failures.start + SHOWN_WITHIN <= failures.end && self.now < failures.end + PAUSE_MAX / 3
        });
        let Some((subject, failures)) = lasting else {
            return Ok(());
        };
        for (index, status) in self.statuses() {
            Checker::StatusShowsFailures.ran();
            let told = wording(&status);
            if matches!(&*status.state, "healthy" | "moving")
                || !CAUSES.iter().any(|cause| told.contains(cause))
            {
                let number = self.nodes[index].number;
                let detail = format!(
                    "writes of `{subject}` have failed in {failures:?}, but node-{number} says \
                     {told}"
                );
                return Err(Violation::new(
                    Checker::StatusShowsFailures.name(),
                    detail,
                    self.now,
                ));
            }
        }
        Ok(())
    }

    /// Follows the advice of the status after the recovery, until all nodes are healthy and warn
    /// only about settings.
    pub(super) fn check_warnings_end(&mut self) -> Result<(), Violation> {
        let checker = Checker::WarningsEnd;
        let deadline = self.now + WARNINGS_END_WITHIN;
        if !self.checks_status {
            return Ok(());
        }
        if self.is_lost || self.oracle.newest().is_none_or(|state| takers(state) == 0) {
            checker.skip(if self.is_lost {
                Cause::QuorumLoss
            } else {
                Cause::TooFewNodes
            });
            return Ok(());
        }
        let is_crowded = self.is_crowded();
        let is_quiet = |status: &StatusDocument| {
            status.state == "healthy"
                && status.alarms.is_empty()
                && status.notices.iter().all(|notice| {
                    notice.kind == "setting" || (is_crowded && notice.kind == "machine")
                })
        };
        while let Some((index, status)) = self
            .statuses()
            .into_iter()
            .find(|(_, status)| !is_quiet(status))
        {
            let node = &self.nodes[index];
            let told = wording(&status);
            if self.now > deadline {
                let detail = format!("node-{} still says {told}", node.number);
                return Err(Violation::new(checker.name(), detail, self.now));
            }
            if told.contains(DAMAGED_WAL) {
                let disks = self.nodes.iter().map(|node| &node.disk);
                disks.for_each(|disk| disk.put(DAMAGED_WAL, None));
            }
            let node = &mut self.nodes[index];
            if let Some(cluster) = node.probe.cluster() {
                node.machine.also(follow_advice(cluster, told));
            }
            self.run_for(READ_EVERY)?;
        }
        checker.ran();
        Ok(())
    }

    pub(super) fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let until = self.now + duration;
        while self.now < until {
            self.turn()?;
        }
        Ok(())
    }
}

/// Returns all the text that `status` shows to an operator.
pub(super) fn wording(status: &StatusDocument) -> String {
    let parts = [&status.state, &status.text]
        .into_iter()
        .chain(&status.next)
        .chain(&status.warnings);
    Vec::from_iter(parts.map(String::as_str)).join(" | ")
}

/// Runs the commands that the status text `told` advises. The next reading of the status shows
/// whether they have helped.
async fn follow_advice(cluster: ClusterKit, told: String) {
    let number = |setting: &str| setting.split_once('=')?.1.parse().ok();
    for advice in told.split("run `clusterkit ").skip(1) {
        let (command, rest) = advice.split_once('`').unwrap_or_default();
        match Vec::from_iter(command.split(' '))[..] {
            // The operator has changed that setting on purpose.
            _ if rest.starts_with(", or change the options") => {}
            ["acknowledge"] => drop(cluster.admin().acknowledge().await),
            ["remove", node] if let Ok(node) = NodeId::new(node) => {
                drop(cluster.admin().remove(&node, false).await)
            }
            ["config", factor, minimum] => {
                let change = ConfigChange {
                    replication_factor: number(factor),
                    min_in_sync: number(minimum),
                    ..ConfigChange::default()
                };
                drop(cluster.admin().configure(change).await);
            }
            _ => {}
        }
    }
}
