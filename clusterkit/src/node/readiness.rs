//! Readiness: whether this node can serve the partitions that it holds, and whether the cluster is
//! settled.
//!
//! The two are independent: a partition without a primary does not make other nodes unready.
//! There is an endpoint for each.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_core::health::Health;
use clusterkit_core::node::NodeStatus;
use clusterkit_core::notice::Impact;
use clusterkit_core::operation::unsettled;
use clusterkit_core::platform::{outdated, unsynced};
use clusterkit_http::api::backup::RestoreMarker;

use crate::error::NodeError;
use crate::member::local::Phase;
use crate::node::ClusterKit;
use crate::node::inner::Inner;

/// How long the start of a single node waits until the node is ready. The election, the first
/// placement and the expiry of an earlier process's leases together take a second or two.
const READY_ALONE_TIMEOUT: Duration = Duration::from_secs(10);

impl ClusterKit {
    /// Returns whether this node can serve the partitions that it holds. It is then an active
    /// member, the cluster knows this process, the application has not reported it as unhealthy,
    /// partitions have been placed, and its lease is live, which needs a quorum. `GET /ready`
    /// returns the same result, and also fails while a restore is unfinished.
    ///
    /// With [`strict_lease(false)`](crate::Options::strict_lease), a node also serves without a
    /// quorum, and stays ready; `GET /health/detailed` then reports that it is not healthy.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.inner.unready().is_none()
    }

    /// Returns why this node is not [ready](Self::is_ready), as `GET /v1/ready` does, or `None` if
    /// it is ready.
    #[must_use]
    pub fn unready_reason(&self) -> Option<String> {
        self.inner.unready()
    }

    /// Returns whether `GET /v1/ready?synced=true` would succeed.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.is_ready() && self.inner.unsynced().is_none()
    }

    /// Waits until the node is [ready](Self::is_ready), for at most `limit`. The node has then had
    /// tokens ([`ownership`](Self::ownership)) for all partitions of which it was primary.
    ///
    /// # Errors
    /// [`NodeError::Timeout`] with the condition that was not met.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn wait_ready(&self, limit: Duration) -> Result<(), NodeError> {
        let inner = &self.inner;
        let ready = inner.until_none(Inner::unready);
        let waited = inner.runtimes.timeout(limit, ready).await;
        waited.map_err(|_| timeout_error("the node to become ready", inner.unready(), limit))
    }

    /// Waits until the whole cluster is settled, for at most `limit`: every partition has a primary
    /// and as many in-sync replicas as the nodes allow, every expected node is up, and no move is
    /// running or pending. Includes everything that was committed before the call.
    /// `GET /v1/settled` returns whether the cluster is settled at the moment.
    ///
    /// # Errors
    /// [`NodeError::Timeout`] with the work that was left.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn wait_settled(&self, limit: Duration) -> Result<(), NodeError> {
        let inner = &self.inner;
        let settling = async {
            inner.until_none(Inner::unsettled).await;
            // This node may have been behind the Raft log.
            let control = inner.raft.control();
            while let Err(error) = control.read_barrier().await {
                // Retry, because the cluster may elect a leader before the timeout.
                if !error.is_retryable() {
                    return Err(error.into());
                }
            }
            inner.until_none(Inner::unsettled).await;
            Ok(())
        };
        let waited = inner.runtimes.timeout(limit, settling).await;
        waited.unwrap_or_else(|_| {
            Err(timeout_error(
                "the cluster to settle",
                inner.unsettled(),
                limit,
            ))
        })
    }
}

impl Inner {
    /// Returns why this node cannot serve the partitions that it holds, or `None` when it can.
    pub(crate) fn unready(&self) -> Option<String> {
        let needs_lease = || self.view().state.config().strict_lease;
        let unfit = self
            .unfit()
            .or_else(|| self.alarms.unreadable.borrow().clone());
        unfit.or_else(|| {
            if needs_lease() {
                self.without_lease()
            } else {
                None
            }
        })
    }

    /// Returns why `GET /ready` fails, or `None` if a load balancer may send requests here.
    pub(crate) fn unready_to_serve(&self) -> Option<String> {
        // This is not part of `is_ready`, because an application may wait for readiness before it
        // continues the restore.
        let restoring = || {
            RestoreMarker::of(&self.view().state)
                .map(|_| "a restore is unfinished: replicated partitions serve no requests")
        };
        // A load balancer must drop a leaving node before the node stops responding.
        let stopping = || {
            if self.alarms.is_asked_to_stop(self.clock.wall()) {
                Some("this node is about to stop")
            } else {
                None
            }
        };
        self.unready()
            .or_else(|| restoring().or_else(stopping).map(String::from))
    }

    /// Returns what this node waits for, or `None` unless it is still starting.
    pub(crate) fn waits_for(&self) -> Option<String> {
        let is_starting = self.local.phase() < Phase::Left && !self.local.stopping.is_cancelled();
        self.unready().filter(|_| is_starting)
    }

    /// Returns which replicas of this ready node have not caught up since its start. Later moves
    /// are ignored, because a load balancer would otherwise take all their target nodes out of
    /// service at once.
    pub(crate) fn unsynced(&self) -> Option<String> {
        let view = self.view();
        let me = self.local.raft_id()?;
        if self.was_synced.load(Ordering::Relaxed) {
            return outdated(&view.state, me);
        }
        let missing = unsynced(&view.state, me, self.clock.wall());
        self.was_synced
            .fetch_or(missing.is_none(), Ordering::Relaxed);
        missing
    }

    /// Waits until this node is ready, if that depends on no other node: it is the only member, and
    /// no other one is expected. Gives up after [`READY_ALONE_TIMEOUT`].
    pub(crate) async fn ready_alone(&self) {
        let is_alone = || {
            let me = self.local.raft_id();
            let view = self.view();
            let mut nodes = view.state.nodes();
            let first = nodes.next();
            let is_me = first.is_some_and(|node| Some(node.raft_id) == me && node.takes_data());
            is_me && nodes.next().is_none() && self.settings.expect <= 1
        };
        let ready = self.until_none(|inner| inner.unready().filter(|_| is_alone()));
        if tokio::time::timeout(READY_ALONE_TIMEOUT, ready)
            .await
            .is_err()
        {
            let missing = self.unready().unwrap_or_default();
            tracing::warn!(%missing, "the node has started, but is not ready yet");
        }
    }

    /// Returns why this node is not healthy, or `None` when it is. A healthy node is ready and has
    /// a lease, even if it could serve without a quorum.
    pub(crate) fn unhealthy(&self) -> Option<String> {
        self.unfit().or_else(|| self.without_lease())
    }

    /// Returns what the cluster still has to do, or `None` when it is settled as far as this node
    /// knows.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let unknown = self.not_a_member().or_else(|| self.without_lease());
        unknown.or_else(|| unsettled(&self.view().state))
    }

    fn unfit(&self) -> Option<String> {
        if self.local.stopping.is_cancelled() {
            return Some(String::from("this node is stopping"));
        }
        if let Some(reason) = self.not_a_member() {
            return Some(reason);
        }
        if let Some(fault) = self.health.borrow().disk_fault() {
            return Some(format!("this node cannot write to its storage: {fault}"));
        }
        let report = self.health.borrow().readiness();
        if report.health != Health::Healthy {
            let health = report.health;
            let reason = report.reason;
            return Some(format!(
                "the application reports this node as {health}: {reason}"
            ));
        }
        let view = self.view();
        if let Some((_, notice)) = view
            .state
            .notices()
            .find(|(_, notice)| notice.impact == Impact::Unready)
        {
            return Some(notice.text.to_string());
        }
        if !view.state.is_placed() {
            return Some(String::from("no partition is placed yet"));
        }
        let member = self.member.published.load();
        let has_owned = member.as_ref().is_some_and(|member| member.has_owned);
        if !has_owned {
            Some(String::from(
                "this node has not had ownership tokens for all its primaries yet",
            ))
        } else {
            None
        }
    }

    fn not_a_member(&self) -> Option<String> {
        let text = |text: &str| Some(String::from(text));
        let waits_for = || {
            let waits_for = self.local.waits_for.lock();
            text(&waits_for.unwrap_or_else(PoisonError::into_inner))
        };
        let (Some(control), Some(me)) = (self.raft.try_control(), self.local.raft_id()) else {
            return waits_for();
        };
        match self.local.phase() {
            Phase::Member => {}
            Phase::Starting => return waits_for(),
            Phase::Announcing => {
                return text("the cluster does not know of this start yet");
            }
            Phase::Left | Phase::Stopped => return text("this node is no longer a member"),
        }
        match control.view().state.node(me).map(|node| node.status) {
            Some(NodeStatus::Active | NodeStatus::Draining) => None,
            Some(status) => Some(format!("this node is {status}")),
            None => text("this node was admitted, but has not received the Raft log yet"),
        }
    }

    fn without_lease(&self) -> Option<String> {
        if self.ownership.has_lease() {
            return None;
        }
        let leadership = self.view().leadership;
        let control = self.raft.control();
        let outage = control.outage();
        let why = match leadership.leader {
            _ if let Some(outage) = &outage => outage,
            _ if leadership.is_leader && control.raft().is_none() => {
                "the control plane does not confirm this leader"
            }
            None if control.raft().is_none() => "no leader is known",
            _ if leadership.is_leader => "this leader cannot reach a quorum",
            Some(_) => "the leader has not renewed its lease",
            None => "no leader is known, so a quorum may be down or unreachable",
        };
        Some(format!("this node may not accept writes: {why}"))
    }

    /// Waits until `missing` returns `None`.
    async fn until_none(&self, missing: impl Fn(&Self) -> Option<String>) {
        let control = self.raft.control();
        let mut phase = self.local.phase.subscribe();
        let mut health = self.health.subscribe();
        let mut member = self.member.changes.subscribe();
        loop {
            let version = control.view().version;
            if missing(self).is_none() {
                return;
            }
            tokio::select! {
                _ = control.changed(version) => {}
                Ok(()) = phase.changed() => {}
                Ok(()) = health.changed() => {}
                Ok(()) = member.changed() => {}
            }
        }
    }
}

fn timeout_error(what: &str, missing: Option<String>, after: Duration) -> NodeError {
    let what = match missing {
        Some(missing) => format!("{what} ({missing})"),
        None => what.to_owned(),
    };
    NodeError::Timeout { what, after }
}
