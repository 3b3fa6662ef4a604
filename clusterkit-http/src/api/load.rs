//! The documents of `/v1/load` and `/v1/move`. `clusterkit_core::load` computes their figures.
//!
//! The `load` of a node is a multiple of its share by weight: 1 is the mean among equal nodes.

use clusterkit_core::id::{PartitionId, PlanId};
use clusterkit_core::load::rules::{Counts, Latencies, LoadBook, Obstacle, Round, Summary};
use clusterkit_core::load::{Balancing, LoadStep, StepCause, TakenStep};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use serde::{Deserialize, Serialize};

use super::text::rfc3339;

/// The maximum numbers of steps and of keys in a [`LoadDocument`].
const STEPS_SHOWN: usize = 50;
const KEYS_SHOWN: usize = 20;

/// `GET /v1/load`: the load in the leader's last four samples.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoadDocument {
    /// Which node is hot, why, and what the cluster does about it.
    pub text: String,
    /// The settings of the balancer.
    pub balancing: Balancing,
    /// The time between two samples.
    pub interval_ms: u64,
    /// The age of the newest sample. `None` until this leader has one.
    pub age_ms: Option<u64>,
    /// The load of the busiest node. 0 without load.
    pub imbalance: f64,
    /// The lowest imbalance that any placement can have: 1, or the imbalance that the hottest
    /// partition causes by itself.
    pub bound: f64,
    /// The traffic of all nodes.
    pub total: TrafficDocument,
    /// Every node.
    pub nodes: Vec<NodeLoadDocument>,
    /// The partitions, the hottest first, up to the parameter `limit`.
    pub partitions: Vec<PartitionLoadDocument>,
    /// The hottest keys, the hottest first.
    pub keys: Vec<KeyLoadDocument>,
    /// The last 60 samples, the newest last.
    pub history: Vec<SampleDocument>,
    /// The last steps, the newest first.
    pub steps: Vec<StepDocument>,
}

/// The traffic of a cluster, a node or a partition.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrafficDocument {
    /// Requests per second.
    pub requests_per_s: f64,
    /// Requests that have failed or were abandoned, per second.
    pub errors_per_s: f64,
    /// Units that the application has reported, per second.
    pub units_per_s: f64,
    /// How many threads the requests and jobs have occupied, on average.
    pub busy: f64,
    /// The median latency. `None` without requests, and for a partition.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the latency.
    pub p99_ms: Option<f64>,
}

/// The load of a node.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeLoadDocument {
    /// The id of the node.
    pub node: String,
    /// The load of the node's current primaries. Unlike `traffic`, it shows a handover at once.
    pub load: f64,
    /// The number of its primaries.
    pub primaries: usize,
    /// The traffic that the node has measured. `None` if it has not reported.
    pub traffic: Option<TrafficDocument>,
    /// The size of its replicas, if it is known.
    pub stored_bytes: Option<u64>,
    /// How many bytes of replicas it can hold, if that is known.
    pub capacity_bytes: Option<u64>,
    /// Whether the node is nearly full, so that it gets new replicas only if no other node can take
    /// them.
    pub nearly_full: bool,
    /// Why it is hot. `None` if it is not.
    pub cause: Option<CauseDocument>,
}

/// Why a node is hot, or why the balancer waits.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CauseDocument {
    /// The name of the cause, such as `hot_key` or `off`. Later versions may add names.
    pub code: String,
    /// A human-readable description of the cause.
    pub text: String,
}

/// The load of a partition.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionLoadDocument {
    /// The partition.
    pub partition: PartitionId,
    /// The id of its primary.
    pub primary: Option<String>,
    /// Its share of the cluster's load, 0 to 1.
    pub share: f64,
    /// Its traffic on all nodes.
    pub traffic: TrafficDocument,
    /// The size of one replica, if it is known.
    pub stored_bytes: Option<u64>,
}

/// The load of a key.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyLoadDocument {
    /// A hash of the key, which only the node that serves the key can compute.
    pub id: String,
    /// The first 64 bytes of the key. Only in `GET /v1/load/keys`, and only if the application
    /// allows it.
    pub name: Option<String>,
    /// Its partition.
    pub partition: PartitionId,
    /// The id of the node that serves it.
    pub node: String,
    /// Its share of the cluster's load, 0 to 1.
    pub share: f64,
}

/// The totals of one sample.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SampleDocument {
    /// When it was taken, RFC 3339.
    pub at: String,
    /// The traffic of all nodes.
    pub traffic: TrafficDocument,
    /// The load of the busiest node.
    pub imbalance: f64,
}

/// The handover of a primary, or the move of a replica.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StepDocument {
    /// The partition.
    pub partition: PartitionId,
    /// The id of the node that gives it up.
    pub from: String,
    /// The id of the node that takes it.
    pub to: String,
    /// Whether a replica is copied. Otherwise only the primary changes.
    pub copies: bool,
    /// `load`, `disk` or `operator`.
    pub cause: String,
    /// When it began, RFC 3339. `None` in a preview.
    pub at: Option<String>,
    /// The step and its reason in one sentence.
    pub text: String,
}

/// `GET /v1/load/plan`: the next round of the balancer. `POST /v1/move`: the step of an operator.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoadPlanDocument {
    /// The plan that carries out the steps. `None` in a preview, or if there is nothing to do.
    pub plan: Option<PlanId>,
    /// The steps.
    pub steps: Vec<StepDocument>,
    /// The number of bytes that the steps copy. `None` if a size is not known.
    pub bytes: Option<u64>,
    /// The reason why the balancer currently takes no step to balance the load.
    pub waits: Option<CauseDocument>,
    /// The effect on each node.
    pub nodes: Vec<OutlookDocument>,
}

/// The effect of a plan on one node, estimated from the last 12 samples.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OutlookDocument {
    /// The id of the node.
    pub node: String,
    /// Its load now.
    pub before: f64,
    /// Its load after the steps.
    pub after: f64,
    /// Why it stays hot. `None` if it does not.
    pub cause: Option<CauseDocument>,
}

/// The body of `POST /v1/load/balancing`. A missing field keeps its value.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BalancingRequest {
    /// `off`, `primaries` or `all`.
    pub mode: Option<String>,
    /// `requests`, `units` or `time`.
    pub measure: Option<String>,
    /// How far above its share the load of a node may stay, 3 to 100.
    pub threshold_percent: Option<u32>,
}

fn thousandths(value: impl Into<u64>) -> f64 {
    value.into() as f64 / 1_000.0
}

impl TrafficDocument {
    fn new(rates: &Counts, latencies: &Latencies) -> Self {
        let millis = |permille| Some(latencies.quantile(permille)?.as_micros() as f64 / 1_000.0);
        Self {
            requests_per_s: thousandths(rates.served()),
            errors_per_s: thousandths(rates.errors),
            units_per_s: thousandths(rates.units),
            busy: (rates.busy_micros / 1_000) as f64 / 1e6,
            p50_ms: millis(500),
            p99_ms: millis(990),
        }
    }
}

impl From<Obstacle> for CauseDocument {
    fn from(obstacle: Obstacle) -> Self {
        let code = obstacle.code().to_owned();
        let text = obstacle.to_string();
        Self { code, text }
    }
}

impl StepDocument {
    fn new(state: &ClusterState, step: &LoadStep, by: Option<&str>) -> Self {
        let from = state.name_of(step.from);
        let to = state.name_of(step.to);
        let [moved, source, target] = step.figures.map(thousandths);
        let percent = |share: f64| (share * 100.0).round();
        let why = match step.cause {
            StepCause::Operator => format!("{} asked for it", by.unwrap_or("an operator")),
            StepCause::Load if source > target => format!(
                "{from} had a load of {source:.2} and {to} of {target:.2}; the partition is \
                 {moved:.2}"
            ),
            StepCause::Disk if source > target => format!(
                "{from} was {} % full and {to} {} %",
                percent(source),
                percent(target)
            ),
            _ => String::from("in exchange, so that both keep their number of replicas"),
        };
        let partition = step.partition;
        let what = if step.is_copy { "replica" } else { "primary" };
        Self {
            text: format!("The {what} of partition {partition} moves from {from} to {to}: {why}."),
            partition,
            from,
            to,
            copies: step.is_copy,
            cause: step.cause.to_string(),
            at: None,
        }
    }

    /// Creates the document of a step that was carried out.
    #[must_use]
    pub fn of_taken(state: &ClusterState, taken: &TakenStep) -> Self {
        Self {
            at: Some(rfc3339(taken.at)),
            ..Self::new(state, &taken.step, taken.by.as_deref())
        }
    }
}

impl LoadDocument {
    /// Creates the document with at most `limit` partitions. `round` is the next round of the
    /// balancer.
    #[must_use]
    pub fn new(
        state: &ClusterState,
        book: &LoadBook,
        round: &Round,
        limit: usize,
        now: UnixMillis,
    ) -> Self {
        let summary = Summary::new(state, book, Some(round), now);
        let nodes = summary.nodes.iter().map(|node| NodeLoadDocument {
            node: state.name_of(node.node),
            load: thousandths(node.load),
            primaries: node.primaries,
            traffic: node
                .rates
                .map(|rates| TrafficDocument::new(&rates, &node.latencies)),
            stored_bytes: node.bytes,
            capacity_bytes: node.capacity,
            nearly_full: state.is_nearly_full(node.node),
            cause: node.obstacle.map(Into::into),
        });
        let partitions = summary.partitions.iter().take(limit).map(|load| {
            let primary = state
                .partition(load.partition)
                .and_then(|partition| partition.primary);
            PartitionLoadDocument {
                partition: load.partition,
                primary: primary.map(|node| state.name_of(node)),
                share: load.share as f64 / 1e6,
                traffic: TrafficDocument::new(&load.rates, &Latencies::default()),
                stored_bytes: book.size(load.partition),
            }
        });
        let keys = summary
            .keys
            .iter()
            .take(KEYS_SHOWN)
            .map(|hot_key| KeyLoadDocument {
                id: format!("{:016x}", hot_key.key.id),
                name: None,
                partition: hot_key.key.partition,
                node: state.name_of(hot_key.node),
                share: thousandths(hot_key.share),
            });
        let history = book.history().iter().map(|sample| SampleDocument {
            at: rfc3339(sample.at),
            traffic: TrafficDocument::new(&sample.rates, &sample.latencies),
            imbalance: thousandths(sample.imbalance),
        });
        let steps = state.load_steps().take(STEPS_SHOWN);
        let newest = book.history().back();
        Self {
            text: match newest {
                Some(_) => headline(state, &summary),
                None => String::from("the leader has no sample yet"),
            },
            balancing: state.balancing(),
            interval_ms: u64::try_from(book.interval().as_millis()).unwrap_or(u64::MAX),
            age_ms: newest.map(|sample| now.0.saturating_sub(sample.at.0)),
            imbalance: thousandths(summary.imbalance),
            bound: thousandths(summary.bound),
            total: TrafficDocument::new(&summary.rates, &summary.latencies),
            nodes: nodes.collect(),
            partitions: partitions.collect(),
            keys: keys.collect(),
            history: history.collect(),
            steps: steps
                .map(|step| StepDocument::of_taken(state, step))
                .collect(),
        }
    }
}

fn headline(state: &ClusterState, summary: &Summary) -> String {
    let hot = summary
        .nodes
        .iter()
        .filter_map(|node| Some((node, node.obstacle?)));
    match hot.max_by_key(|hot_node| hot_node.0.load) {
        Some((node, cause)) => {
            let name = state.name_of(node.node);
            let load = thousandths(node.load);
            format!("{name} is hot, with {load:.2} times its share of the load; {cause}")
        }
        None if summary.imbalance == 0 => format!(
            "no node has load, measured in {}",
            state.balancing().measure
        ),
        None => String::from("no node is hot"),
    }
}

impl LoadPlanDocument {
    /// Creates the preview of `round`.
    #[must_use]
    pub fn new(state: &ClusterState, book: &LoadBook, round: &Round, now: UnixMillis) -> Self {
        let summary = Summary::new(state, book, Some(round), now);
        let limit = state.balancing().hot_limit();
        let nodes = summary.nodes.iter().filter_map(|node| {
            let outlook = round.nodes.get(&node.node)?;
            Some(OutlookDocument {
                node: state.name_of(node.node),
                before: thousandths(outlook.before),
                after: thousandths(outlook.after),
                cause: node
                    .obstacle
                    .filter(|_| outlook.after > limit)
                    .map(Into::into),
            })
        });
        let copies = round.steps.iter().filter(|step| step.is_copy);
        let steps = round.steps.iter();
        Self {
            plan: None,
            steps: steps
                .map(|step| StepDocument::new(state, step, None))
                .collect(),
            bytes: copies.map(|step| book.size(step.partition)).sum(),
            waits: round.waits.map(Into::into),
            nodes: nodes.collect(),
        }
    }
}
