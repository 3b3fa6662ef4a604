//! [`Status`]: the health of a cluster, as one list of [`Finding`]s.
//!
//! Each rule is a function in a submodule, which returns the findings that hold. The worst finding
//! gives the verdict and the headline. `/v1/status`, the CLI, the dashboard, the metrics and the
//! log all read this list, so they never disagree.

mod absence;
mod facts;
mod finding;
mod machines;
mod nodes;
mod outage;
mod progress;
mod quorum;
mod redundancy;
mod reports;
mod settings;
mod text;
mod tokens;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::alarm::Alarm;
use crate::collections::CollectTree as _;
use crate::copying::ProgressTracker;
pub use crate::model::codes;
use crate::operation::operations;
use crate::state::ClusterState;
use crate::text::counted;
use crate::time::UnixMillis;
use facts::Facts;
pub use facts::Votes;
pub use facts::{ExternalOutage, LocalFacts};
pub use finding::{Finding, Severity};

type Rule = fn(&Facts<'_>) -> Vec<Finding>;

/// These rules check the partitions and the nodes. They run only with a quorum, because the state
/// would otherwise be outdated.
const WITH_QUORUM: &[Rule] = &[
    outage::outages,
    nodes::down,
    redundancy::under_replicated,
    redundancy::lost,
    redundancy::too_few_nodes,
    progress::rebalance,
    progress::pauses,
    settings::no_spare_replica,
];

const ALWAYS: &[Rule] = &[
    quorum::control_plane,
    quorum::missing,
    outage::restore,
    reports::alarms,
    nodes::unhealthy,
    nodes::slow,
    nodes::flapping,
    nodes::nearly_full,
    machines::crowded,
    progress::last_applier,
    progress::late_final_copy,
    progress::long_operations,
    settings::rollouts,
    settings::replaced_names,
    settings::empty_primary_zones,
    settings::few_partitions,
    tokens::join,
    tokens::clients,
    reports::notices,
];

/// The overall health of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "documented as a closed set")]
pub enum Verdict {
    /// Every partition is served and fully replicated.
    Healthy,
    /// Every partition is served and fully replicated, and a rebalance is in progress.
    Moving,
    /// Every partition is served, but requests keep failing, a failure has cost replicas or voters,
    /// a node is unhealthy or slow, or an alarm is raised.
    Degraded,
    /// Some partitions reject reads or writes, or the cluster has no quorum.
    Unavailable,
}

impl Verdict {
    /// All verdicts, the best first.
    pub const ALL: [Self; 4] = [
        Self::Healthy,
        Self::Moving,
        Self::Degraded,
        Self::Unavailable,
    ];

    /// Returns the name: `healthy`, `moving`, `degraded` or `unavailable`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Moving => "moving",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// The state of a whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// Everything that is wrong or worth knowing, the worst first. The next four fields and
    /// `warnings` summarise this list.
    pub findings: Vec<Finding>,
    /// The verdict, which the worst finding determines.
    pub verdict: Verdict,
    /// When the problem began. `None` if there is no problem, or if the time is unknown.
    pub since: Option<UnixMillis>,
    /// A summary of the current situation.
    pub text: String,
    /// What happens next, or what the operator can do.
    pub next: Option<String>,
    /// Number of partitions.
    pub partitions: usize,
    /// How many in-sync replicas each partition should have.
    pub wanted: usize,
    /// Number of partitions with fewer live in-sync replicas than `wanted`.
    #[doc(alias = "under_replicated")]
    pub short: usize,
    /// Number of partitions that no node serves.
    pub unserved: usize,
    /// Number of partitions that reject only writes: fewer than `min_in_sync` replicas are in sync,
    /// or have disk space.
    pub read_only: usize,
    /// How many arbitrary nodes may fail before some partition is unavailable, or has fewer than
    /// `min_in_sync` in-sync replicas with disk space.
    pub may_fail: usize,
    /// Whether the Raft quorum limits `may_fail`. Otherwise the replicas do.
    pub is_limited_by_voters: bool,
    /// One line for each problem that `text` omits, whatever the verdict.
    pub warnings: Vec<String>,
    /// The alarms that are raised, the most urgent first.
    pub alarms: Vec<Alarm>,
    /// The reasons for which nodes are going away, by node id. A node that stays has no entry.
    pub departures: BTreeMap<String, Vec<String>>,
}

impl Status {
    /// Computes the status of the cluster in `state` at the time `now`.
    #[must_use]
    pub fn of(state: &ClusterState, votes: &Votes, now: UnixMillis) -> Self {
        let local = LocalFacts {
            operations: operations(state, None, &ProgressTracker::default(), now),
            max_voters: votes.voters.len(),
            ..LocalFacts::default()
        };
        Self::on_node(state, votes, &local, now)
    }

    /// Returns the status with the findings that need the `local` facts of the responding node.
    #[must_use]
    pub fn on_node(
        state: &ClusterState,
        votes: &Votes,
        local: &LocalFacts,
        now: UnixMillis,
    ) -> Self {
        let facts = Facts::new(state, votes, local, now);
        let with_quorum = WITH_QUORUM.iter().filter(|_| votes.has_quorum);
        let findings = with_quorum.chain(ALWAYS).flat_map(|rule| rule(&facts));
        let findings = finding::ranked(findings.collect());
        let worst = findings.first();
        let worst = worst.filter(|finding| finding.severity > Severity::Warning);
        let others = findings.iter().skip(worst.iter().len());
        let warnings = others.filter(|finding| finding.is_blocker());
        let partitions = state.partitions().len();
        let (may_fail, is_limited_by_voters) = facts.fault_tolerance();
        let healthy_text = || {
            let partitions = counted(partitions, "partition");
            let factor = state.config().replication_factor as usize;
            if facts.wanted < factor {
                format!("{partitions} have {} of {factor} copies", facts.wanted)
            } else {
                format!("{partitions} have all copies")
            }
        };
        Self {
            verdict: worst.map_or(Verdict::Healthy, |worst| match worst.severity {
                Severity::Info | Severity::Warning => Verdict::Healthy,
                Severity::Moving => Verdict::Moving,
                Severity::Degraded => Verdict::Degraded,
                Severity::Unavailable => Verdict::Unavailable,
            }),
            since: worst.and_then(|worst| worst.since),
            text: worst.map_or_else(healthy_text, |worst| worst.cause.clone()),
            next: worst.map_or_else(|| notes(&findings), |worst| worst.advice.clone()),
            warnings: warnings.map(|finding| finding.line(now)).collect(),
            partitions,
            wanted: facts.wanted,
            short: facts.short.len(),
            unserved: facts.unserved(),
            read_only: facts.read_only(),
            may_fail,
            is_limited_by_voters,
            alarms: state.alarms(),
            departures: departures(state, now),
            findings,
        }
    }
}

/// Returns what is worth knowing about a healthy cluster.
fn notes(findings: &[Finding]) -> Option<String> {
    let notes = findings.iter();
    let notes = notes.filter(|finding| finding.severity == Severity::Info);
    let parts = notes.flat_map(|finding| [Some(&*finding.cause), finding.advice.as_deref()]);
    let parts = Vec::from_iter(parts.flatten());
    if !parts.is_empty() {
        Some(parts.join("; "))
    } else {
        None
    }
}

fn departures(state: &ClusterState, now: UnixMillis) -> BTreeMap<String, Vec<String>> {
    let departing = state.nodes().filter_map(|node| {
        let names = state.departure(node).names(node.status, now);
        let reasons = Vec::from_iter(names.map(String::from));
        if !reasons.is_empty() {
            Some((node.id.to_string(), reasons))
        } else {
            None
        }
    });
    departing.collect_tree()
}
