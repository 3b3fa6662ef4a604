//! [`Status`]: the overall health of a cluster, summarised in one sentence.
//!
//! Both the endpoint `/v1/status` and the dashboard show it, so they never disagree.

mod flapping;
mod machines;
mod notices;
mod outage;
mod redundancy;
mod slow_node;
mod text;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::alarm::{Alarm, AlarmKind};
use crate::collections::CollectTree as _;
use crate::copying::CopyBook;
use crate::event::PlanTrigger;
use crate::id::{NodeId, PartitionId, RaftId};
use crate::node::{Node, NodeStatus};
use crate::notice::{Notice, ShownNotice};
use crate::operation::{Operation, operations, planned};
use crate::partition::Partition;
use crate::pause::Work;
use crate::state::ClusterState;
use crate::text::counted;
use crate::time::UnixMillis;
use outage::Outage;
use text::{are_down, names, repair};

/// The overall health of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "documented as a closed set")]
pub enum Verdict {
    /// Every partition is served and fully replicated.
    Healthy,
    /// The same, and a rebalance is in progress.
    Moving,
    /// Every partition is served, but requests keep failing, a failure has cost replicas or voters, a node is unhealthy
    /// or slow, or an alarm is raised.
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

/// The Raft voters, and whether a quorum of them is reachable.
///
/// Both lists are empty on an external control plane, and on a starting node that has not received the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "nodes build it for each request")]
pub struct Votes {
    /// The voters.
    pub voters: Vec<RaftId>,
    /// Whether a quorum, or the external control plane, currently supports a leader.
    #[doc(alias = "has_quorum")]
    pub have_majority: bool,
    /// The non-voting members that replicate the Raft log and can replace a lost voter.
    pub standbys: Vec<RaftId>,
}

/// What the responding node knows besides the replicated state.
///
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
#[derive(Debug, Default)]
#[allow(clippy::exhaustive_structs, reason = "nodes build it for each request")]
pub struct LocalFacts {
    pub node: Option<NodeId>,
    /// Its own notices. The log lacks them without a quorum, and below feature level 10.
    pub notices: Vec<Notice>,
    pub operations: Vec<Operation>,
    pub max_voters: usize,
}

/// The state of a whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The verdict.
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
    /// Number of partitions that reject only writes: fewer than `min_in_sync` replicas are in sync, or have disk space.
    pub read_only: usize,
    /// How many arbitrary nodes may fail before some partition is unavailable, or has fewer than `min_in_sync` in-sync
    /// replicas with disk space.
    pub may_fail: usize,
    /// Whether the Raft quorum limits `may_fail`. Otherwise the replicas do.
    pub is_limited_by_voters: bool,
    /// What the operator should know, whatever the verdict, such as nearly full disks and the alarms that `text` omits.
    pub warnings: Vec<String>,
    /// The alarms that are raised, the most urgent first.
    pub alarms: Vec<Alarm>,
    /// The reasons for which nodes are going away, by node id. A node that stays has no entry.
    pub departures: BTreeMap<String, Vec<String>>,
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    pub notices: Vec<ShownNotice>,
}

impl Status {
    /// Computes the status of the cluster in `state` at the time `now`.
    #[must_use]
    pub fn of(state: &ClusterState, votes: &Votes, now: UnixMillis) -> Self {
        let local = LocalFacts {
            operations: operations(state, None, &CopyBook::default(), now),
            max_voters: votes.voters.len(),
            ..LocalFacts::default()
        };
        Self::on_node(state, votes, &local, now)
    }

    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    #[must_use]
    pub fn on_node(
        state: &ClusterState,
        votes: &Votes,
        local: &LocalFacts,
        now: UnixMillis,
    ) -> Self {
        let takers = state.nodes().filter(|node| node.takes_data()).count();
        let factor = state.config().replication_factor as usize;
        let all = || state.partitions().iter();
        // Before the first placement, the cluster has no data.
        let is_empty = all().all(Partition::is_unplaced);
        let copies = all().map(|partition| {
            let copies = partition.in_sync().filter(|&node| state.is_live(node));
            copies.count()
        });
        let copies: Vec<usize> = copies.collect();
        let outages = Outage::of_all(state);
        let count = |counts: fn(Outage) -> bool| {
            let found = outages.iter().filter(|(outage, _)| counts(*outage));
            found.count()
        };
        // An evicted node gets no more data, but its replicas still count as missing.
        let missed = state.nodes().filter(|node| {
            state.departure(node).is_evicted()
                && all().any(|partition| partition.is_member(node.raft_id))
        });
        let wanted = factor.min(takers + missed.count());
        let is_short = |copies: &&usize| !is_empty && **copies < wanted;
        let short = copies.iter().filter(is_short).count();
        let available = state.partitions_by_id().map(|(id, _)| {
            let replicas = state.available_replicas(id);
            replicas
                .filter(|&node| !outage::is_full(state, node))
                .count()
        });
        let least = available.min().unwrap_or_default();
        let up = votes.voters.iter().filter(|&&voter| state.is_live(voter));
        let spare_votes = up.count().saturating_sub(votes.voters.len() / 2 + 1);
        let spare_copies = least
            .saturating_sub(state.config().min_in_sync as usize)
            .min(redundancy::spare_appliers(state));
        // While Raft replaces its only voter, it lists both nodes as standbys.
        let has_voters = !votes.voters.is_empty() || !votes.standbys.is_empty();
        let may_fail = match (votes.have_majority, has_voters) {
            (false, _) => 0,
            (true, false) => spare_copies,
            (true, true) => spare_votes.min(spare_copies),
        };
        let mut status = Self {
            verdict: Verdict::Unavailable,
            since: None,
            text: String::new(),
            next: None,
            partitions: state.partitions().len(),
            wanted,
            short,
            unserved: count(|outage| !outage.is_read_only()),
            read_only: count(Outage::is_read_only),
            may_fail,
            is_limited_by_voters: has_voters && (!votes.have_majority || may_fail < spare_copies),
            warnings: Vec::new(),
            notices: Vec::new(),
            alarms: state.alarms(),
            departures: departures(state, now),
        };
        let down = |counts: &dyn Fn(RaftId) -> bool| -> Vec<&Arc<Node>> {
            let down = state.nodes().filter(|node| node.status == NodeStatus::Down);
            down.filter(|node| counts(node.raft_id)).collect()
        };
        let since = |nodes: &[&Arc<Node>]| nodes.iter().map(|node| node.status_since).min();
        let members = down(&|node| all().any(|it| it.is_member(node)));
        let mut live = state.nodes().filter(|node| node.status.is_live());
        let unhealthy = live.find_map(|node| Some((node, state.unhealthy_report(node.raft_id)?)));
        let last_change = state.events().next_back().map(|event| event.at);
        if !votes.have_majority && !has_voters {
            status.text = String::from("no leader responds to this node");
            let next = "check that this node can reach the control plane and the other nodes";
            status.next = Some(next.into());
        } else if !votes.have_majority {
            let voters = down(&|node| votes.voters.contains(&node));
            status.text = String::from("no majority of the voters answers this node");
            status.next = Some(
                match voters.is_empty() {
                    true => "start the other voters again, or mend the network between them".into(),
                    false => format!("start {} again", names(&voters)),
                } + "; a node that runs says in /v1/ready what it waits for",
            );
        } else if !outages.is_empty() {
            (status.since, status.text, status.next) = outage::describe(state, &outages, now);
        } else if is_empty {
            status.verdict = Verdict::Moving;
            status.text = String::from("no partition is placed yet");
            let next = "partitions are placed when enough nodes have joined";
            status.next = Some(next.into());
        } else if !members.is_empty() {
            status.verdict = Verdict::Degraded;
            status.since = since(&members);
            status.text = are_down(&members) + &scarce(state, &copies);
            status.next = Some(repair(state, &members, now));
        } else if let Some((node, report)) = unhealthy {
            status.verdict = Verdict::Degraded;
            status.since = Some(report.since);
            status.text = format!("{} is unhealthy: {}", node.id, report.reason);
            let next =
                "in-sync replicas on healthy nodes take over its primary roles until it recovers";
            status.next = Some(next.into());
        } else if short > 0 && least < wanted && !grows(state) {
            status.verdict = Verdict::Degraded;
            let behind = all().flat_map(|partition| &partition.behind);
            let asked = behind.filter_map(|it| it.stage.map(|_| it.asked_at));
            let planned = state.shared_plan().map(|it| it.accepted().started_at);
            status.since = asked.chain(planned).min().or(last_change);
            let verb = if short == 1 { "is" } else { "are" };
            status.text = format!("{} {verb} under-replicated", counted(short, "partition"));
            status.next = Some(match state.is_paused(Work::Repair) {
                true => "repair is paused, so the missing replicas are not rebuilt".into(),
                false => "the missing replicas are being rebuilt".into(),
            });
        } else if let Some(lost) = redundancy::lost(state, votes, local.max_voters) {
            status.verdict = Verdict::Degraded;
            (status.since, status.text, status.next) = lost;
        } else if let Some(plan) = state.plan() {
            status.verdict = Verdict::Moving;
            let (done, all) = (plan.partitions_moved, plan.partitions_to_move);
            status.since = Some(plan.started_at);
            status.text = format!("{done} of {} moved", counted(all as usize, "partition"));
            let next = "the current replicas serve until the new ones are in sync";
            status.next = Some(next.into());
        } else if let Some(due) = planned(state) {
            // A change has just been made. What moves is not known yet.
            status.verdict = Verdict::Moving;
            (status.since, status.text) = (last_change, due);
        } else {
            status.verdict = Verdict::Healthy;
            status.text = format!(
                "{} have all copies",
                counted(status.partitions, "partition")
            );
            let mut notes: Vec<String> = state.pauses().iter().map(ToString::to_string).collect();
            let idle = down(&|_| true);
            if !idle.is_empty() {
                let names = names(&idle);
                notes.push(format!(
                    "{names} has no data and is down: start it again or remove it"
                ));
            }
            if takers < factor {
                let nodes = counted(factor - takers, "more node");
                notes.push(format!("replication factor {factor} needs {nodes}"));
            }
            let minimum = state.config().min_in_sync as usize;
            if state.enforces_min_in_sync() && wanted < minimum {
                notes.push(format!(
                    "until then, {} can acknowledge a write, although min_in_sync is {minimum}",
                    counted(wanted, "replica")
                ));
            }
            status.next = (!notes.is_empty()).then(|| notes.join("; "));
        }
        status.next = status.next.map(|next| flapping::qualify(next, state, now));
        status.show_alarms(state, votes, &outages);
        status.show_notices(state, votes, local, now);
        status
    }

    /// Makes an alarm the summary, unless something worse is going on. The others become warnings.
    fn show_alarms(
        &mut self,
        state: &ClusterState,
        votes: &Votes,
        outages: &[(Outage, PartitionId)],
    ) {
        let mut is_outage_explained =
            !votes.have_majority || outages.iter().any(|(outage, _)| !outage.is_read_only());
        let halted = state
            .partitions_by_id()
            .filter(|(id, _)| state.has_halted_primary(*id))
            .count();
        self.unserved = self.partitions.min(self.unserved + halted);
        for alarm in &self.alarms {
            let is_fine = matches!(self.verdict, Verdict::Healthy | Verdict::Moving);
            let verdict = match alarm.kind {
                AlarmKind::AwaitsReplica => {
                    self.unserved = self.partitions.min(self.unserved + alarm.partitions);
                    self.read_only = self.read_only.saturating_sub(alarm.partitions);
                    (!core::mem::replace(&mut is_outage_explained, true))
                        .then_some(Verdict::Unavailable)
                }
                AlarmKind::ReplicaHalted if halted > 0 => {
                    (!core::mem::replace(&mut is_outage_explained, true))
                        .then_some(Verdict::Unavailable)
                }
                AlarmKind::DataLoss if !state.has_durable_data() => None,
                _ => is_fine.then_some(Verdict::Degraded),
            };
            let (text, advice) = (alarm.text.to_string(), alarm.kind.advice());
            if let Some(verdict) = verdict {
                (self.verdict, self.since) = (verdict, Some(alarm.since));
                (self.text, self.next) = (text, Some(advice.into()));
            } else {
                self.warnings.push(format!("{text}; {advice}"));
            }
        }
    }
}

fn departures(state: &ClusterState, now: UnixMillis) -> BTreeMap<String, Vec<String>> {
    let departing = state.nodes().filter_map(|node| {
        let names = state.departure(node).names(node.status, now);
        let reasons = Vec::from_iter(names.map(String::from));
        (!reasons.is_empty()).then(|| (node.id.to_string(), reasons))
    });
    departing.collect_tree()
}

/// Returns a clause that counts the partitions below `min_in_sync`. `copies` has the ISR size of each partition.
fn scarce(state: &ClusterState, copies: &[usize]) -> String {
    let min = state.config().min_in_sync as usize;
    let all = state.partitions().iter().zip(copies);
    let below = all.filter(|(it, copies)| **copies < min.min(it.members().count()));
    match below.count() {
        0 => String::new(),
        count => format!(
            ", which leaves {} with too few in-sync replicas for writes (min_in_sync is {min})",
            counted(count, "partition")
        ),
    }
}

/// Returns whether replicas are missing only because a new node is about to receive them.
fn grows(state: &ClusterState) -> bool {
    let mut homes = state.home().zip(state.partitions().iter());
    let has_lost_one = homes.any(|(home, partition)| {
        let copies = partition.in_sync().filter(|&node| state.is_live(node));
        copies.count() < home.count()
    });
    // The home forgets a member that an empty disk has replaced.
    let mut replacements = state.nodes().filter(|node| !state.has_new_name(node));
    let is_refilling = replacements.any(|node| {
        state.partitions().iter().any(|partition| {
            !partition.is_member(node.raft_id)
                && partition.members().count() < state.config().replication_factor as usize
        })
    });
    if has_lost_one || is_refilling {
        return false;
    }
    match state.shared_plan() {
        Some(plan) => plan.accepted().trigger == PlanTrigger::NodeJoin,
        None => {
            let mut nodes = state
                .nodes()
                .filter(|it| it.takes_data() && it.status.is_live());
            nodes.any(|node| !state.holds_anything(node.raft_id)) && planned(state).is_some()
        }
    }
}
