//! The status of the cluster as this node sees it: core's rules, applied to the state and to what
//! only this process knows.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::engine::ExternalLog;
use clusterkit_core::control::View;
use clusterkit_core::event::{ClusterHealth, HealthStatus};
use clusterkit_core::health::Health;
use clusterkit_core::id::RaftId;
use clusterkit_core::member::joining::HOLD;
use clusterkit_core::planted;
use clusterkit_core::status::{ExternalOutage, Finding, LocalFacts, Status, Verdict, Votes};
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_http::api::v1::StatusDocument;

use crate::member::control::Control;
use crate::node::ClusterKit;
use crate::node::inner::Inner;
use crate::telemetry::findings::FindingLog;
use crate::telemetry::notices::earlier;

/// How often the findings log and the watchers poll the status.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often the findings log polls the status while the state stays the same. Some findings depend
/// on the time.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

impl ClusterKit {
    /// Returns the status of the cluster, as far as this node knows: the findings and the verdict
    /// that `clusterkit status` shows.
    ///
    /// Each call looks at all partitions. See [`status`](crate::status) for an example.
    #[must_use]
    pub fn status(&self) -> Status {
        self.inner.status(&self.inner.view(), &self.inner.votes())
    }

    /// Waits until a finding of `known` has ended or has changed its severity or subject, or until
    /// there is a new finding. Returns the new status. A change that lasts for less than a second
    /// may be missed.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn status_changed(&self, known: &Status) -> Status {
        let is_same = |(old, new): (&Finding, &Finding)| {
            (&old.code, old.severity, &old.subject) == (&new.code, new.severity, &new.subject)
        };
        loop {
            let status = self.status();
            let old = &known.findings;
            let new = &status.findings;
            if old.len() != new.len() || !old.iter().zip(new).all(is_same) {
                return status;
            }
            let pause = std::future::pending::<()>();
            let _ = self.inner.runtimes.timeout(POLL_INTERVAL, pause).await;
        }
    }

    /// Returns a summary of [`status`](Self::status), with the nodes that are down or unhealthy.
    /// The summary is `Healthy` only if the verdict is `healthy`, `Critical` if the verdict is
    /// `unavailable`, and otherwise `Degraded`.
    #[must_use]
    pub fn health(&self) -> ClusterHealth {
        let view = self.inner.view();
        let mut health = view.state.health().clone();
        planted!(HealthIgnoresFindings => return health);
        health.status = match self.inner.status(&view, &self.inner.votes()).verdict {
            // Even with a healthy verdict, a node without data may be down.
            Verdict::Healthy => health.status,
            Verdict::Moving | Verdict::Degraded => HealthStatus::Degraded,
            Verdict::Unavailable => HealthStatus::Critical,
        };
        health
    }

    /// Returns the response to `GET /v1/status`.
    #[doc(hidden)] // for the simulator and tests
    #[must_use]
    pub fn status_document(&self) -> StatusDocument {
        self.inner.status_document(&self.inner.view())
    }
}

/// Logs each finding when it begins and when it ends, until the node begins to stop.
pub(crate) async fn log_findings(inner: Arc<Inner>) {
    let logging = async {
        let mut log = FindingLog::default();
        let mut version = 0;
        let mut due = Instant::ZERO;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let view = inner.view();
            let now = inner.clock.now();
            let is_idle =
                view.version == version && inner.ownership.has_lease() && log.is_settled();
            if !is_idle || now >= due {
                version = view.version;
                due = now + IDLE_INTERVAL;
                let votes = inner.votes();
                let findings = inner.status(&view, &votes).findings;
                log.update(&findings, votes.has_quorum, now);
            }
        }
    };
    tokio::select! {
        () = logging => {}
        () = inner.local.stopping.cancelled() => {}
        () = inner.local.stop.cancelled() => {}
    }
}

impl Inner {
    /// Returns when this node last heard from a leader.
    pub(crate) fn last_sync(&self) -> UnixMillis {
        earlier(self.clock.wall(), self.silence())
    }

    /// Returns the time since the start of this process.
    pub(crate) fn uptime(&self) -> Duration {
        self.clock.now().saturating_since(self.local.started)
    }

    fn silence(&self) -> Duration {
        let last_contact = self.ownership.last_contact();
        self.clock.now().saturating_since(last_contact)
    }

    fn external_log(&self) -> Option<&dyn ExternalLog> {
        self.raft.try_control().and_then(Control::external)
    }

    fn votes(&self) -> Votes {
        let stats = self.raft.try_control().map(|control| control.stats());
        let stats = stats.map(|stats| (stats.voters, stats.learners));
        let (voters, standbys) = stats.unwrap_or_default();
        Votes {
            voters,
            has_quorum: self.ownership.has_lease(),
            standbys,
        }
    }

    /// Returns the members that have not responded to this node, if this node has been without a
    /// leader for a long time.
    fn silent_members(&self, view: &View) -> Vec<RaftId> {
        let Some(me) = self.local.raft_id().filter(|_| self.silence() > HOLD) else {
            return Vec::new();
        };
        let search = self.discovery.search();
        let now = self.clock.now();
        let members = view.state.nodes().map(|node| node.raft_id);
        let silent = members.filter(|node| *node != me && !search.has_met(*node, now));
        silent.collect()
    }

    fn status(&self, view: &View, votes: &Votes) -> Status {
        let mut votes = votes.clone();
        if self.external_log().is_some() {
            // With an external log, the standbys do not limit how many failures the cluster
            // survives, because any member can lead.
            votes.standbys.clear();
        }
        let mut notices = self.own_notices(&view.state);
        notices.extend(self.alarms.uncommitted(&view.state));
        let own = self.health.borrow().reported.clone();
        let local = LocalFacts {
            node: Some(self.local.spec.id.clone()),
            notices,
            operations: self.operations(),
            max_voters: self.settings.max_voters as usize,
            last_contact: Some(self.last_sync()),
            silent: self.silent_members(view),
            has_ordered_recovery: self.recovery.is_ordered(),
            down_reason: (own.health == Health::Down).then_some(own.reason),
            external_outage: self.external_log().and_then(|log| {
                Some(ExternalOutage {
                    cause: log.outage()?,
                    control_plane: self.settings.control_plane_name().into(),
                    needs_recovery: log.is_halted(),
                })
            }),
            is_on_kubernetes: self.settings.is_on_kubernetes,
        };
        Status::on_node(&view.state, &votes, &local, self.clock.wall())
    }

    pub(crate) fn status_document(&self, view: &View) -> StatusDocument {
        let mut votes = self.votes();
        let status = self.status(view, &votes);
        let mut findings = status.findings.iter();
        let outage = findings.find(|finding| finding.code == "control_plane");
        let outage = outage.map(|finding| finding.cause.clone());
        votes.standbys.retain(|node| view.state.is_live(*node));
        let name = self.settings.control_plane_name();
        StatusDocument::new(status, &votes, view).on_control_plane(name, outage)
    }
}
