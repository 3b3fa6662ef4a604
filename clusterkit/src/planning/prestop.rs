//! [`StopPreparation`]: prepares the stop of this node. `clusterkit_core::platform` decides the
//! steps; `clusterkit prestop` and the shutdown of an ephemeral node repeat them until the cluster
//! can spare the node.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clusterkit_base::clock::Clock;
use clusterkit_core::adjust::Adjustment;
use clusterkit_core::id::RaftId;
use clusterkit_core::intent::Intent;
use clusterkit_core::notice::Notice;
use clusterkit_core::platform::{DesiredSize, Prestop, STOP_REQUEST_TTL, StopFacts, prestop};
use clusterkit_core::time::Instant;

use crate::config::options::Settings;
use crate::error::NodeError;
use crate::member::alarms::OwnAlarms;
use crate::member::local::LocalNode;
use crate::member::local::Phase;
use crate::member::parts::SharedParts;
use crate::member::raft::RaftHandle;
use crate::ownership::lease::OwnershipManager;
use crate::planning::planner::Planner;
use crate::planning::recovery::Recovery;
use crate::rt::runtime::Runtimes;
use crate::telemetry::notices::Notices;

/// How long one step waits for the commit of the request to stop.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// After this long without a lease, a node serves nothing that its stop could disturb.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an ephemeral node waits for a quorum, or for a successor that the platform has not
/// promised. This is enough time to start a machine and pull an image.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_mins(5);

/// Pods that are deleted together all learn of their deletion within this time. If a node left
/// sooner, it would move all its data to the pod that learns of it last.
const STOP_SPREAD: Duration = Duration::from_secs(1);

/// The stop that a platform has asked for.
#[derive(Clone)]
struct PendingStop {
    since: Instant,
    desired: Option<DesiredSize>,
}

/// The steps that precede a stop of this node.
pub(crate) struct StopPreparation {
    pending: Mutex<Option<PendingStop>>,
    settings: Arc<Settings>,
    runtimes: Runtimes,
    clock: Arc<dyn Clock>,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    notices: Arc<Notices>,
    alarms: Arc<OwnAlarms>,
    ownership: Arc<OwnershipManager>,
    planner: Arc<Planner>,
    recovery: Arc<Recovery>,
}

impl StopPreparation {
    pub(crate) fn new(
        shared: &SharedParts,
        ownership: &Arc<OwnershipManager>,
        planner: &Arc<Planner>,
        recovery: &Arc<Recovery>,
    ) -> Self {
        Self {
            pending: Mutex::default(),
            settings: Arc::clone(&shared.settings),
            runtimes: shared.runtimes.clone(),
            clock: Arc::clone(&shared.clock),
            local: Arc::clone(&shared.local),
            raft: Arc::clone(&shared.raft),
            notices: Arc::clone(&shared.notices),
            alarms: Arc::clone(&shared.alarms),
            ownership: Arc::clone(ownership),
            planner: Arc::clone(planner),
            recovery: Arc::clone(recovery),
        }
    }

    /// Takes the next step towards the stop of this node. Returns what it waits for, `None` when it
    /// may stop.
    pub(crate) async fn step(&self, desired: Option<DesiredSize>) -> Option<String> {
        let begun = self.clock.now();
        let stop = self.pending_stop(desired);
        let reason = self.step_towards_stop(&stop).await?;
        let notice = Notice::new(
            "stop",
            format!("{} waits to stop ({reason})", self.local.spec.id),
        )
        .with_next("it stops when the cluster can spare it, or when its grace period ends");
        self.notices
            .record_failure(notice, begun..self.clock.now(), Duration::ZERO);
        Some(reason)
    }

    /// Merges `desired` into the record of the pending stop, and returns that record. This way, the
    /// shutdown continues with the desired size that `clusterkit prestop` has read.
    fn pending_stop(&self, desired: Option<DesiredSize>) -> PendingStop {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let known = pending
            .take()
            .filter(|_| self.alarms.is_asked_to_stop(self.clock.wall()));
        let stop = PendingStop {
            since: known
                .as_ref()
                .map_or_else(|| self.clock.now(), |known| known.since),
            desired: desired.or_else(|| known?.desired),
        };
        pending.insert(stop).clone()
    }

    async fn step_towards_stop(&self, stop: &PendingStop) -> Option<String> {
        let me = self
            .local
            .raft_id()
            .filter(|_| self.local.phase() == Phase::Member)?;
        let is_requested = self.request_stop(me).await;
        let is_ephemeral = self.settings.application.is_ephemeral;
        let view = self.raft.view();
        let voters = self.raft.control().stats().voters;
        let isolated_for = self
            .clock
            .now()
            .saturating_since(self.ownership.last_contact());
        let node = self.local.spec.id.clone();
        let is_recent = self.clock.now() < stop.since + SUCCESSOR_TIMEOUT;
        let facts = StopFacts {
            is_ephemeral,
            expects_successor: stop.desired.is_some()
                || (self.settings.is_on_kubernetes && is_recent),
            desired: stop.desired.as_ref(),
            voters: &voters,
        };
        // An ephemeral node may have the last replica of some data, so it gives the quorum more
        // time to return.
        let gives_up = self.recovery.is_ordered()
            || (isolated_for > ISOLATION_TIMEOUT && !(is_ephemeral && is_recent));
        let adjustment = match prestop(&view.state, me, facts, self.clock.wall()) {
            Prestop::Stop => return None,
            _ if gives_up => return None,
            _ if !is_requested => {
                return Some(String::from(
                    "no leader has accepted the request to stop yet",
                ));
            }
            Prestop::Wait(reason) => return Some(reason),
            Prestop::Leave(_)
                if self.settings.is_on_kubernetes
                    && self.clock.now() < stop.since + STOP_SPREAD =>
            {
                return Some(String::from("further pods may be about to stop"));
            }
            Prestop::Leave(nodes) => {
                for leaving in nodes.iter().filter_map(|id| view.state.node(*id)) {
                    if let Err(error) = self.planner.drain(&leaving.id, true, true, None).await {
                        return Some(error.to_string());
                    }
                }
                return Some(String::from(
                    "data is moving away from the nodes that leave",
                ));
            }
            Prestop::Reserve {
                ttl_ms,
                force: false,
            } => Adjustment::ReserveStop { node, ttl_ms },
            Prestop::Reserve { ttl_ms, force } => {
                tracing::warn!(
                    "the cluster cannot spare this node, and neither waiting nor moving its data \
                     would help"
                );
                let intent = Some(Intent::Restart { ttl_ms });
                Adjustment::Intent {
                    node,
                    intent,
                    force,
                }
            }
        };
        self.planner
            .adjust(&adjustment, None)
            .await
            .err()
            .as_ref()
            .map(NodeError::to_string)
    }

    /// Makes or renews the request of this process to stop. Returns whether the other nodes can see
    /// it.
    async fn request_stop(&self, me: RaftId) -> bool {
        let now = self.clock.wall();
        self.alarms.stop_request.send_if_modified(|until| {
            let is_due = until.is_none_or(|until| until < now + STOP_REQUEST_TTL / 2);
            if is_due {
                *until = Some(now + STOP_REQUEST_TTL);
            }
            is_due
        });
        let committed = async {
            let mut view = self.raft.view();
            while view
                .state
                .departure_of(me)
                .is_none_or(|departure| !departure.wants_to_stop(now))
            {
                view = self.raft.control().changed(view.version).await;
            }
        };
        self.runtimes
            .timeout(COMMIT_TIMEOUT, committed)
            .await
            .is_ok()
    }
}
