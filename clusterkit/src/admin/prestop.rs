//! Prepares the stop of this node. `clusterkit_core::platform` decides the steps; `clusterkit prestop` and the shutdown of an
//! ephemeral node repeat them until the cluster can spare the node.

use std::time::Duration;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::id::RaftId;
use clusterkit_core::intent::Intent;
use clusterkit_core::level::ALARMS;
use clusterkit_core::notice::Notice;
use clusterkit_core::platform::{Prestop, STOP_REQUEST_TTL, prestop};

use crate::error::NodeError;
use crate::member::local::Phase;
use crate::node::ClusterKit;
use crate::node::inner::Inner;

/// How long one step waits for the commit of the request to stop.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// After so long without a lease, a node that is expected back serves nothing that its stop could disturb.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(30);

impl ClusterKit {
    /// Takes the next step of `clusterkit prestop`. Returns what this node waits for, `None` when it may stop.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub async fn prestop(&self) -> Option<String> {
        self.inner.prestop().await
    }
}

impl Inner {
    /// Takes the next step towards the stop of this node. Returns what it waits for, `None` when it may stop.
    pub(crate) async fn prestop(&self) -> Option<String> {
        let begun = self.clock.now();
        let reason = self.step_towards_stop().await?;
        let notice = Notice::new(
            "stop",
            format!("{} waits to stop ({reason})", self.local.spec.id),
        )
        .with_next("it stops when the cluster can spare it");
        self.notices
            .record_failure(notice, begun..self.clock.now(), Duration::ZERO);
        Some(reason)
    }

    async fn step_towards_stop(&self) -> Option<String> {
        let me = self
            .local
            .raft_id()
            .filter(|_| self.local.phase() == Phase::Member)?;
        let is_requested = self.request_stop(me).await;
        let is_ephemeral = self.settings.application.is_ephemeral;
        let (view, voters) = (self.view(), self.raft.control().stats().voters);
        let isolated_for = self
            .clock
            .now()
            .saturating_since(self.ownership.last_contact());
        let node = self.local.spec.id.clone();
        let adjustment = match prestop(&view.state, me, is_ephemeral, &voters, self.clock.wall()) {
            Prestop::Stop => return None,
            _ if !is_ephemeral && isolated_for > ISOLATION_TIMEOUT => return None,
            _ if !is_requested => {
                return Some(String::from(
                    "no leader has accepted the request to stop yet",
                ));
            }
            Prestop::Wait(reason) => return Some(reason),
            Prestop::Leave(nodes) => {
                for leaving in nodes.iter().filter_map(|id| view.state.node(*id)) {
                    if let Err(error) = self.drain(&leaving.id, true, true, None).await {
                        return Some(error.to_string());
                    }
                }
                return Some(format!("{node} is leaving the cluster"));
            }
            Prestop::Reserve {
                ttl_ms,
                force: false,
            } => Adjustment::ReserveStop { node, ttl_ms },
            Prestop::Reserve { ttl_ms, force } => {
                tracing::warn!(
                    "the cluster cannot spare this node, and neither waiting nor moving its data would help"
                );
                let intent = Some(Intent::Restart { ttl_ms });
                Adjustment::Intent {
                    node,
                    intent,
                    force,
                }
            }
        };
        self.adjust(&adjustment, None)
            .await
            .err()
            .as_ref()
            .map(NodeError::to_string)
    }

    /// Returns whether this node was asked to stop, and has not been left running for long since.
    pub(crate) fn is_asked_to_stop(&self) -> bool {
        self.alarms
            .stop_request
            .borrow()
            .is_some_and(|until| self.clock.wall() < until)
    }

    /// Makes or renews the request of this process to stop. Returns whether the other nodes can see it, or never will.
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
            let mut view = self.view();
            while view.state.feature_level() >= ALARMS
                && view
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
