//! [`OwnAlarms`]: the alarms of this process, and the other things that it reports about itself.
//! They are committed to the cluster's log, so that every node shows them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clusterkit_base::clock::Clock;
use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_core::command::Command;
use clusterkit_core::health::ApplicationReport;
use clusterkit_core::id::{Incarnation, PartitionId, RaftId};
use clusterkit_core::notice::Notice;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use tokio::sync::watch;

use crate::member::raft::RaftHandle;

/// The shortest time between two proposals.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(200);

/// How often the node checks whether its request to stop has expired.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct OwnAlarms {
    /// The alarms that this process has raised. An alarm that needs an acknowledgement stays here
    /// only until it is committed.
    raised: watch::Sender<BTreeMap<AlarmKind, Alarm>>,
    /// The replicas that have halted. They are committed to the log together with the versions of
    /// the application.
    pub(crate) halted: watch::Sender<BTreeSet<PartitionId>>,
    /// Why the node is not ready although it works: its build cannot read the stored data.
    pub(crate) unreadable: watch::Sender<Option<String>>,
    /// The time until which this process's request to stop is valid. It reaches the log in the same
    /// report as `halted`.
    pub(crate) stop_request: watch::Sender<Option<UnixMillis>>,
    /// The notices that `driver/notices.rs` has released for the log.
    pub(crate) notices: watch::Sender<Vec<Notice>>,
}

impl OwnAlarms {
    /// Returns whether this node has a request to stop that has not expired yet.
    pub(crate) fn is_asked_to_stop(&self, now: UnixMillis) -> bool {
        self.stop_request.borrow().is_some_and(|until| now < until)
    }

    /// Raises `alarm`, in place of an earlier one of its kind.
    pub(crate) fn raise(&self, mut alarm: Alarm) {
        self.raised.send_if_modified(|raised| {
            match raised.get(&alarm.kind) {
                Some(known) if known.text == alarm.text => return false,
                Some(known) => alarm.since = known.since,
                None => {}
            }
            raised.insert(alarm.kind, alarm);
            true
        });
    }

    /// Returns the alarm of `kind`, until it is committed or cleared.
    #[cfg(feature = "testing")]
    pub(crate) fn raised(&self, kind: AlarmKind) -> Option<Alarm> {
        self.raised.borrow().get(&kind).cloned()
    }

    pub(crate) fn clear(&self, kind: AlarmKind) {
        self.raised
            .send_if_modified(|raised| raised.remove(&kind).is_some());
    }

    /// Waits until the last alarm of `kind` is committed to the log. `kind` must be a kind that
    /// needs an acknowledgement.
    pub(crate) async fn committed(&self, kind: AlarmKind) {
        let mut raised = self.raised.subscribe();
        drop(raised.wait_for(|raised| !raised.contains_key(&kind)).await);
    }

    /// Returns the alarms that are not in `state` yet, as notices. The cluster may have no quorum
    /// to commit them.
    pub(crate) fn uncommitted(&self, state: &ClusterState) -> Vec<Notice> {
        let raised = self.raised.borrow().clone();
        let committed = state.alarms();
        let missing = raised
            .into_values()
            .filter(|alarm| !committed.contains(alarm));
        missing
            .map(|alarm| Notice::new(alarm.kind.as_str(), alarm.text).since(alarm.since))
            .collect()
    }

    /// Withdraws the request to stop if it has expired and the process keeps running. The
    /// replicated state has no clock, so it cannot expire the request itself, and it keeps a slow
    /// peer in the ISR for as long as it has the request.
    fn withdraw_abandoned_stop(&self, state: &ClusterState, me: RaftId, now: UnixMillis) {
        if state
            .departure_of(me)
            .is_some_and(|departure| departure.is_stop_abandoned(now))
        {
            // Check the local expiry time too, because the log may not have a renewal of the
            // request yet.
            self.stop_request
                .send_if_modified(|until| until.take_if(|until| *until <= now).is_some());
        }
    }

    /// Keeps the alarms and the `report` in the cluster's log up to date with the local values of
    /// the process `incarnation`. Never returns.
    pub(crate) async fn publish(
        &self,
        raft: &RaftHandle,
        incarnation: Incarnation,
        mut report: ApplicationReport,
        clock: &dyn Clock,
    ) {
        let node = raft.control().raft_id();
        let mut changes = self.raised.subscribe();
        let mut halted = self.halted.subscribe();
        let mut stop_request = self.stop_request.subscribe();
        let mut notices = self.notices.subscribe();
        loop {
            self.withdraw_abandoned_stop(&raft.view().state, node, clock.wall());
            report.halted.clone_from(&halted.borrow_and_update());
            report.stop_request = *stop_request.borrow_and_update();
            let alarms = Vec::from_iter(changes.borrow_and_update().values().cloned());
            let view = raft.view();
            report.notices.clone_from(&notices.borrow_and_update());
            let is_announced = view
                .state
                .node(node)
                .is_some_and(|me| me.incarnation == incarnation);
            let is_reported = view
                .state
                .application_report(node)
                .cloned()
                .unwrap_or_default()
                == report
                && view.state.machine_of(node) == report.machine.as_ref();
            let has_alarms = view.state.current_alarms(node) == alarms;
            let is_due = is_announced && !(has_alarms && is_reported);
            let version = view.version;
            drop(view);
            if !is_due {
                // A proposal with an unknown outcome may still change the state.
                tokio::select! {
                    _ = raft.control().changed_for(version, None) => {}
                    _ = changes.changed() => {}
                    _ = halted.changed() => {}
                    _ = stop_request.changed() => {}
                    _ = notices.changed() => {}
                    () = tokio::time::sleep(STOP_CHECK_INTERVAL),
                        if report.stop_request.is_some() => {}
                }
                continue;
            }
            if !is_reported {
                let command = Command::ReportApplication {
                    node,
                    incarnation,
                    report: report.clone(),
                    at: clock.wall(),
                };
                if let Err(error) = raft.propose(command).await {
                    tracing::debug!(%error, "could not commit the report of the application yet");
                }
            }
            if !has_alarms {
                let command = Command::SetAlarms {
                    node,
                    incarnation,
                    alarms: alarms.clone(),
                    at: clock.wall(),
                };
                match raft.propose(command).await {
                    Ok(_) => self.raised.send_modify(|raised| {
                        raised.retain(|kind, alarm| {
                            !(kind.needs_acknowledgement() && alarms.contains(alarm))
                        });
                    }),
                    Err(error) => tracing::debug!(%error, "could not commit the alarms yet"),
                }
            }
            tokio::time::sleep(PROPOSAL_INTERVAL).await;
        }
    }
}
