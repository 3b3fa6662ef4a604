//! [`Status`]: the verdict on a whole cluster, in one sentence.
//!
//! The endpoint `/v1/status` and the dashboard show it. So they never judge differently.

mod outage;
mod text;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::event::PlanTrigger;
use crate::id::RaftId;
use crate::node::{Node, NodeStatus};
use crate::operation::planned;
use crate::partition::Partition;
use crate::pause::Work;
use crate::state::ClusterState;
use crate::text::counted;
use crate::time::UnixMillis;
use outage::Outage;
use text::{are_down, names, repair};

/// How a cluster is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "documented as a closed set")]
pub enum Verdict {
    /// Every partition is served and has all its copies.
    Healthy,
    /// The same, and data moves as planned.
    Moving,
    /// Every partition takes reads and writes, but copies are missing or a node is unhealthy.
    Degraded,
    /// Some partitions refuse reads or writes, or the cluster has no quorum.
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

/// The members of the log that vote, and whether a majority of them answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "nodes build it for each question"
)]
pub struct Votes {
    /// The voters.
    pub voters: Vec<RaftId>,
    /// Whether a majority of them supports a leader now.
    pub have_majority: bool,
    /// The members that have the log and would vote in place of a lost voter.
    pub standbys: Vec<RaftId>,
}

/// The state of a whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The verdict.
    pub verdict: Verdict,
    /// Since when something is wrong, `None` if nothing is or if the time is not known.
    pub since: Option<UnixMillis>,
    /// What is going on.
    pub text: String,
    /// What happens next, or what the operator can do.
    pub next: Option<String>,
    /// Number of partitions.
    pub partitions: usize,
    /// How many complete copies each partition should have.
    pub wanted: usize,
    /// Number of partitions with fewer complete copies than wanted.
    pub short: usize,
    /// Number of partitions that no node serves.
    pub unserved: usize,
    /// Number of partitions that refuse only writes: fewer replicas than `min_in_sync` are in sync, or have disk space.
    pub read_only: usize,
    /// How many nodes may fail, whichever they are, before some data cannot be used, or has fewer than `min_in_sync` copies.
    pub may_fail: usize,
    /// Whether the voters set this limit. Otherwise the copies do.
    pub is_limited_by_voters: bool,
}

impl Status {
    /// Judges the cluster in `state` at the time `now`.
    #[must_use]
    pub fn of(state: &ClusterState, votes: &Votes, now: UnixMillis) -> Self {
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
        // A node that has been down for long gets no more data, but its copies are still missed.
        let missed = state.nodes().filter(|node| {
            node.evicted && all().any(|partition| partition.is_member(node.raft_id))
        });
        let wanted = factor.min(takers + missed.count());
        let is_short = |copies: &&usize| !is_empty && **copies < wanted;
        let short = copies.iter().filter(is_short).count();
        let least = copies.iter().min().copied().unwrap_or_default();
        let up = votes.voters.iter().filter(|&&voter| state.is_live(voter));
        let spare_votes = up.count().saturating_sub(votes.voters.len() / 2 + 1);
        let spare_votes = if votes.have_majority { spare_votes } else { 0 };
        let spare_copies = least.saturating_sub(state.config().min_in_sync as usize);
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
            may_fail: spare_votes.min(spare_copies),
            is_limited_by_voters: !votes.have_majority || spare_votes < spare_copies,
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
        if !votes.have_majority {
            let voters = down(&|node| votes.voters.contains(&node));
            status.text = String::from("no majority of the voters answers this node");
            status.next = Some(match voters.is_empty() {
                true => "start the other voters again, or mend the network between them".into(),
                false => format!("start {} again", names(&voters)),
            });
        } else if !outages.is_empty() {
            (status.since, status.text, status.next) = outage::describe(state, &outages, now);
        } else if is_empty {
            status.verdict = Verdict::Moving;
            status.text = String::from("no partition is on a node yet");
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
                "in-sync replicas on healthy nodes are primary in its place until it recovers";
            status.next = Some(next.into());
        } else if short > 0 && !grows(state) {
            status.verdict = Verdict::Degraded;
            let behind = all().flat_map(|partition| &partition.behind);
            let asked = behind.filter_map(|it| it.stage.map(|_| it.asked_at));
            let planned = state.plan().map(|plan| plan.started_at);
            status.since = asked.chain(planned).min().or(last_change);
            let verb = if short == 1 { "lacks" } else { "lack" };
            status.text = format!("{} {verb} complete copies", counted(short, "partition"));
            status.next = Some(match state.is_paused(Work::Repair) {
                true => "repair is paused, so they are not made".into(),
                false => "the copies are being made".into(),
            });
        } else if let Some(plan) = state.plan() {
            status.verdict = Verdict::Moving;
            let (done, all) = (plan.partitions_moved, plan.partitions_to_move);
            status.since = Some(plan.started_at);
            status.text = format!("{done} of {} moved", counted(all as usize, "partition"));
            let next = "their present copies serve until the new ones are complete";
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
                notes.push(format!("{factor} copies of each partition need {nodes}"));
            }
            status.next = (!notes.is_empty()).then(|| notes.join("; "));
        }
        status
    }
}

/// Returns the end of a sentence that counts the partitions below `min_in_sync`. `copies` has a number for each partition.
fn scarce(state: &ClusterState, copies: &[usize]) -> String {
    let min = state.config().min_in_sync as usize;
    let all = state.partitions().iter().zip(copies);
    let below = all.filter(|(it, copies)| **copies < min.min(it.members().count()));
    match below.count() {
        0 => String::new(),
        count => format!(
            ", which leaves {} with too few copies for writes (min_in_sync is {min})",
            counted(count, "partition")
        ),
    }
}

/// Returns whether copies are only missing because a new node is about to get them.
fn grows(state: &ClusterState) -> bool {
    let mut homes = state.home().zip(state.partitions().iter());
    let has_lost_one = homes.any(|(home, partition)| {
        let copies = partition.in_sync().filter(|&node| state.is_live(node));
        copies.count() < home.count()
    });
    if has_lost_one {
        return false;
    }
    match state.plan() {
        Some(plan) => plan.trigger == PlanTrigger::NodeJoin,
        None => {
            let mut nodes = state
                .nodes()
                .filter(|it| it.takes_data() && it.status.is_live());
            nodes.any(|node| !state.holds_anything(node.raft_id)) && planned(state).is_some()
        }
    }
}
