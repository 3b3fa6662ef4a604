//! [`prestop`]: the next step of a node that its platform is about to stop.
//!
//! Without the [`DesiredSize`], a node cannot tell a restart from a scale-in. One stop at a time is
//! treated as a restart, and moves no data. Stops that the cluster cannot afford together are
//! treated as a scale-in, and the nodes leave. If the nodes are restarted after all, the restart
//! cancels the leave, or they join as new nodes.
//!
//! Each node commits its request to stop before it decides. So of two nodes, at least one sees the
//! request of the other.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use crate::adjust::StopRisk;
use crate::id::{NodeId, PartitionId, RaftId};
use crate::intent::{RESTART_TTL_MAX, RESTART_TTL_MIN};
use crate::node::Node;
use crate::planted;
use crate::state::{ClusterState, FullDisks, risks_of_stopping};
use crate::text::counted;
use crate::time::UnixMillis;

/// How long a request to stop is valid. A node renews it while it is asked to stop.
pub const STOP_REQUEST_TTL: Duration = Duration::from_secs(30);

/// A node that may only be restarting leaves only if at least this many nodes stay. With fewer
/// nodes, Raft has a single voter.
const STAYING_MIN: usize = 3;

/// The next step of a node that is about to be stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "internal")]
pub enum Prestop {
    /// The node may stop now.
    Stop,
    /// Declare the node's restart.
    Reserve {
        /// How long the declaration is valid.
        ttl_ms: u64,
        /// Whether there are risks that no wait can remove.
        force: bool,
    },
    /// Drain these nodes, so that they leave.
    Leave(Vec<RaftId>),
    /// Wait, for this reason.
    Wait(String),
}

/// The size to which the platform is bringing the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "internal")]
pub struct DesiredSize {
    /// The number of nodes.
    pub nodes: u32,
    /// The members that the platform will not start again. Ephemeral members need not be listed.
    pub surplus: Vec<NodeId>,
}

/// What a node knows about its stop, besides the state.
#[derive(Clone, Copy, Debug, Default)]
#[allow(clippy::exhaustive_structs, reason = "internal")]
pub struct StopFacts<'a> {
    /// Whether the node leaves the cluster when it stops.
    pub is_ephemeral: bool,
    /// Whether the platform may still start new nodes after it has asked all ephemeral ones to
    /// stop.
    pub expects_successor: bool,
    /// The size that the platform wants, if it is known.
    pub desired: Option<&'a DesiredSize>,
    /// The Raft voters, none on an external control plane.
    pub voters: &'a [RaftId],
}

/// Returns the next step of `me`.
#[must_use]
pub fn prestop(state: &ClusterState, me: RaftId, facts: StopFacts<'_>, now: UnixMillis) -> Prestop {
    let Some(node) = state.node(me).filter(|node| node.status.is_live()) else {
        return Prestop::Stop;
    };
    let surplus = facts.desired.iter().flat_map(|desired| &desired.surplus);
    let surplus = Vec::from_iter(surplus.filter_map(|id| state.node_by_id(id.as_str())));
    let cluster = Others { state, me, now };
    let voters = facts.voters;
    // The desired size applies to one workload only. Another controller, such as Argo Rollouts, may
    // run members that stay.
    let is_surplus = |node: &Node| surplus.iter().any(|other| other.raft_id == node.raft_id);
    let is_last = cluster.staying().all(is_surplus);
    planted!(SizeZeroStops => let is_last = true);
    if facts.desired.is_some_and(|desired| desired.nodes == 0) && is_last {
        return Prestop::Stop;
    }
    let undrained = surplus
        .iter()
        .filter(|node| !state.departure(node).is_leaving());
    let undrained = Vec::from_iter(undrained.map(|node| node.raft_id));
    if !undrained.is_empty() {
        return Prestop::Leave(undrained);
    }
    if facts.desired.is_some()
        && facts
            .voters
            .iter()
            .any(|voter| state.node(*voter).is_none())
    {
        // A voter that has left ends its process within seconds. If this node stopped too, the
        // quorum would be lost.
        return Prestop::Wait("a node that has left is still a voter".into());
    }
    let staying = cluster.staying().count();
    let leaver = surplus.iter().find(|node| node.status.is_live());
    if staying == 0 && leaver.is_none() {
        planted!(LastCopyStops => return Prestop::Stop);
        if facts.is_ephemeral && facts.expects_successor {
            return Prestop::Wait(
                "all nodes are stopping, and no new one has joined to take the data".into(),
            );
        }
        // The whole cluster stops.
        return Prestop::Stop;
    }
    let may_guess = facts.desired.is_none() && staying >= STAYING_MIN;
    if state.departure(node).is_leaving() {
        // The nodes that have stopped first are part of the same scale-in.
        let stopped = cluster.all().filter(|other| {
            let departure = state.departure(other);
            !departure.is_drained() && departure.was_asked_to_stop() && cluster.is_stopped(other)
        });
        let stopped = Vec::from_iter(stopped.map(|other| other.raft_id));
        if may_guess && !stopped.is_empty() {
            return Prestop::Leave(stopped);
        }
        planted!(StopWhileLeaving => return Prestop::Stop);
        return await_leave(state, node);
    }
    if !facts.is_ephemeral && state.departure(node).is_restart_declared() {
        return Prestop::Stop;
    }
    if facts.is_ephemeral || (may_guess && cluster.is_scaling_in()) {
        return Prestop::Leave(vec![me]);
    }
    if let Some(leaver) = leaver {
        // This node receives a part of the leaving node's data, and its vote may be needed.
        return await_leave(state, leaver);
    }
    let answer = risks_of_stopping(state, &[me], voters, FullDisks::DoNotCount);
    if answer
        .risks
        .iter()
        .any(|risk| cluster.may_end(risk, voters))
    {
        return Prestop::Wait(answer.to_string());
    }
    let ttl = Duration::from_millis(state.config().repair_delay_ms)
        .clamp(RESTART_TTL_MIN, RESTART_TTL_MAX);
    Prestop::Reserve {
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        force: !answer.is_yes(),
    }
}

fn await_leave(state: &ClusterState, node: &Node) -> Prestop {
    let held = state
        .partitions()
        .iter()
        .filter(|partition| partition.involves(node.raft_id));
    let left = counted(held.count(), "replica");
    Prestop::Wait(format!("{} is leaving the cluster: {left} left", node.id))
}

/// The other members, as `me` sees them.
struct Others<'a> {
    state: &'a ClusterState,
    me: RaftId,
    now: UnixMillis,
}

impl Others<'_> {
    fn all(&self) -> impl Iterator<Item = &Node> {
        self.state
            .nodes()
            .map(|node| &**node)
            .filter(|node| node.raft_id != self.me)
    }

    /// Returns whether `node` is down, or may be at any moment.
    fn is_stopped(&self, node: &Node) -> bool {
        !node.status.is_live() || !self.state.departure(node).should_run()
    }

    fn wants_to_stop(&self, node: &Node) -> bool {
        self.state.departure(node).wants_to_stop(self.now)
    }

    /// Returns the nodes that keep running, and can take data.
    fn staying(&self) -> impl Iterator<Item = &Node> {
        let stays = |node: &&Node| {
            self.state.departure(node).takes_data()
                && node.weight > 0
                && !self.is_stopped(node)
                && !self.wants_to_stop(node)
        };
        self.all().filter(stays)
    }

    /// Returns whether another node is leaving because it is being stopped, or whether the cluster
    /// could not spare `me` in addition to the other stopped nodes, even with all replicas in sync.
    fn is_scaling_in(&self) -> bool {
        let state = self.state;
        if self
            .all()
            .any(|node| state.departure(node).is_leaving() && self.wants_to_stop(node))
        {
            return true;
        }
        let absent = self
            .all()
            .filter(|node| self.is_stopped(node) || self.wants_to_stop(node));
        let absent = Vec::from_iter(
            absent
                .filter(|node| state.holds_anything(node.raft_id))
                .map(|node| node.raft_id),
        );
        let mut own = state
            .partitions()
            .iter()
            .filter(|partition| partition.is_member(self.me));
        let lacks_peers = own.any(|partition| {
            let joining = partition.joining().iter().map(|joining| joining.node);
            let peers = partition
                .members()
                .chain(joining)
                .filter(|node| *node != self.me && !absent.contains(node));
            peers.count() < state.config().min_in_sync as usize
        });
        // In protected mode, the replicas of the stopped nodes would never be rebuilt.
        lacks_peers || (!absent.is_empty() && state.exceeds_max_down(absent.len() + 1))
    }

    /// Returns whether `risk` can end by waiting: for a node to return, for a replica to catch up,
    /// or for disk space.
    fn may_end(&self, risk: &StopRisk, voters: &[RaftId]) -> bool {
        match risk {
            StopRisk::NoMajority { .. } => self
                .all()
                .any(|node| voters.contains(&node.raft_id) && self.is_stopped(node)),
            StopRisk::NoCopy { partitions } | StopRisk::BelowMinInSync { partitions, .. } => {
                partitions.iter().any(|id| self.may_gain_replica(*id))
            }
        }
    }

    /// Returns whether the partition `id` may gain an in-sync replica by waiting. A halted replica
    /// does not count: it waits for the next build, which may be the next build of `me`, so the
    /// last node of a rollback must not wait for it.
    fn may_gain_replica(&self, id: PartitionId) -> bool {
        let Some(partition) = self.state.partition(id) else {
            return false;
        };
        let may_join_isr = |node: &Node| {
            let catches_up =
                !partition.is_in_sync(node.raft_id) && !self.state.is_halted(node.raft_id, id);
            self.is_stopped(node) || catches_up || self.state.is_disk_full(node.raft_id)
        };
        let is_short =
            partition.members().count() < self.state.config().replication_factor as usize;
        !partition.joining().is_empty()
            || self.all().any(|node| {
                if partition.is_member(node.raft_id) {
                    may_join_isr(node)
                } else {
                    is_short && !self.state.departure(node).is_drained() && node.weight > 0
                }
            })
    }
}
