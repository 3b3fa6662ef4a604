//! Reconciles the Raft membership with the nodes of the cluster, and transfers leadership. Runs
//! only on the leader.
//!
//! Commands admit and remove nodes. This loop then adds nodes as learners while there is room
//! ([`choose_standbys`]), promotes some of them to voters ([`choose_voters`]), updates addresses,
//! and removes members whose node was removed. It makes one change at a time, conditional on the
//! membership that it was computed from. Nodes outside the Raft membership are observers (see
//! `observer`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::id::RaftId;
use clusterkit_core::voting::{
    StandbyCandidate, VoterCandidate, choose_standbys, choose_voters, without_retiring,
};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::BasicNode;
use openraft::{ChangeMembers, Precondition, RaftMetrics};
use tokio::time::Instant;

use crate::member::shared::Local;
use crate::types::{LogId, TypeConfig};

/// Longest time between two checks. A member that becomes unreachable, for example, does not cause
/// a new view.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Shortest time between two checks, so that a busy log does not cause constant checks.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// How many entries a member may lack and still count as caught up.
const CAUGHT_UP_LAG: u64 = 64;

/// Number of heartbeats between the demotion of a voter and its removal from the membership.
const FAREWELL_HEARTBEATS: u32 = 3;

/// Timeout of one change. After it the loop checks the membership again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

type Metrics = RaftMetrics<TypeConfig>;
type Change = ChangeMembers<u64, BasicNode>;

/// Repeatedly checks the membership, and makes the changes that are needed.
pub(crate) async fn reconcile(local: Arc<Local>) {
    let mut views = local.view.subscribe();
    let mut tenure: Option<Tenure> = None;
    loop {
        let mut has_no_vote = false;
        // An observer with a higher term does not follow this leader, and Raft never hears of that
        // term.
        let mut has_low_term = false;
        let change = {
            let view = Arc::clone(&views.borrow_and_update());
            let metrics = local.raft.metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state.is_leader() && view.leadership.is_leader {
                let tenure = tenure.insert(Tenure::at(tenure, &metrics));
                let based_on = *metrics.membership_config.log_id();
                let change = next_change(&local, &view, &metrics, tenure);
                has_no_vote = change.is_none() && leads_without_a_vote(&local, &metrics);
                has_low_term = change.is_none() && local.relay.higher_term() > metrics.current_term;
                change.map(|change| (change, based_on))
            } else {
                tenure = None;
                None
            }
        };
        if let Some((change, based_on)) = change {
            change_membership(&local, change, based_on).await;
        } else if has_no_vote && let Err(error) = hand_over(&local, &[]).await {
            tracing::warn!(%error, "this leader is not a voter, and the leadership transfer \
                failed");
        } else if has_low_term && let Err(error) = hand_over(&local, &[]).await {
            tracing::warn!(%error, "a node has a higher term, and the leadership transfer failed");
        }
        let checked_at = clock::now();
        if local.view.read(|view| view.leadership.is_leader) {
            let _ = tokio::time::timeout(CHECK_INTERVAL_MAX, views.changed()).await;
        } else {
            let _ = views.changed().await;
        }
        tokio::time::sleep_until(checked_at + CHECK_INTERVAL_MIN).await;
    }
}

/// The start times of the current leadership and of the current membership.
#[derive(Clone, Copy, Debug)]
struct Tenure {
    term: u64,
    /// Time at which this member became the leader of `term`.
    leading_since: Instant,
    membership: Option<LogId>,
    /// Time of the last change of the membership.
    unchanged_since: Instant,
}

impl Tenure {
    /// Returns the tenure for `metrics`. Keeps the times in `before` that are still valid.
    fn at(before: Option<Self>, metrics: &Metrics) -> Self {
        let now = clock::now();
        let term = metrics.current_term;
        let membership = *metrics.membership_config.log_id();
        let before = before.filter(|before| before.term == term);
        let same = before.filter(|before| before.membership == membership);
        Self {
            term,
            leading_since: before.map_or(now, |before| before.leading_since),
            membership,
            unchanged_since: same.map_or(now, |same| same.unchanged_since),
        }
    }
}

/// Returns whether this leader is a learner, while no change is in progress.
///
/// This happens in two cases. Either the leader was elected during a change that demoted it to a
/// learner, and completed that change. Or it demoted itself in order to hand over, and the handover
/// failed.
fn leads_without_a_vote(local: &Local, metrics: &Metrics) -> bool {
    let this = local.options.raft_id.0;
    let effective = &metrics.membership_config;
    let settled = metrics.committed_membership_config.log_id() == effective.log_id();
    let membership = effective.membership();
    settled && membership.get_node(&this).is_some() && !membership.voter_ids().any(|id| id == this)
}

async fn change_membership(local: &Local, change: Change, based_on: Option<LogId>) {
    tracing::debug!(%change, "changing the Raft membership");
    let precondition = Precondition::LastMembershipLogId {
        last_membership_log_id: based_on,
    };
    // `true`: a demoted voter is retained as a learner. Its node still belongs to the cluster, and
    // it may be this leader. Members whose node was removed are removed in a separate change.
    let changed = local
        .raft
        .change_membership_if(change, true, [precondition]);
    match tokio::time::timeout(CHANGE_TIMEOUT, changed).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) if error.forward_to_leader().is_some() => {
            tracing::debug!(%error, "the next leader continues the Raft membership change");
        }
        Ok(Err(error)) => tracing::warn!(%error, "Raft membership change failed"),
        Err(_) => tracing::warn!("Raft membership change timed out"),
    }
}

/// Returns the next change that is needed, `None` if the membership is right or a change is in
/// progress.
fn next_change(local: &Local, view: &View, metrics: &Metrics, tenure: &Tenure) -> Option<Change> {
    let effective = &metrics.membership_config;
    if metrics.committed_membership_config.log_id() != effective.log_id() {
        return None;
    }
    let membership = effective.membership();
    // A leader that was removed from the membership leads until its removal is committed, but
    // changes nothing.
    membership.get_node(&local.options.raft_id.0)?;
    if membership.get_joint_config().len() > 1 {
        // An earlier leader stopped in joint consensus. An empty change completes it.
        return Some(ChangeMembers::AddVoterIds(BTreeSet::new()));
    }
    // Before bootstrap, Raft has one member but the state has no nodes.
    view.state.cluster()?;

    let known: BTreeMap<u64, &BasicNode> =
        membership.nodes().map(|(id, n)| (*id, n)).collect_tree();
    let wanted: BTreeMap<u64, BasicNode> = view
        .state
        .nodes()
        .map(|node| (node.raft_id.0, BasicNode::new(node.peer_address())))
        .collect_tree();
    let current: BTreeSet<u64> = membership.voter_ids().collect_tree();
    let voters = candidates(local, view, metrics, &current, tenure.leading_since);
    let voters = without_retiring(
        voters,
        |id| {
            view.state
                .departure_of(id)
                .is_some_and(|departure| !departure.may_vote())
        },
        |id| id == local.options.raft_id || lag(metrics, id) == Some(0),
    );
    if let Some(chosen) = choose_voters(&voters, local.options.max_voters) {
        let chosen: BTreeSet<u64> = chosen.into_iter().map(|id| id.0).collect_tree();
        if chosen != current {
            return Some(ChangeMembers::ReplaceAllVoters(chosen));
        }
    }
    let standbys = standbys(local, view, metrics, &current, tenure);
    let added: BTreeMap<u64, BasicNode> = wanted
        .iter()
        .filter(|(id, _)| !known.contains_key(id) && standbys.contains(&RaftId(**id)))
        .map(|(id, node)| (*id, node.clone()))
        .collect_tree();
    if !added.is_empty() {
        return Some(ChangeMembers::AddNodes(added));
    }
    let gone: BTreeSet<u64> = known
        .keys()
        .filter(|id| !current.contains(id))
        .filter(|id| {
            let may_stay = **id == local.options.raft_id.0 || standbys.contains(&RaftId(**id));
            !wanted.contains_key(id) || !may_stay
        })
        .copied()
        .collect_tree();
    // A removed member receives no more messages. If it is running, it waits for a heartbeat that
    // tells it that its vote is gone. So the leader sends a few heartbeats before it removes the
    // member.
    let told = clock::now().saturating_duration_since(tenure.unchanged_since)
        >= local.options.heartbeat * FAREWELL_HEARTBEATS;
    if !gone.is_empty() && told {
        return Some(ChangeMembers::RemoveNodes(gone));
    }
    // It is safe to change the address of a member: a process at the new address refuses Raft
    // requests unless it is this member, on its own disk.
    let moved: BTreeMap<u64, BasicNode> = wanted
        .into_iter()
        .filter(|(id, node)| known.get(id).is_some_and(|known| *known != node))
        .collect_tree();
    if !moved.is_empty() {
        Some(ChangeMembers::SetNodes(moved))
    } else {
        None
    }
}

/// Returns how many entries the member `id` has not acknowledged, `None` if it has acknowledged
/// none.
fn lag(metrics: &Metrics, id: RaftId) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&id.0)?.as_ref()?;
    Some(metrics.last_log_index?.saturating_sub(matched.index()))
}

/// Returns the nodes that should be learners.
fn standbys(
    local: &Local,
    view: &View,
    metrics: &Metrics,
    voters: &BTreeSet<u64>,
    tenure: &Tenure,
) -> BTreeSet<RaftId> {
    let membership = metrics.membership_config.membership();
    // After a change of the membership or of the leader, members need time to respond. Until then,
    // members that have not responded count as alive.
    let settled = clock::now().saturating_duration_since(tenure.unchanged_since)
        >= local.options.member_timeout;
    let domain = view.state.failure_domains();
    let nodes = view.state.nodes().map(|node| {
        let id = node.raft_id;
        let known = membership.get_node(&id.0).is_some();
        let answers = !known || !settled || heard(metrics, id.0, local.options.member_timeout);
        StandbyCandidate {
            id,
            // A retiring standby makes room for an observer that stays.
            alive: view.state.departure(node).may_vote()
                && (id == local.options.raft_id || (node.status.is_live() && answers)),
            voter: voters.contains(&id.0),
            learner: known && !voters.contains(&id.0),
            zone: domain(node),
        }
    });
    let options = &local.options;
    choose_standbys(
        &nodes.collect::<Vec<_>>(),
        options.max_voters,
        options.standbys,
    )
}

/// Returns whether the member `id` has responded to this leader within the last `limit`.
pub(super) fn heard(metrics: &Metrics, id: u64, limit: Duration) -> bool {
    silence(metrics, id).is_some_and(|ago| ago < limit)
}

/// Returns the time since the member `id` last responded to this leader, `None` if it never did.
fn silence(metrics: &Metrics, id: u64) -> Option<Duration> {
    let acks = metrics.heartbeat.as_ref()?;
    let heard = acks.get(&id).copied().flatten()?;
    Some(heard.into_inner().elapsed())
}

/// Returns the candidates for voter: the Raft members whose nodes belong to the cluster.
fn candidates(
    local: &Local,
    view: &View,
    metrics: &Metrics,
    voters: &BTreeSet<u64>,
    leading_since: Instant,
) -> Vec<VoterCandidate> {
    let this = local.options.raft_id;
    let timeout = local.options.member_timeout + local.grace.get();
    // A new leader has no responses yet. Until the members have had time to respond, voters count
    // as alive.
    let settled = clock::now().saturating_duration_since(leading_since) >= timeout;
    let membership = metrics.membership_config.membership();
    let members = view
        .state
        .nodes()
        .filter(|node| membership.get_node(&node.raft_id.0).is_some());
    let domain = view.state.failure_domains();
    members
        .map(|node| {
            let id = node.raft_id;
            let voter = voters.contains(&id.0);
            let answers = match silence(metrics, id.0) {
                Some(ago) => ago < timeout,
                None => voter && !settled,
            };
            // A member that is stopping is not promoted, because the new voter would disappear at
            // once.
            let may_get_vote = voter || !view.state.is_stopping(id);
            VoterCandidate {
                id,
                alive: id == this || (node.status.is_live() && answers && may_get_vote),
                voter,
                leader: id == this,
                caught_up: id == this || lag(metrics, id).is_some_and(|lag| lag <= CAUGHT_UP_LAG),
                zone: domain(node),
            }
        })
        .collect()
}

/// Transfers leadership to the voter with the most complete log. If there is no other voter,
/// promotes a standby first.
///
/// A member that has just joined may not have responded yet. So if the cluster has other live
/// nodes, this function searches for a successor for a while before it fails. A standby must be
/// live and must have responded since the call began: joint consensus needs its disk, and if that
/// disk is lost, the cluster is lost.
pub(crate) async fn hand_over(local: &Local, preferred: &[RaftId]) -> Result<(), ProposeError> {
    let this = local.options.raft_id;
    let begun = clock::now();
    let deadline = begun + local.options.propose_timeout;
    let timeout = 3 * local.options.election_max;
    let search_until = deadline.min(begun + timeout);
    let unfinished = |reason: String| ProposeError::Unknown { reason };
    loop {
        let (target, is_changing) = {
            let metrics = local.raft.metrics();
            let metrics = metrics.borrow_watched();
            if !metrics.state.is_leader() {
                return Ok(());
            }
            let membership = metrics.membership_config.membership();
            let is_changing = membership.get_joint_config().len() > 1;
            (successor(local, &metrics, preferred, begun), is_changing)
        };
        // In joint consensus, a new leader also needs a quorum of the old voters. This member may
        // be the only old voter and may be about to stop. So the change must be completed first.
        if is_changing {
            if clock::now() >= deadline {
                return Err(unfinished(String::from(
                    "a Raft membership change is still in progress",
                )));
            }
            tokio::time::sleep(CHECK_INTERVAL_MIN).await;
            continue;
        }
        let Some((target, votes)) = target else {
            let view = local.view.current();
            let alone = !view
                .state
                .nodes()
                .any(|node| node.raft_id != this && node.status.is_live());
            if alone {
                return Ok(());
            }
            if clock::now() >= search_until {
                let reason = String::from("no other member responds");
                return Err(ProposeError::NoLeader { reason });
            }
            tokio::time::sleep(CHECK_INTERVAL_MIN).await;
            continue;
        };
        if clock::now() >= deadline {
            return Err(unfinished(format!("member {target} did not take over")));
        }
        if votes {
            let asked = local.raft.trigger().transfer_leader(target.0).await;
            asked.map_err(|error| unfinished(error.to_string()))?;
        } else {
            let based_on = {
                let metrics = local.raft.metrics();
                *metrics.borrow_watched().membership_config.log_id()
            };
            let change = ChangeMembers::ReplaceAllVoters(BTreeSet::from([target.0]));
            let precondition = Precondition::LastMembershipLogId {
                last_membership_log_id: based_on,
            };
            let changed = local
                .raft
                .change_membership_if(change, true, [precondition]);
            let _ = tokio::time::timeout_at(deadline, changed).await;
            // This member is still the leader, as a learner. The next round transfers leadership.
            tokio::time::sleep(CHECK_INTERVAL_MIN).await;
            continue;
        }
        let mut views = local.view.subscribe();
        let limit = deadline.min(clock::now() + timeout);
        let taken = views.wait_for(|view| view.leadership.leader.is_some_and(|l| l != this));
        if let Ok(Ok(_)) = tokio::time::timeout_at(limit, taken).await {
            return Ok(());
        }
    }
}

/// Returns the members to which `this` could transfer leadership, including unreachable ones.
///
/// These are the other voters. If there are none, these are the learners; [`hand_over`] then
/// promotes one of them first.
pub(crate) fn successors(metrics: &Metrics, this: RaftId) -> Vec<RaftId> {
    let membership = metrics.membership_config.membership();
    let others = |ids: &mut dyn Iterator<Item = u64>| -> Vec<RaftId> {
        ids.map(RaftId).filter(|id| *id != this).collect()
    };
    let voters = others(&mut membership.voter_ids());
    if voters.is_empty() {
        return others(&mut membership.nodes().map(|(id, _)| *id));
    }
    voters
}

/// Returns the best successor among the live members, and whether it is a voter.
///
/// Order of preference: voters, then members that responded recently, then `preferred` members,
/// then the member with the most complete log. A standby is considered only if it has responded
/// since `begun`.
fn successor(
    local: &Local,
    metrics: &Metrics,
    preferred: &[RaftId],
    begun: Instant,
) -> Option<(RaftId, bool)> {
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect_tree();
    let matched = metrics.replication.as_ref()?;
    let view = local.view.current();
    let asked = clock::now().saturating_duration_since(begun);
    let is_eligible = |id: &u64| {
        let record = view.state.node(RaftId(*id));
        let is_live = record.is_some_and(|node| node.status.is_live());
        if voters.contains(id) {
            heard(metrics, *id, local.options.member_timeout)
        } else {
            is_live && heard(metrics, *id, asked)
        }
    };
    let others = membership
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| *id != local.options.raft_id.0 && is_eligible(id));
    others
        .max_by_key(|id| {
            let just_now = heard(metrics, *id, local.options.election_max);
            let matched = matched.get(id).cloned().flatten();
            let wanted = preferred.contains(&RaftId(*id));
            (voters.contains(id), just_now, wanted, matched)
        })
        .map(|id| (RaftId(id), voters.contains(&id)))
}
