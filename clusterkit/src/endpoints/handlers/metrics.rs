//! `GET /metrics` as Prometheus text, or as the JSON document of the Go releases. Each request
//! reads the values from the current view.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use clusterkit_core::alarm::AlarmKind;
use clusterkit_core::control::{ControlStats, Leadership, View};
use clusterkit_core::node::NodeStatus;
use clusterkit_core::operation::Operation;
use clusterkit_core::pause::Work;
use clusterkit_core::status::Verdict;
use clusterkit_core::status::codes::CODES;
use clusterkit_core::time::UnixMillis;
use clusterkit_http::api::compat::MetricsDocument;
use clusterkit_http::api::rfc3339;
use clusterkit_http::api::v1::StatusDocument;
use clusterkit_http::limit::ProcessLimit;
use clusterkit_http::server::{Request, Response};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::endpoints::exposition::Exposition;
use crate::endpoints::{ClusterApi, node_metrics};
use crate::telemetry::families::{Counters, Metric};

/// All statuses of a node. Each one is always reported, so that its series exists even if the count
/// is zero.
const STATUSES: [NodeStatus; 4] = [
    NodeStatus::Joining,
    NodeStatus::Active,
    NodeStatus::Draining,
    NodeStatus::Down,
];

impl ClusterApi {
    pub(crate) fn metrics(&self, request: &Request) -> Response {
        let format = Exposition::of(request);
        if format != Exposition::Json {
            return self.metrics_text(format);
        }
        let control = self.node.served_control();
        let view = control.as_ref().map(|control| control.view());
        let stats = control.as_ref().map(|control| control.stats());
        Response::json(
            200,
            &MetricsDocument {
                node_count: view.as_ref().map_or(0, |v| v.state.nodes().len()),
                partition_count: view.as_ref().map_or(0, |v| v.state.partitions().len()),
                request_count: self.request_count(),
                error_count: self.error_count(),
                last_sync: rfc3339(self.node.last_sync()),
                is_leader: view.as_ref().is_some_and(|v| self.leadership(v).is_leader),
                raft_state: stats.map_or_else(|| String::from("Joining"), |stats| stats.state),
                uptime_seconds: self.node.uptime().as_secs(),
            },
        )
    }

    /// Returns all metrics as text.
    fn metrics_text(&self, format: Exposition) -> Response {
        let mut registry = Registry::with_prefix("clusterkit");
        let version = vec![("version", env!("CARGO_PKG_VERSION"))];
        registry.register("build", "The running build", Info::new(version));
        counter(
            &mut registry,
            "requests",
            "HTTP requests served, including those of peers",
            self.request_count(),
        );
        counter(
            &mut registry,
            "request_errors",
            "HTTP responses with status 400 or above",
            self.error_count(),
        );
        gauge(
            &mut registry,
            "watchers",
            "Open watches",
            self.watcher_count(),
        );
        seconds(
            &mut registry,
            "uptime",
            "Time since the process started",
            self.node.uptime(),
        );
        seconds(
            &mut registry,
            "last_sync_timestamp",
            "Time at which this node was last in contact with the cluster, since 1970",
            Duration::from_millis(self.node.last_sync().value()),
        );
        gauge(
            &mut registry,
            "last_sync_timestamp_milliseconds",
            "Same as clusterkit_last_sync_timestamp_seconds, in milliseconds",
            self.node.last_sync().value(),
        );
        node_metrics::register(&self.node, &mut registry);
        limits_reached().register(&mut registry);
        self.durations.register(&mut registry);
        for durations in self.node.measured.durations() {
            durations.register(&mut registry);
        }
        let measured = &self.node.measured;
        for metric in measured.load.all(&self.node.balancer.meter) {
            metric.register(&mut registry);
        }
        for application_metrics in measured.registered.lock().iter() {
            for metric in application_metrics.iter() {
                metric.register(&mut registry);
            }
        }
        if let Some(control) = self.node.served_control() {
            raft_metrics(&mut registry, &control.stats());
            let view = control.view();
            cluster_metrics(&mut registry, &view, self.leadership(&view));
            event_metrics(&mut registry, view.state.last_event().value(), format);
            status_metrics(&mut registry, &self.node.status_document(&view));
            if let Some(at) = view.state.last_backup_at() {
                let help = "Time at which the last backup was complete, since 1970";
                let at = Duration::from_millis(at.value());
                seconds(&mut registry, "last_backup_timestamp", help, at);
            }
            let this = self.node.local.raft_id();
            if let Some(share) = this.and_then(|this| self.shares(&view).get(&this).copied()) {
                let bounds = [("floor", share.floor), ("ceiling", share.ceil)];
                gauges(
                    &mut registry,
                    "share_copies",
                    "Replicas that this node should hold",
                    bounds.map(|(bound, value)| ([("bound", bound)], value)),
                );
            }
            operation_metrics(
                &mut registry,
                &self.node.operations(),
                self.node.clock.wall(),
            );
        }
        format.respond(&registry)
    }
}

/// The cluster status, as `/v1/status` reports it.
fn status_metrics(registry: &mut Registry, status: &StatusDocument) {
    let verdicts = Verdict::ALL.map(|verdict| {
        let is_it = status.state == verdict.as_str();
        ([("state", verdict.as_str())], u64::from(is_it))
    });
    gauges(
        registry,
        "status",
        "1 for the state of the cluster, 0 for the others",
        verdicts,
    );
    // Every known code has a series. A node of a later release may report further codes.
    let mut findings = BTreeMap::new();
    for code in CODES {
        findings.insert([("code", *code)], 0);
    }
    for finding in &status.findings {
        *findings.entry([("code", &*finding.code)]).or_default() += 1_usize;
    }
    let help = "Findings in the status by code";
    gauges(registry, "findings", help, findings);
    let alarms = AlarmKind::ALL.iter().map(|kind| {
        let raised = status
            .alarms
            .iter()
            .filter(|alarm| alarm.kind == kind.as_str());
        ([("kind", kind.as_str())], raised.count())
    });
    gauges(registry, "alarms", "Raised alarms by kind", alarms);
    let notices = ["machine", "stop"].map(|kind| {
        let shown = status.notices.iter().filter(|notice| notice.kind == kind);
        ([("kind", kind)], shown.count())
    });
    gauges(
        registry,
        "notices",
        "Notices in the status by kind",
        notices,
    );
    gauge(
        registry,
        "quorum_ok",
        "1 while this node is in contact with a quorum",
        u64::from(status.quorum.ok),
    );
    gauge(
        registry,
        "nodes_may_fail",
        "Nodes that may fail before some data becomes unavailable",
        status.may_fail.nodes,
    );
    gauge(
        registry,
        "partitions_without_primary",
        "Partitions that no node serves",
        status.partitions.unserved,
    );
    gauge(
        registry,
        "partitions_read_only",
        "Partitions that serve reads and refuse writes",
        status.partitions.read_only,
    );
    gauge(
        registry,
        "partitions_short",
        "Partitions with fewer in-sync replicas than the nodes of the cluster can hold",
        status.partitions.short,
    );
}

fn operation_metrics(registry: &mut Registry, operations: &[Operation], now: UnixMillis) {
    let mut counts = BTreeMap::new();
    let mut oldest = BTreeMap::new();
    for operation in operations {
        let kind = operation.kind.as_str();
        let state = operation.state.as_str();
        *counts
            .entry([("kind", kind), ("state", state)])
            .or_insert(0) += 1;
        let age = now.saturating_since(operation.since).as_secs();
        let oldest = oldest.entry([("kind", kind)]).or_insert(age);
        *oldest = age.max(*oldest);
    }
    gauges(registry, "operations", "Running cluster operations", counts);
    gauges(
        registry,
        "operation_oldest_seconds",
        "Age of the oldest running operation of this kind",
        oldest,
    );
}

fn raft_metrics(registry: &mut Registry, stats: &ControlStats) {
    gauge(registry, "raft_term", "The current Raft term", stats.term);
    gauge(
        registry,
        "raft_last_log_index",
        "The index of the last entry in the local Raft log",
        stats.last_log_index,
    );
    gauge(
        registry,
        "raft_commit_index",
        "The index of the last entry known to be committed",
        stats.commit_index,
    );
    gauge(
        registry,
        "raft_applied_index",
        "The index of the last applied entry",
        stats.applied_index,
    );
    gauge(registry, "raft_voters", "Raft voters", stats.voters.len());
    if let Some(answering) = stats.answering {
        gauge(
            registry,
            "voters_answering",
            "Raft voters that respond to this leader",
            answering,
        );
    }
    gauge(
        registry,
        "raft_learners",
        "Raft learners: members without a vote",
        stats.learners.len(),
    );
}

fn cluster_metrics(registry: &mut Registry, view: &View, leadership: Leadership) {
    let state = &view.state;
    let topology = &view.topology;
    let nodes = STATUSES.map(|status| {
        let count = state.nodes().filter(|node| node.status == status).count();
        ([("status", status.as_str())], count)
    });
    gauges(registry, "nodes", "Nodes by status", nodes);
    let slow = state.live_slow_node();
    let name = slow
        .map(|slow| state.name_of(slow.node))
        .unwrap_or_default();
    let resource = slow.map_or("", |slow| slow.resource.as_str());
    let series = [(
        [("peer", name.as_str()), ("resource", resource)],
        u64::from(slow.is_some()),
    )];
    gauges(
        registry,
        "slow_node",
        "1 for the node that is slow, with the resource",
        series,
    );
    let paused = Work::ALL.map(|work| {
        let is_paused = state.is_paused(work);
        ([("work", work.as_str())], u64::from(is_paused))
    });
    gauges(registry, "paused", "1 while this work is paused", paused);
    gauge(
        registry,
        "is_leader",
        "1 on the Raft leader",
        u64::from(leadership.is_leader),
    );
    gauge(
        registry,
        "has_leader",
        "1 while a leader is known",
        u64::from(leadership.leader.is_some()),
    );
    gauge(
        registry,
        "epoch",
        "The version of the topology",
        topology.epoch().value(),
    );
    let partitions = state.partitions();
    gauge(
        registry,
        "partitions",
        "Partitions of the cluster",
        partitions.len(),
    );
    let wanted = state.config().replication_factor as usize;
    let in_sync = partitions
        .iter()
        .map(|partition| partition.in_sync().count());
    gauge(
        registry,
        "partitions_under_replicated",
        "Partitions with fewer in-sync replicas than the replication factor",
        in_sync.filter(|&count| count < wanted).count(),
    );
    gauge(
        registry,
        "moves_in_flight",
        "Partitions that are moving to other nodes",
        state.moves_in_flight(),
    );
    gauge(
        registry,
        "partitions_primary",
        "Partitions of which this node is the primary",
        topology
            .partitions()
            .filter(|&p| topology.is_primary(p))
            .count(),
    );
    gauge(
        registry,
        "partitions_replica",
        "Partitions of which this node is a replica",
        topology
            .partitions()
            .filter(|&p| topology.is_replica(p))
            .count(),
    );
}

fn event_metrics(registry: &mut Registry, events: u64, format: Exposition) {
    gauge(
        registry,
        "events",
        "Same as clusterkit_events_total",
        events,
    );
    let help = "Events of the cluster so far";
    if format == Exposition::OpenMetrics {
        // OpenMetrics names the family of a counter without `_total`, which would collide with the
        // gauge.
        registry.register("events_total", help, Untyped(clamped(events)));
    } else {
        counter(registry, "events", help, events);
    }
}

/// A series of the OpenMetrics type `unknown`.
#[derive(Debug)]
struct Untyped(i64);

impl EncodeMetric for Untyped {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        encoder.encode_gauge(&self.0)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Unknown
    }
}

/// Returns the counter of the refusals at each limit of this process.
fn limits_reached() -> Metric {
    let help = "Times that clients have reached a limit of this process";
    let counters = Counters::new("limit_reached", help);
    for (limit, count) in ProcessLimit::refusals() {
        counters.add(&[("limit", limit)], count);
    }
    Metric::Counters(counters)
}

pub(crate) fn counter(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstCounter::new(value));
}

pub(crate) fn gauge<T: TryInto<i64>>(registry: &mut Registry, name: &str, help: &str, value: T) {
    registry.register(name, help, ConstGauge::new(clamped(value)));
}

fn seconds(registry: &mut Registry, name: &str, help: &str, value: Duration) {
    let value = ConstGauge::new(value.as_secs_f64());
    registry.register_with_unit(name, help, Unit::Seconds, value);
}

/// Registers one series for each list of labels.
fn gauges<'a, const N: usize, T: TryInto<i64>>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = ([(&'static str, &'a str); N], T)>,
) {
    let family = Family::<Vec<(&str, String)>, Gauge>::default();
    for (labels, value) in series {
        let labels = labels.map(|(name, value)| (name, value.to_owned())).into();
        family.get_or_create(&labels).set(clamped(value));
    }
    registry.register(name, help, family);
}

fn clamped<T: TryInto<i64>>(value: T) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}
