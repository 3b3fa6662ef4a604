//! The operations that the cluster refuses, because they keep making replicas differ (`verdict`).
//! The refusals are stored as custom data, so that every primary knows them, even after a restart.
//!
//! A refusal ends when an operator acknowledges the alarm `divergence`, or when one of the two
//! nodes that have differed gets another build or leaves the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::id::RaftId;
use clusterkit::internal::LocalFinding;
use clusterkit_core::notice::{Impact, Notice};
use serde::{Deserialize, Serialize};

use super::Backups;
use crate::host::WAIT_TIMEOUT;
use crate::host::view::ClusterView;
use crate::machine::divergence::OpName;

/// The key in the custom data. Its value is a JSON array of [`Refusal`]s.
const KEY: &str = "clusterkit:refused-calls";

const END: &str = "deploy a build that fixes it, or allow it again with `clusterkit acknowledge`";

const RETRY_BACKOFF: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct Refusal {
    #[serde(flatten)]
    operation: OpName,
    reason: String,
    /// The nodes that have differed, each with its [build](crate::machine::Machine::build_id).
    builds: BTreeMap<String, String>,
}

fn read(view: &ClusterView<'_>) -> Vec<Refusal> {
    let stored = view
        .data(KEY)
        .map(|entry| serde_json::from_slice(&entry.value));
    stored.and_then(Result::ok).unwrap_or_default()
}

impl Backups {
    /// Adds a refusal of `operation`, for which this node has differed from the primary. `primary`
    /// is the primary's id and build. If storing the refusal fails, the next divergence tries
    /// again.
    pub(super) async fn refuse(
        &self,
        operation: OpName,
        reason: String,
        primary: (RaftId, String),
    ) {
        let refusing = async {
            // Without the alarm, the refusal would count as acknowledged.
            self.host
                .handle()
                .alarm_committed(AlarmKind::Divergence)
                .await;
            let view = self.host.view();
            let mut refusals = read(&view);
            if refusals.iter().all(|known| known.operation != operation) {
                let own = (self.host.node().node_id().to_string(), self.build.clone());
                let builds = [own, (view.name_of(primary.0), primary.1)].into();
                refusals.push(Refusal {
                    operation,
                    reason,
                    builds,
                });
                self.write_refusals(&view, &refusals).await;
            }
        };
        let _ = tokio::time::timeout(WAIT_TIMEOUT, refusing).await;
    }

    /// Stores `refusals` in the custom data. Returns false if the outcome is unknown.
    async fn write_refusals(&self, view: &ClusterView<'_>, refusals: &[Refusal]) -> bool {
        let version = view.data(KEY).map(|entry| entry.version);
        let value = serde_json::to_vec(refusals)
            .ok()
            .filter(|_| !refusals.is_empty());
        self.host.handle().replace_data(KEY, version, value).await
    }

    /// Passes the cluster's refusals on to the state machine and the status, and deletes the
    /// refusals that have ended.
    pub(crate) async fn watch_refusals(self: Arc<Self>) {
        let mut view = self.host.view();
        let mut had_any = false;
        loop {
            let mut refusals = read(&view);
            let count = refusals.len();
            if count > 0 || had_any {
                refusals.retain(|refusal| self.is_in_force(refusal, &view));
                self.enforce(&refusals);
            }
            had_any = count > 0;
            if refusals.len() < count && !self.write_refusals(&view, &refusals).await {
                tokio::time::sleep(RETRY_BACKOFF).await;
                view = self.host.view();
            } else {
                view = view.next(Some(KEY)).await;
            }
        }
    }

    fn is_in_force(&self, refusal: &Refusal, view: &ClusterView<'_>) -> bool {
        let own = refusal.builds.get(self.host.node().node_id().as_str());
        own.is_none_or(|build| *build == self.build)
            && refusal
                .builds
                .keys()
                .all(|node| view.node_named(node).is_some())
            && view
                .alarms()
                .iter()
                .any(|alarm| alarm.kind == AlarmKind::Divergence)
    }

    fn enforce(&self, refusals: &[Refusal]) {
        let refused = refusals.iter().filter_map(|refusal| {
            let kind = self.machine.kind_named(&refusal.operation)?;
            Some((kind, format!("{}; {END}", refusal.reason)))
        });
        self.machine.divergence.set_refused(refused.collect());
        let notices = refusals.iter().map(|refusal| {
            let notice = Notice::new(AlarmKind::Divergence.as_str(), refusal.reason.as_str());
            LocalFinding::Notice(notice.with_impact(Impact::Degraded).with_next(END))
        });
        self.host.handle().report("refusals", notices);
    }
}
