//! This node, as the HTTP endpoints see it.
//!
//! The endpoints themselves, their documents and their status codes are in `clusterkit-http`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_base::transport::PeerHandler;
use clusterkit_core::adjust::{Adjustment, MayStop};
use clusterkit_core::command::{Applied, Expected};
use clusterkit_core::control::{ControlPlane, View};
use clusterkit_core::explain::{PlanRecord, PreviewId};
use clusterkit_core::id::{NodeId, PartitionId};
use clusterkit_core::lease::DeathNotice;
use clusterkit_core::member::message::{JoinReply, JoinRequest};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::operation::Operation;
use clusterkit_core::placement::Rows;
use clusterkit_core::platform::DesiredSize;
use clusterkit_core::security::Principal;
use clusterkit_core::time::UnixMillis;
use clusterkit_http::DurationHistogram;
use clusterkit_http::api::backup::RestoreMarker;
use clusterkit_http::api::compat::{JoinDocument, JoinReplyDocument};
use clusterkit_http::api::v1::{
    ExplainDocument, MoveDocument, PlanDocument, PlansDocument, RebalanceDocument, RotationRequest,
    StatusDocument, TokenRequest,
};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::backend::{
    Access, Backend, Balancer, MetricData, MetricValue, NodeInfo, PeerIdentity, Snapshots,
};
use clusterkit_http::calls::CallService;
use clusterkit_http::server::{Handler, Request};

use crate::config::address::HostPort;
use crate::error::NodeError;
use crate::member::local::Phase;
use crate::node::inner::Inner;
use crate::planning::balancer::LoadBalancer;
use crate::planning::planner::{Explained, Rebalance};
use crate::security::ca::Overlap;
use crate::service::peer_handler::Peers;

/// This node, as the endpoints see it.
#[derive(Debug)]
pub(crate) struct NodeBackend {
    inner: Arc<Inner>,
    peers: Arc<Peers>,
    /// Whether paths that are not the cluster's go to the application.
    has_app: bool,
}

impl NodeBackend {
    pub(crate) fn new(inner: Arc<Inner>) -> Self {
        let peers = Arc::new(Peers(Arc::clone(&inner)));
        Self {
            inner,
            peers,
            has_app: true,
        }
    }

    /// Serves only the paths of the cluster: for mounting in a server of the application.
    #[cfg(feature = "tower")]
    pub(crate) fn without_app(mut self) -> Self {
        self.has_app = false;
        self
    }
}

#[async_trait]
impl Backend for NodeBackend {
    fn application(&self) -> Option<Arc<dyn Handler>> {
        if !self.has_app {
            return None;
        }
        let program = self.inner.program.load();
        #[cfg(feature = "tower")]
        if program.is_none() {
            return Some(Arc::<clusterkit_http::tower::Unserved>::default());
        }
        program.as_deref().map(Arc::clone)
    }

    fn access(&self, head: &Request) -> Access {
        let Some(credentials) = &self.inner.security.credentials else {
            return Access::Open;
        };
        let reception = &self.inner.settings.reception;
        match credentials.access(head) {
            Access::Plain { .. } => Access::Plain {
                may_read: reception.plain_reads,
            },
            Access::Anonymous { .. } => Access::Anonymous {
                may_read: reception.open_reads,
            },
            // A node needs Raft messages from a member that it does not know yet only while it
            // hears from no leader.
            Access::Known(Principal::Newer(member)) if self.inner.ownership.has_lease() => {
                let text = format!("this node has a leader, and does not know member {member}");
                Access::Later(text)
            }
            // A node with a lease already knows the newest tokens, so a later retry would not help.
            Access::Later(reason) if self.inner.ownership.has_lease() => {
                Access::Unauthenticated(reason)
            }
            access => access,
        }
    }

    fn authorities(&self) -> Option<String> {
        let credentials = self.inner.security.credentials.as_ref()?;
        Some(credentials.authorities())
    }

    async fn rotate_authority(
        &self,
        wanted: RotationRequest,
    ) -> Result<Option<UnixMillis>, Problem> {
        let overlap = match wanted.overlap_s {
            None => Overlap::DAYS_30,
            Some(0) => Overlap::None,
            Some(seconds) => Overlap::For(Duration::from_secs(seconds)),
        };
        let rotated = self.inner.security.rotate_authority(overlap).await;
        rotated.map_err(|error| problem(&error))
    }

    async fn create_token(
        &self,
        wanted: TokenRequest,
        operator: Option<&str>,
    ) -> Result<String, Problem> {
        let grant = wanted.grant.0;
        let lifetime = wanted.expires_in_s.map(Duration::from_secs);
        let made =
            self.inner
                .security
                .create_token(grant, &wanted.name, lifetime, wanted.uses, operator);
        made.await
            .map(|token| token.to_string())
            .map_err(|error| problem(&error))
    }

    async fn revoke_token(&self, name: &str, operator: Option<&str>) -> Result<Applied, Problem> {
        let revoked = self.inner.security.revoke_token(name, operator).await;
        revoked.map_err(|error| problem(&error))
    }

    fn control(&self) -> Option<Arc<dyn ControlPlane>> {
        // A node that was removed must not serve its last topology.
        if self.inner.local.phase() >= Phase::Left {
            return None;
        }
        Some(self.inner.raft.try_control()?.plane())
    }

    fn peer(&self) -> Arc<dyn PeerHandler> {
        Arc::<Peers>::clone(&self.peers)
    }

    fn report_death(&self, notice: &DeathNotice) -> Result<(), Problem> {
        self.inner.deaths.handle_notice(notice)
    }

    fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            cluster: self.inner.local.cluster(),
            raft_id: self.inner.local.raft_id(),
        }
    }

    fn info(&self) -> NodeInfo {
        let time = self.inner.time();
        NodeInfo {
            id: self.inner.local.spec.id.clone(),
            name: Arc::clone(&self.inner.local.spec.name),
            uptime: time.now.saturating_since(self.inner.local.started),
            now: time.wall,
            last_sync: self.inner.last_sync(),
        }
    }

    fn is_in_second_cluster(&self) -> bool {
        self.inner.local.is_in_second_cluster()
    }

    fn unready_because(&self) -> Option<String> {
        // This is not part of `is_ready`, because an application may wait for readiness before it
        // continues the restore.
        let restoring = || {
            RestoreMarker::of(&self.inner.view().state)
                .map(|_| "a restore is unfinished: replicated partitions serve no requests")
        };
        // A load balancer must drop a leaving node before the node stops responding.
        let stopping = || {
            if self.inner.alarms.is_asked_to_stop(self.inner.clock.wall()) {
                Some("this node is about to stop")
            } else {
                None
            }
        };
        self.inner
            .unready()
            .or_else(|| restoring().or_else(stopping).map(String::from))
    }

    fn waits_for(&self) -> Option<String> {
        let is_starting =
            self.inner.local.phase() < Phase::Left && !self.inner.local.stopping.is_cancelled();
        self.inner.unready().filter(|_| is_starting)
    }

    fn unsynced_because(&self) -> Option<String> {
        self.inner.unsynced()
    }

    async fn prestop(&self, desired: Option<DesiredSize>) -> Result<Option<String>, Problem> {
        Ok(self.inner.prestop.step(desired).await)
    }

    fn unhealthy_because(&self) -> Option<String> {
        self.inner.unhealthy()
    }

    fn unsettled_because(&self) -> Option<String> {
        self.inner.unsettled()
    }

    fn has_quorum(&self) -> bool {
        self.inner.ownership.has_lease()
    }

    fn status(&self, view: &View) -> StatusDocument {
        self.inner.status_document(view)
    }

    fn is_cut_off(&self) -> bool {
        self.inner.contact.is_lost()
    }

    async fn cut_off(&self) {
        self.inner.contact.lost().await;
    }

    fn is_resuming(&self) -> bool {
        !self.inner.ownership.has_had_lease()
    }

    fn figures(&self) -> Vec<MetricValue> {
        let hooks = self.inner.hook_counters.figures();
        let counter = |name, help, value| MetricValue {
            name,
            help,
            value: MetricData::Counter(value),
        };
        let credentials = self.inner.security.credentials.as_ref();
        let has_key = credentials.is_some_and(|credentials| credentials.authority().is_some());
        let ends = credentials
            .and_then(|credentials| {
                credentials
                    .certificate_expiry()
                    .into_iter()
                    .chain(credentials.keyring().external_expiry())
                    .min()
            })
            .map(|at| MetricValue {
                name: "certificate_ends_timestamp_seconds",
                help: "When the first of the certificates that this node serves expires, unless \
                       it is renewed",
                value: MetricData::Gauge(at.0 / 1_000),
            });
        let clock_error = self.inner.cluster_clock.error_ms().unwrap_or(0);
        let mut figures = vec![
            MetricValue {
                name: "clock_error_seconds",
                help: "By how much the wall clock of this machine is off, if the other nodes \
                       disagree with it",
                value: MetricData::Gauge(clock_error.unsigned_abs() / 1_000),
            },
            counter(
                "requests_failed",
                "Requests of clients that failed because of the cluster",
                self.inner.requests.failed(),
            ),
            counter(
                "hooks_succeeded",
                "Hook calls that succeeded",
                hooks.succeeded,
            ),
            counter(
                "hooks_failed",
                "Hooks that failed or timed out",
                hooks.failed,
            ),
            counter("hooks_panicked", "Hooks that panicked", hooks.panicked),
            counter(
                "hooks_missed",
                "Events in dropped ranges from which events about nodes reached no hook",
                hooks.missed,
            ),
            counter(
                "hooks_recalled",
                "Partitions reported to hooks from the current state because their events were \
                 dropped",
                hooks.recalled,
            ),
            counter(
                "placement_fallbacks",
                "Placements replaced by the systematic layout",
                self.inner.planner.fallbacks(),
            ),
            counter(
                "copies",
                "Partition copies that the application has completed on this node",
                self.inner.measured.copied.load(Ordering::Relaxed),
            ),
            counter(
                "failovers",
                "Failed nodes whose partitions got other primaries while this node was the leader",
                self.inner.measured.replaced.load(Ordering::Relaxed),
            ),
            counter(
                "leader_changes",
                "Times at which this node has become the leader",
                self.inner.measured.leaderships.load(Ordering::Relaxed),
            ),
            MetricValue {
                name: "starved",
                help: "Whether the threads of this node have recently been scheduled much too late",
                value: MetricData::Gauge(self.inner.is_starved().into()),
            },
            MetricValue {
                name: "authority_copies",
                help: "Whether this node holds the cluster's CA key",
                value: MetricData::Gauge(has_key.into()),
            },
        ];
        figures.extend(ends);
        figures
    }

    fn durations(&self) -> Vec<DurationHistogram> {
        self.inner.measured.durations()
    }

    fn registered_metrics(&self) -> Vec<clusterkit_http::metrics::Metric> {
        let registered = self.inner.measured.registered.lock();
        let mut metrics = self.inner.measured.load.all(&self.inner.balancer.meter);
        metrics.extend(
            registered
                .iter()
                .flat_map(|application_metrics| application_metrics.iter().cloned()),
        );
        metrics
    }

    fn balancer(&self) -> Option<Arc<dyn Balancer>> {
        Some(Arc::<LoadBalancer>::clone(&self.inner.balancer))
    }

    fn snapshots(&self) -> Option<Arc<dyn Snapshots>> {
        self.inner.settings.answerers.snapshots.clone()
    }

    fn calls(&self) -> Option<Arc<dyn CallService>> {
        self.inner.settings.answerers.calls.clone()
    }

    fn legacy_addresses(&self) -> bool {
        self.inner.settings.legacy_addresses
    }

    async fn join(&self, join: JoinDocument) -> Result<JoinReplyDocument, Problem> {
        let node = join.node;
        let id = NodeId::new(&node.id).map_err(|error| invalid(&error))?;
        // The Go releases include the port in `ip`, and then send 0 as `port`.
        let address = match node.port {
            0 => node.ip.clone(),
            port => format!("{}:{port}", node.ip),
        };
        let fixed = |field: &str, text: &str| {
            HostPort::parse_fixed(field, text).map_err(|error| invalid(&error))
        };
        // A wildcard address is assumed to refer to this machine.
        let here = fixed("address", &self.inner.local.spec.address)?;
        let address = fixed("node.ip", &address)?.on(&here.host);
        let mut services = BTreeMap::new();
        for (name, service) in node.services {
            let service = fixed(&format!("node.services.{name}"), &service)?;
            services.insert(name, service.on(&address.host).to_string());
        }
        let address = address.to_string();
        let who = self
            .inner
            .discovery
            .identify(&address)
            .await
            .map_err(|error| {
                let message =
                    format!("node `{id}` announced {address}, but no node responds there: {error}");
                Problem::new(ProblemCode::AddressUnverified, message)
            })?;
        let mut spec = NodeSpec::new(id, who.from.disk, &address);
        spec.incarnation = who.from.incarnation;
        // The feature level of the node is not known until its process announces itself. Until
        // then, the node must not change the level of the cluster.
        let control = self.inner.raft.try_control();
        spec.feature_level = control.map_or(0, |control| control.view().state.feature_level());
        spec.services = Arc::new(services);
        if !node.name.is_empty() {
            spec.name = Arc::from(node.name.as_str());
        }
        let request = JoinRequest::new(spec);
        match self.inner.member.admit(request).await {
            JoinReply::Admitted { cluster, .. } => {
                let nodes = self.inner.view().state.nodes().len();
                Ok(JoinReplyDocument::new(cluster.to_string(), nodes, node.id))
            }
            JoinReply::NotLeader { .. } => Err(Problem::new(
                ProblemCode::NotLeader,
                "this node is not the leader",
            )),
            JoinReply::Later { reason } => Err(Problem::new(ProblemCode::NotReady, reason)),
            JoinReply::Refused { refusal, reason } => Err(Problem::new(refusal.into(), reason)),
        }
    }

    async fn drain(
        &self,
        node: &NodeId,
        on: bool,
        leave: bool,
        operator: Option<&str>,
    ) -> Result<Applied, Problem> {
        self.inner
            .planner
            .drain(node, on, leave, operator)
            .await
            .map_err(|error| problem(&error))
    }

    async fn remove(
        &self,
        node: &NodeId,
        force: bool,
        operator: Option<&str>,
    ) -> Result<Applied, Problem> {
        self.inner
            .planner
            .remove(node, force, operator)
            .await
            .map_err(|error| problem(&error))
    }

    async fn rebalance(
        &self,
        dry_run: bool,
        operator: Option<&str>,
    ) -> Result<RebalanceDocument, Problem> {
        let done = self.inner.planner.rebalance(dry_run, operator).await;
        Ok(document(done.map_err(|error| problem(&error))?, dry_run))
    }

    async fn apply_rebalance(
        &self,
        id: PreviewId,
        operator: Option<&str>,
    ) -> Result<RebalanceDocument, Problem> {
        let done = self.inner.planner.apply_rebalance(id, operator).await;
        Ok(document(done.map_err(|error| problem(&error))?, false))
    }

    async fn preview(&self, adjustment: &Adjustment) -> Result<RebalanceDocument, Problem> {
        let done = self.inner.planner.preview(adjustment).await;
        Ok(document(done.map_err(|error| problem(&error))?, true))
    }

    async fn adjust(
        &self,
        adjustment: &Adjustment,
        operator: Option<&str>,
    ) -> Result<Applied, Problem> {
        let applied = self.inner.planner.adjust(adjustment, operator).await;
        applied.map_err(|error| problem(&error))
    }

    async fn write_data(
        &self,
        key: String,
        value: Option<Arc<[u8]>>,
        expected: Expected,
        operator: Option<&str>,
    ) -> Result<Applied, Problem> {
        Ok(self
            .inner
            .raft
            .write_data(key, value, expected, operator)
            .await?)
    }

    async fn recover(&self, lost: &[NodeId], dry_run: bool) -> Result<Vec<PartitionId>, Problem> {
        let ordered = self.inner.recovery.give_up(lost, dry_run).await;
        ordered.map_err(|error| problem(&error))
    }

    async fn may_stop(&self, nodes: &[NodeId]) -> Result<MayStop, Problem> {
        let answer = self.inner.planner.may_stop(nodes).await;
        answer.map_err(|error| problem(&error))
    }

    async fn explain(
        &self,
        partition: Option<PartitionId>,
        node: Option<&NodeId>,
    ) -> Result<ExplainDocument, Problem> {
        let explained = self.inner.planner.explain(partition, node).await;
        let Explained {
            present,
            recorded,
            recorded_after: after,
        } = explained.map_err(|error| problem(&error))?;
        let node = node.cloned();
        Ok(ExplainDocument::new(
            partition, node, present, recorded, after,
        ))
    }

    async fn plans(&self) -> Result<PlansDocument, Problem> {
        let after = self.inner.view().plans.after();
        let plans = self
            .inner
            .planner
            .plans()
            .await
            .map_err(|error| problem(&error))?;
        let checked = move || plans.iter().map(PlanDocument::from).collect();
        let checked = self.inner.settings.environment.execution.run(checked).await;
        let checked = checked.map_err(|panic| Problem::new(ProblemCode::Internal, panic))?;
        Ok(PlansDocument::new(after, checked))
    }

    fn operations(&self) -> (Vec<Operation>, Option<bool>) {
        let member = self.inner.member.published.load();
        let protected = member.as_ref().and_then(|member| member.protected);
        (self.inner.operations(), protected)
    }

    async fn cancel(
        &self,
        operation: &Operation,
        operator: Option<&str>,
    ) -> Result<Applied, Problem> {
        let cancelled = self.inner.cancel(operation, operator).await;
        cancelled.map_err(|error| problem(&error))
    }
}

/// Returns the document of a rebalance, or of its preview.
fn document(done: Rebalance, dry_run: bool) -> RebalanceDocument {
    let Rebalance { report, record } = done;
    let moves = moves(&record);
    let mut document = RebalanceDocument::new(report.preview);
    document.dry_run = dry_run;
    document.epoch = report.epoch;
    document.id = report.id;
    document.plan = report.plan;
    document.moves = moves;
    document
}

/// Returns the partitions whose members or primary the plan changes.
fn moves(record: &PlanRecord) -> Vec<MoveDocument> {
    let named = |rows: &Rows, at: usize| -> Vec<String> {
        let known = |node: u16| record.input.nodes.get(usize::from(node));
        let row = rows.members(at).filter_map(known);
        row.map(|node| node.id.to_string()).collect()
    };
    let all = (0..record.placement.rows.len()).map(PartitionId::from_index);
    let changed = all.filter(|&partition| record.changes(partition));
    changed
        .map(|partition| {
            let from = named(&record.input.current, partition.index());
            let to = named(&record.placement.rows, partition.index());
            MoveDocument::new(partition, from, to)
        })
        .collect()
}

fn invalid(error: &clusterkit_core::config::ConfigError) -> Problem {
    Problem::invalid(&error.field, &error.value, &error.limit)
}

fn problem(error: &NodeError) -> Problem {
    let code = match error {
        NodeError::UnknownNode { .. } => ProblemCode::UnknownNode,
        NodeError::UnknownOperation { .. } => ProblemCode::UnknownOperation,
        NodeError::NotCancellable { .. }
        | NodeError::NotSecured
        | NodeError::Authority { .. }
        | NodeError::HasMajority
        | NodeError::StillRuns { .. } => ProblemCode::Rejected,
        NodeError::Storage { .. } => ProblemCode::Internal,
        NodeError::NoAuthority | NodeError::Keys { .. } => ProblemCode::NotReady,
        NodeError::Placement { .. } => ProblemCode::NotReady,
        NodeError::Invalid(_) => ProblemCode::InvalidArgument,
        NodeError::StalePreview { .. } => ProblemCode::StaleEpoch,
        NodeError::Timeout { .. } => ProblemCode::OutcomeUnknown,
        NodeError::Lookup(_) => ProblemCode::StaleRoute,
        NodeError::Propose(error) => error.into(),
    };
    Problem::new(code, error)
}
