//! [`ClusterState`]: the replicated state of a cluster, and its queries.
//!
//! [`ClusterState::apply`] (in `apply.rs`) is deterministic and total: the same commands in the
//! same order give the same state, events and results on every node. A rejected command changes
//! nothing. This module computes no placements; plans arrive as commands.

mod apply;
mod change;
mod containers;
mod history;
mod invariants;
mod membership;
mod placing;
mod primaries;
mod records;
mod replay;
mod replicas;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::collections::CollectTree as _;
use crate::config::{ClusterConfig, WritePolicy};
use crate::event::{ClusterHealth, Event};
use crate::health::UnhealthyReport;
use crate::id::{ClusterId, Epoch, EventSeq, LogIndex, NodeId, PartitionId, PlanId, RaftId};
use crate::intent::DeclaredIntent;
use crate::model::credentials::Security;
use crate::model::lease_terms::LeaseTerms;
use crate::model::slow_node::SlowNode;
use crate::node::{Node, NodeStatus};
use crate::partition::{Partition, Stage};
use crate::pause::Pause;
use crate::planted;
use crate::time::UnixMillis;
use crate::topology::{RowSource, Topology, TopologyParts};

use containers::data::Data;
use containers::home::Home;
use containers::shared::{SharedMap, SharedQueue};
use records::{Absence, Application, LoadState, Timeline};
use replicas::alarms::Alarms;

pub use containers::partitions::{Iter, Partitions};
pub(crate) use containers::plan::Plan;
pub use history::recall::Dropped;
pub(crate) use membership::stop_risks::{FullDisks, risks_of_stopping};
pub use records::{
    ActivePlan, BrokenLink, CancelledMoves, DataEntry, DrainBegun, Handover, Outages,
};
pub use replicas::alarms::Loss;

/// The key of the custom data entry that exists while a restore is unfinished.
pub const RESTORE_KEY: &str = "clusterkit:restore";

/// Number of former members whose records are kept, so that old events can be resolved.
const DEPARTED_KEPT: usize = 256;

/// The replicated state of one cluster.
///
/// Cloning is cheap: clones share the large parts until one of them changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    cluster: Option<ClusterId>,
    generation: u64,
    epoch: Epoch,
    config: ClusterConfig,
    nodes: BTreeMap<RaftId, Arc<Node>>,
    departed: VecDeque<Arc<Node>>,
    absences: Arc<BTreeMap<RaftId, Absence>>,
    partitions: Partitions,
    plan: Option<Plan>,
    plan_basis: u64,
    /// The time written into the last plan.
    planned_at: UnixMillis,
    /// The members of each partition, the primary first, as they were when a plan last completed
    /// while all nodes were up. A node that returns gets this placement back. Empty before the
    /// first placement.
    home: Home,
    /// Whether a new plan may distribute primaries better.
    primaries_outdated: bool,
    /// The last command that changed which nodes may become primary without changing the topology.
    eligibility_changed_at: LogIndex,
    data: Data,
    /// The newest events. Invariant: their sequence numbers have no gaps, and end at `last_event`.
    events: SharedQueue<Event>,
    /// The newest event whose partition changes were dropped, 0 if there is none.
    condensed: EventSeq,
    /// Number of partition changes in `events`.
    changes_kept: u32,
    /// Events about nodes and the cluster that were moved out of `events`.
    older_events: SharedQueue<Event>,
    /// The newest event about nodes or the cluster that was dropped completely.
    lost_event: EventSeq,
    last_event: EventSeq,
    health: ClusterHealth,
    feature_level: u32,
    applied: LogIndex,
    /// The paused kinds of work. Invariant: sorted, each kind at most once.
    pauses: Vec<Pause>,
    #[serde(rename = "setbacks")]
    cancelled_moves: SharedMap<PartitionId, CancelledMoves>,
    /// Invariant: has exactly the members that are being drained.
    drains: BTreeMap<RaftId, DrainBegun>,
    /// Invariant: has members only.
    #[serde(rename = "vetoes")]
    unhealthy: BTreeMap<RaftId, UnhealthyReport>,
    /// Invariant: has members only.
    #[serde(rename = "falls")]
    outages: BTreeMap<RaftId, Outages>,
    /// Invariant: has members only.
    intents: BTreeMap<RaftId, DeclaredIntent>,
    /// Nodes whose current process has announced its stop; `true` after its goodbye. Invariant: has
    /// members only.
    stops: BTreeMap<RaftId, bool>,
    /// The last term whose leader is recorded in the Raft log.
    #[serde(default)]
    term: u64,
    /// Invariant: a handover is open only while it is possible.
    #[serde(default)]
    handovers: SharedMap<PartitionId, Handover>,
    #[serde(default)]
    security: Arc<Security>,
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    enforces_min_in_sync: bool,
    /// The eligible replicas of each partition. Invariant: has only partitions that are below
    /// `min_in_sync`, each with some of its members.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    eligible: SharedMap<PartitionId, Arc<[RaftId]>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    broken_links: Vec<BrokenLink>,
    #[serde(default, skip_serializing_if = "LoadState::is_unused")]
    load: Arc<LoadState>,
    #[serde(default, skip_serializing_if = "Alarms::is_unused")]
    alarms: Arc<Alarms>,
    /// The lease terms, and the index of the last log entry that shortened the lease. `None` below
    /// feature level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lease_terms: Option<(LeaseTerms, LogIndex)>,
    #[serde(default, skip_serializing_if = "Timeline::is_empty")]
    timeline: Arc<Timeline>,
    #[serde(default, skip_serializing_if = "Application::is_unused")]
    application: Arc<Application>,
    /// Whether a primary may give up replicas that are down, unless a node's setting says
    /// otherwise: see `awaited`. False in a cluster that began below feature level 10.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    gives_up_replicas: bool,
    #[serde(default, skip_serializing_if = "WritePolicy::is_empty")]
    policy: WritePolicy,
    /// The nodes that are or were slow. Invariant: has members only, and only the last one may
    /// still be slow.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    slow_nodes: Vec<SlowNode>,
    /// When `ack` last changed from `quorum` to another value. `None` below feature level 12.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    quorum_ended_at: Option<UnixMillis>,
}

impl ClusterState {
    /// Creates the state before the first command, without a cluster.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the cluster's identity, `None` before [`crate::command::Command::Bootstrap`].
    #[must_use]
    pub const fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns the version of the published topology.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the settings that all nodes share.
    #[must_use]
    pub const fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// Returns the feature level of the cluster: the lowest level of all members, including those
    /// that are down. A command that needs a higher level must not be appended to the Raft log.
    ///
    /// The level never falls: a node with a lower level is rejected when it joins or starts
    /// ([`crate::command::Rejected::OlderFeatureLevel`]).
    #[must_use]
    pub const fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Returns the lease terms, or `None` if the cluster has not recorded them.
    #[must_use]
    pub fn lease_terms(&self) -> Option<LeaseTerms> {
        self.lease_terms.map(|(terms, _)| terms)
    }

    /// Returns the log index at which the lease was last shortened. A process that has not applied
    /// this index may still request a longer lease than the current one.
    pub(crate) fn lease_shortened_at(&self) -> LogIndex {
        self.lease_terms.unwrap_or_default().1
    }

    /// Returns the last term whose leader is recorded in the Raft log, 0 if there is none.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// Returns the Raft log index of the last command applied.
    #[must_use]
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns the members in order of joining.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// Returns the member `raft_id`.
    #[must_use]
    pub fn node(&self, raft_id: RaftId) -> Option<&Arc<Node>> {
        self.nodes.get(&raft_id)
    }

    /// Returns the member with the id `id`.
    #[must_use]
    pub fn node_by_id(&self, id: &str) -> Option<&Arc<Node>> {
        self.nodes.values().find(|node| node.id == *id)
    }

    /// Returns the record of `raft_id`, also if the node left recently.
    #[must_use]
    pub fn node_record(&self, raft_id: RaftId) -> Option<&Arc<Node>> {
        let departed = || {
            self.departed
                .iter()
                .rev()
                .find(|node| node.raft_id == raft_id)
        };
        self.node(raft_id).or_else(departed)
    }

    /// Returns the id of `raft_id`, or `#` and the Raft id if the state has forgotten the node.
    #[must_use]
    pub fn name_of(&self, raft_id: RaftId) -> String {
        let known = self.node_record(raft_id);
        known.map_or_else(|| format!("#{raft_id}"), |node| node.id.to_string())
    }

    /// Returns the ids of nodes that left recently, except ids that a member uses again. Nodes that
    /// were removed before they became active are not included, because they may join again.
    #[must_use]
    pub fn departed(&self) -> BTreeSet<&NodeId> {
        let left = self.departed.iter();
        left.filter(|node| node.status == NodeStatus::Left)
            .map(|node| &node.id)
            .filter(|id| self.node_by_id(id.as_str()).is_none())
            .collect_tree()
    }

    /// Returns the former members that have failed since the last deliberate departure of a member,
    /// and have not joined again. Either the leader has forgotten them, or a recovery has continued
    /// without them.
    pub(crate) fn last_failed(&self) -> Vec<&Arc<Node>> {
        let gone = self.departed.iter().rev().filter(|node| {
            node.status == NodeStatus::Left && self.node_by_id(node.id.as_str()).is_none()
        });
        let has_failed = |node: &&Arc<Node>| {
            self.departure(node).is_forgotten() || self.was_lost_with_quorum(node)
        };
        let mut failed = Vec::from_iter(gone.take_while(has_failed));
        failed.reverse();
        failed
    }

    /// Tells whether the leader removed `raft_id` because it failed before it became active. Such a
    /// node had no data, so its process may join again.
    #[must_use]
    pub fn failed_while_joining(&self, raft_id: RaftId) -> bool {
        self.node(raft_id).is_none()
            && self
                .node_record(raft_id)
                .is_some_and(|node| node.status == NodeStatus::Joining)
    }

    /// Tells whether the node of the former member `raft_id` has rejoined as a new member on
    /// another disk. Returns `false` if an operator has removed it since.
    #[must_use]
    pub fn was_replaced(&self, raft_id: RaftId) -> bool {
        let mut last = raft_id;
        while self.node(last).is_none() {
            let Some(former) = self.node_record(last) else {
                return false;
            };
            // One command removes the member and admits its successor.
            let follows = |node: &&Arc<Node>| {
                node.id == former.id && node.raft_id > last && node.joined_at == former.status_since
            };
            let Some(next) = self.nodes.values().chain(&self.departed).find(follows) else {
                return false;
            };
            last = next.raft_id;
        }
        last != raft_id
    }

    /// Tells whether the data directory of the former member `raft_id` may join as a new node. The
    /// directory of a member that an operator has removed may not join again.
    #[must_use]
    pub fn may_join_again(&self, raft_id: RaftId) -> bool {
        let has_left = self.node(raft_id).is_none()
            && self
                .node_record(raft_id)
                .is_some_and(|node| self.departure(node).is_leaving());
        has_left || self.failed_while_joining(raft_id) || self.was_replaced(raft_id)
    }

    /// Tells whether `node` joined under a new name, and not as the replacement for a member that
    /// lost its disk.
    pub(crate) fn has_new_name(&self, node: &Node) -> bool {
        !self
            .departed
            .iter()
            .any(|former| former.id == node.id && former.status_since == node.joined_at)
    }

    /// Returns whether `node` is a member whose process is meant to run. Otherwise it counts as
    /// stopped already.
    pub(crate) fn should_run(&self, node: RaftId) -> bool {
        self.departure_of(node)
            .is_some_and(|departure| departure.should_run())
    }

    /// Tells whether `raft_id` is a member that is not marked down.
    #[must_use]
    pub fn is_live(&self, raft_id: RaftId) -> bool {
        self.node(raft_id).is_some_and(|node| node.status.is_live())
    }

    /// Returns every partition in order.
    #[must_use]
    pub const fn partitions(&self) -> &Partitions {
        &self.partitions
    }

    /// Returns the record of `partition`.
    #[must_use]
    pub fn partition(&self, partition: PartitionId) -> Option<&Partition> {
        self.partitions.get(partition.index())
    }

    /// Returns every partition with its id.
    pub fn partitions_by_id(&self) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.partitions
            .iter()
            .enumerate()
            .map(|(i, p)| (PartitionId::from_index(i), p))
    }

    /// Tells whether the first placement has been applied.
    #[must_use]
    pub fn is_placed(&self) -> bool {
        self.partitions.is_any_placed()
    }

    /// Returns the active plan. The first call after a change of the plan copies its target rows.
    #[must_use]
    pub fn plan(&self) -> Option<&ActivePlan> {
        self.plan.as_ref().map(Plan::public)
    }

    /// Returns the identity of the active plan.
    #[must_use]
    pub fn plan_id(&self) -> Option<PlanId> {
        self.plan.as_ref().map(|plan| plan.accepted().id)
    }

    /// Returns the active plan without copying its target rows.
    pub(crate) const fn shared_plan(&self) -> Option<&Plan> {
        self.plan.as_ref()
    }

    /// Returns the row that `partition` has yet to reach in the active plan.
    pub(crate) fn target(&self, partition: PartitionId) -> Option<&Arc<[RaftId]>> {
        self.plan.as_ref()?.targets().get(&partition)
    }

    /// Tells whether a new plan may distribute primaries better than the last one. This is the case
    /// after a failover, after a preferred primary could not be promoted, and after a node returned
    /// or caught up.
    #[must_use]
    pub const fn primaries_outdated(&self) -> bool {
        self.primaries_outdated
    }

    /// Returns the log index at which a health report, an intent or a stop last changed which nodes
    /// may become primary. A plan that was computed before this index is rejected.
    #[must_use]
    pub const fn eligibility_changed_at(&self) -> LogIndex {
        self.eligibility_changed_at
    }

    /// Returns the value of [`Self::plan_basis`] from which the last plan was computed.
    #[must_use]
    pub const fn planned_basis(&self) -> u64 {
        self.plan_basis
    }

    /// Returns the placement that a returning node should get back, the primary of each row first.
    /// Empty before the first placement. See [`crate::placement::PlacementInput::home`].
    pub fn home(&self) -> impl ExactSizeIterator<Item = impl Iterator<Item = RaftId>> {
        self.home.rows()
    }

    /// Returns the health of the cluster as a whole.
    #[must_use]
    pub const fn health(&self) -> &ClusterHealth {
        &self.health
    }

    /// Returns the value of custom data under `key`.
    #[must_use]
    pub fn data(&self, key: &str) -> Option<&DataEntry> {
        self.data.entries().get(key)
    }

    /// Returns the total size of the keys and values of the custom data.
    #[must_use]
    pub const fn data_bytes(&self) -> usize {
        self.data.bytes()
    }

    /// Returns the custom data whose keys begin with `prefix`, in key order.
    pub fn data_with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a DataEntry)> {
        let from = self.data.entries().iter_after(move |key| **key < *prefix);
        from.take_while(move |(key, _)| key.starts_with(prefix))
            .map(|(key, entry)| (&**key, entry))
    }

    /// Returns the number of the newest event.
    #[must_use]
    pub const fn last_event(&self) -> EventSeq {
        self.last_event
    }

    /// Returns the retained events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &Event> {
        (0..self.events.len()).filter_map(|at| self.events.get(at).map(|event| &**event))
    }

    /// Returns the retained events after `cursor`, oldest first, and whether events after `cursor`
    /// are missing. The partition changes of old events may have been dropped: see
    /// [`Self::dropped_after`].
    #[must_use]
    pub fn events_after(&self, cursor: EventSeq) -> (Vec<Arc<Event>>, bool) {
        let oldest = self
            .events
            .get(0)
            .map_or(self.last_event.0 + 1, |event| event.seq.0);
        let next = cursor.0.saturating_add(1);
        planted!(SkipEventOnResume if cursor.0 > 0 => let next = next.saturating_add(1));
        let missed = next < oldest;
        let skip = usize::try_from(next.saturating_sub(oldest)).unwrap_or(usize::MAX);
        (self.events.iter_from(skip).cloned().collect(), missed)
    }

    /// Returns a digest of all inputs of a placement except the current rows. If it differs from
    /// [`Self::planned_basis`], the leader makes a new plan.
    #[must_use]
    pub fn plan_basis(&self) -> u64 {
        let mut text: Vec<u8> = Vec::with_capacity(4 + self.nodes.len() * 24);
        text.extend(self.config.replication_factor.to_be_bytes());
        let domain = self.failure_domains();
        for node in self.nodes.values().filter(|node| self.counts(node)) {
            text.extend(node.raft_id.0.to_be_bytes());
            text.extend(node.weight.to_be_bytes());
            text.extend(domain(node).as_bytes());
            text.push(u8::from(self.is_nearly_full(node.raft_id)));
        }
        for pause in &self.pauses {
            // Pausing or resuming work does not raise the epoch, but it must make earlier plans
            // outdated.
            text.extend(pause.work.as_str().as_bytes());
            text.push(0);
        }
        xxhash_rust::xxh3::xxh3_64(&text)
    }

    /// Tells whether `node` is a member, a joining node or an unreleased former member of any
    /// partition.
    #[must_use]
    pub fn holds_anything(&self, node: RaftId) -> bool {
        self.partitions
            .iter()
            .any(|partition| partition.involves(node))
    }

    /// Returns the number of partitions that are in the syncing stage.
    #[must_use]
    pub fn moves_in_flight(&self) -> usize {
        let open = self.partitions.moving();
        let moving = open.filter(|(_, partition)| matches!(partition.stage, Stage::Syncing(_)));
        moving.count()
    }

    /// Builds the published topology, as seen by the member `this`. Before the cluster is
    /// bootstrapped, the topology has no nodes and one partition without a primary. With a custom
    /// hash, see [`Topology::can_locate`].
    ///
    /// # Panics
    /// Never on a state that [`Self::check_invariants`] accepts.
    #[must_use]
    pub fn topology(&self, this: RaftId) -> Topology {
        let unformed = Partitions::from(vec![Partition::UNPLACED]);
        let partitions = if self.partitions.is_empty() {
            &unformed
        } else {
            &self.partitions
        };
        let rows = partitions.iter().map(row);
        let parts = TopologyParts {
            cluster: self.cluster.unwrap_or(ClusterId::from_bytes([0; 16])),
            name: self.config.name.clone(),
            generation: self.generation,
            epoch: self.epoch,
            hash: self.config.hash,
            replication_factor: self.config.replication_factor,
            nodes: self.nodes.values().cloned().collect(),
            rows: Vec::new(),
        };
        Topology::build(parts, rows)
            .expect("invariant: the state names only known nodes")
            .seen_by(this)
    }

    /// Returns the same as [`Self::topology`], but reuses `topology`, which was built from the
    /// state `before`. This is faster because most commands change few partitions.
    ///
    /// # Panics
    /// The same as for [`Self::topology`].
    #[must_use]
    pub fn topology_after(&self, before: &Self, topology: &Topology, this: RaftId) -> Topology {
        let identity = |state: &Self| (state.cluster, state.generation, state.partitions.len());
        let next = if identity(self) == identity(before) && self.config == before.config {
            let unshared = self.partitions.unshared(&before.partitions);
            let changed = unshared.filter(|(_, partition, known)| partition != known);
            let rows = changed.map(|(id, partition, _)| (id, row(partition)));
            topology.with_rows(self.epoch, self.nodes.values().cloned().collect(), rows)
        } else {
            None
        };
        next.map_or_else(|| self.topology(this), |next| next.seen_by(this))
    }

    /// Returns whether a count of `down` nodes, as a share of all nodes, exceeds
    /// `max_down_permille`.
    pub(crate) fn exceeds_max_down(&self, down: usize) -> bool {
        let limit = self.config.max_down_permille as usize * self.nodes().len();
        planted!(MaxDownOffByOne => let limit = limit + 1_000);
        planted!(CopyWhileProtected => let limit = 1_000 * self.nodes().len());
        down * 1_000 > limit
    }

    /// Returns the live in-sync member of `partition` that is best suited as primary. Ignores the
    /// nodes `without`.
    fn successor(
        &self,
        partition: &Partition,
        without: &[RaftId],
        now: UnixMillis,
    ) -> Option<RaftId> {
        let is_fit = |node| {
            planted!(PromoteOutOfSync => return true);
            partition.is_in_sync(node)
        };
        let fit = partition
            .members()
            .filter(|node| is_fit(*node) && self.is_live(*node) && !without.contains(node));
        planted!(ApplyDependsOnProcess if planted::alternates() => {
            return fit.min_by_key(|&node| (node.0 % 2 == 0, self.reluctance(node, now)));
        });
        // `min_by_key` returns the first of equally suited members.
        fit.min_by_key(|&node| self.reluctance(node, now))
    }

    fn compute_health(&self) -> ClusterHealth {
        let down = |node: &&Arc<Node>| {
            node.status == NodeStatus::Down || self.unhealthy.contains_key(&node.raft_id)
        };
        let unhealthy_nodes: Vec<RaftId> = self
            .nodes
            .values()
            .filter(down)
            .map(|node| node.raft_id)
            .collect();
        let without_primary = self.partitions.is_any_unavailable();
        let total = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        let unhealthy = u32::try_from(unhealthy_nodes.len()).unwrap_or(u32::MAX);
        let status = if without_primary {
            crate::event::HealthStatus::Critical
        } else if unhealthy > 0 {
            crate::event::HealthStatus::Degraded
        } else {
            crate::event::HealthStatus::Healthy
        };
        ClusterHealth {
            status,
            healthy: total - unhealthy,
            unhealthy,
            total,
            unhealthy_nodes,
        }
    }
}

/// Returns the published part of `partition`.
fn row(
    partition: &Partition,
) -> RowSource<'_, impl Iterator<Item = RaftId> + Clone, impl Iterator<Item = RaftId>> {
    RowSource {
        primary: partition.primary,
        replicas: &partition.replicas,
        behind: partition.behind.iter().map(|behind| behind.node),
        joining: partition.joining().iter().map(|joining| joining.node),
        epoch: partition.epoch,
    }
}
