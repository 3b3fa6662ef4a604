//! [`Oracle`]: checks what must hold at every step: valid and equal states, one leader per term,
//! one primary per epoch.
//!
//! It checks a node whenever the node has published a new view. The checkers of [`crate::check`]
//! verify the history of the clients at the end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::control::{Leadership, View};
use clusterkit_core::event::{Event, EventKind, LeaveReason, NodeLeft};
use clusterkit_core::id::{ClusterId, Epoch, LogIndex, PartitionId, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;

use super::keyholders::KeyOracle;
use crate::Violation;
use crate::coverage::Checker;

/// Number of states that are kept for comparison.
const STATES_KEPT: usize = 256;

/// What the views of the nodes have shown so far.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    cluster: Option<ClusterId>,
    keys: KeyOracle,
    states: BTreeMap<LogIndex, (RaftId, Arc<ClusterState>)>,
    owners: BTreeMap<(PartitionId, Epoch), RaftId>,
    /// The node that was the leader of each term, by its own view.
    leaders: BTreeMap<u64, RaftId>,
    newest: Option<Arc<ClusterState>>,
    /// The highest log index that a leader has committed.
    committed: LogIndex,
    /// For each term: the applied index when its leader was first seen, and the start of its
    /// leadership by the leader's clock.
    leaderships: BTreeMap<u64, (LogIndex, UnixMillis)>,
    /// The term of a leader whose process has ended. That leader may have committed entries that no
    /// check saw.
    unseen: Option<u64>,
}

impl Oracle {
    /// Records what the view of a current or recent leader shows about the Raft log.
    pub(crate) fn see_leader(&mut self, view: &View) {
        self.committed = self.committed.max(view.committed);
        self.keep_newest(&view.state);
        // A node that shows itself as the leader has applied everything that was committed in
        // earlier terms.
        let Leadership {
            is_leader,
            term,
            since,
            ..
        } = view.leadership;
        if is_leader {
            let seen = (view.applied, since);
            self.leaderships.entry(term).or_insert(seen);
        }
        self.unseen = self.unseen.filter(|&unseen| !is_leader || term <= unseen);
    }

    /// Records that the process of the leader of `term` has ended.
    pub(crate) fn miss_leader(&mut self, term: u64) {
        self.unseen = self.unseen.max(Some(term));
    }

    /// Checks that a decision was made by the leadership that committed it: `event` must not be
    /// older than that leadership. The clocks of all machines must agree.
    pub(crate) fn check_decision(&self, event: &Event, at: Duration) -> Result<(), Violation> {
        let EventKind::NodeLeft(NodeLeft {
            node,
            reason: LeaveReason::Failed,
            ..
        }) = event.kind
        else {
            return Ok(());
        };
        Checker::DecisionsBelongToTheirTerm.ran();
        // A leader applies the entries that it finds in its log before it shows itself as the
        // leader.
        let mut leaderships = self.leaderships.iter().rev();
        let under = leaderships.find(|(_, (applied, _))| *applied < event.index);
        let Some((term, (_, since))) = under.filter(|(_, (_, since))| event.at < *since) else {
            return Ok(());
        };
        let early = since.0 - event.at.0;
        let detail = format!(
            "node {node} was marked down at index {} by the leader of term {term}, whose \
             leadership began {early} ms after the decision",
            event.index
        );
        Err(Violation::new("decisions-belong-to-their-term", detail, at))
    }

    /// Returns the newest state that a node has shown.
    pub(crate) fn newest(&self) -> Option<&ClusterState> {
        self.newest.as_deref()
    }

    fn keep_newest(&mut self, state: &Arc<ClusterState>) {
        let known = self.newest.as_ref().map(|known| known.applied());
        if known < Some(state.applied()) {
            self.newest = Some(Arc::clone(state));
        }
    }

    /// Checks the view of `node`. `leader_waits` says whether the leader may have sent a commit
    /// that its own view does not show yet.
    pub(crate) fn see(
        &mut self,
        node: RaftId,
        view: &View,
        changed: bool,
        leader_waits: bool,
        at: Duration,
    ) -> Result<(), Violation> {
        let leads = view.leadership.is_leader.then_some(view.leadership.term);
        if let Some(term) = leads {
            Checker::OneLeaderATerm.ran();
            let first = *self.leaders.entry(term).or_insert(node);
            if first != node {
                let detail = format!("nodes {first} and {node} were both leader in term {term}");
                return Err(Violation::new("two-leaders", detail, at));
            }
        }
        if !changed {
            return Ok(());
        }
        self.keys.see(&view.state, at)?;
        // A node can be the leader before it has finished starting. Until then no check sees it,
        // but the other nodes apply what it commits.
        let is_shown = self.leaders.contains_key(&view.leadership.term);
        if self.unseen.is_some() || !is_shown || leader_waits {
            self.committed = self.committed.max(view.applied);
        } else {
            Checker::AppliedIsCommitted.ran();
        }
        // A follower learns of a commit from the leader, so the leader's view has shown that commit
        // earlier.
        if view.applied > self.committed {
            let applied = view.applied;
            let committed = self.committed;
            let detail =
                format!("node {node} applied index {applied}, but only {committed} was committed");
            return Err(Violation::new("applied-uncommitted", detail, at));
        }
        let state = &view.state;
        self.keep_newest(state);
        if let Some(cluster) = state.cluster() {
            Checker::OneCluster.ran();
            let first = *self.cluster.get_or_insert(cluster);
            if first != cluster {
                let detail =
                    format!("node {node} belongs to cluster {cluster}, but other nodes to {first}");
                return Err(Violation::new("two-clusters", detail, at));
            }
        }
        Checker::StateInvariants.ran();
        if let Err(broken) = state.check_invariants() {
            let detail = format!("node {node} at index {}: {broken}", state.applied());
            return Err(Violation::new("invariant", detail, at));
        }
        self.agree(node, state, at)?;
        self.own(node, view, at)
    }

    fn agree(
        &mut self,
        node: RaftId,
        state: &Arc<ClusterState>,
        at: Duration,
    ) -> Result<(), Violation> {
        let index = state.applied();
        Checker::FeatureLevelsNeverFall.ran();
        if let Some((before, (_, earlier))) = self.states.range(..index).next_back()
            && earlier.feature_level() > state.feature_level()
        {
            let detail =
                format!("node {node} has a lower feature level at index {index} than at {before}");
            return Err(Violation::new("feature-level-fell", detail, at));
        }
        match self.states.get(&index) {
            Some((first, known)) if !Arc::ptr_eq(known, state) && **known != **state => {
                let detail =
                    format!("nodes {first} and {node} have different states at index {index}");
                return Err(Violation::new("states-differ", detail, at));
            }
            Some(_) => Checker::ReplicasAgree.ran(),
            None => {
                if let Some((_, (_, earlier))) = self.states.range(..index).next_back() {
                    check_evictions(earlier, state, at)?;
                }
                self.states.insert(index, (node, Arc::clone(state)));
                if self.states.len() > STATES_KEPT {
                    self.states.pop_first();
                }
            }
        }
        Ok(())
    }

    fn own(&mut self, node: RaftId, view: &View, at: Duration) -> Result<(), Violation> {
        Checker::OnePrimaryAnEpoch.ran();
        for (partition, record) in view.state.partitions_by_id() {
            let Some(primary) = record.primary else {
                continue;
            };
            let epoch = view.topology.partition_epoch(partition);
            let first = *self.owners.entry((partition, epoch)).or_insert(primary);
            if first != primary {
                let detail = format!(
                    "partition {partition} has primary {first}, but node {node} shows {primary} \
                     for the same epoch {epoch}"
                );
                return Err(Violation::new("two-primaries", detail, at));
            }
        }
        Ok(())
    }
}

/// Checks that no failure has left fewer than `min_in_sync` nodes that accept replicas. Writes
/// would then be acknowledged by fewer disks.
fn check_evictions(
    earlier: &ClusterState,
    state: &ClusterState,
    at: Duration,
) -> Result<(), Violation> {
    let takers = || earlier.nodes().filter(|node| node.takes_data());
    let evicted = takers().filter(|node| {
        earlier
            .application_report(node.raft_id)
            .is_none_or(|report| !report.is_ephemeral)
            && state.node(node.raft_id).is_some_and(|node| node.evicted)
    });
    let before = takers().count();
    let evicted = evicted.count();
    let left = (before - evicted).max(state.nodes().filter(|node| node.takes_data()).count());
    if earlier.enforces_min_in_sync()
        && evicted > 0
        && (1..before.min(earlier.config().min_in_sync as usize)).contains(&left)
    {
        let detail = format!(
            "the eviction before index {} leaves {left} nodes, fewer than min_in_sync",
            state.applied()
        );
        return Err(Violation::new(Checker::LastCopyStays.name(), detail, at));
    }
    Ok(())
}
