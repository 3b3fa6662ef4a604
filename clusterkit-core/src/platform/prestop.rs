//! [`prestop`]: the next step of a node that its platform is about to stop.
//!
//! A node cannot tell a restart from a scale-in. One stop at a time is taken for a restart, and moves no data. Stops that
//! the cluster cannot afford together are taken for a scale-in, and the nodes leave. If they were restarted after all, the
//! restart cancels the leave, or they join as new nodes.
//!
//! Each node commits its request to stop before it decides. So of two nodes, at least one sees the request of the other.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use crate::adjust::{StopRisk, risks_of_stopping};
use crate::id::{PartitionId, RaftId};
use crate::intent::{RESTART_TTL_MAX, RESTART_TTL_MIN};
use crate::node::Node;
use crate::planted;
use crate::state::ClusterState;
use crate::text::counted;
use crate::time::UnixMillis;

/// How long a request to stop is valid. A node renews it while it is asked to stop.
pub const STOP_REQUEST_TTL: Duration = Duration::from_secs(30);

/// A node that may be restarting leaves only if so many nodes stay. With fewer, Raft has a single voter.
const STAYING_MIN: usize = 3;

/// The next step of a node that is about to be stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "unstable")]
pub enum Prestop {
    /// The node may stop now.
    Stop,
    /// Declare its restart. With `force`, there are risks that nothing can remove.
    Reserve { ttl_ms: u64, force: bool },
    /// Drain these nodes, so that they leave.
    Leave(Vec<RaftId>),
    /// Wait, for this reason.
    Wait(String),
}

/// Returns the next step of `me`. `voters` are the Raft voters, none on an external control plane.
#[must_use]
pub fn prestop(
    state: &ClusterState,
    me: RaftId,
    is_ephemeral: bool,
    voters: &[RaftId],
    now: UnixMillis,
) -> Prestop {
    let Some(node) = state.node(me).filter(|node| node.status.is_live()) else {
        return Prestop::Stop;
    };
    let cluster = Others { state, me, now };
    let staying = cluster.staying();
    if staying == 0 {
        // The whole cluster stops.
        return Prestop::Stop;
    }
    // The nodes that have stopped first are part of the same scale-in.
    let stopped = cluster.all().filter(|other| {
        let departure = state.departure(other);
        !departure.is_drained() && departure.was_asked_to_stop() && cluster.is_stopped(other)
    });
    let stopped = Vec::from_iter(stopped.map(|other| other.raft_id));
    if state.departure(node).is_leaving() {
        if staying >= STAYING_MIN && !stopped.is_empty() {
            return Prestop::Leave(stopped);
        }
        planted!(StopWhileLeaving => return Prestop::Stop);
        let held = state
            .partitions()
            .iter()
            .filter(|partition| partition.involves(me));
        let left = counted(held.count(), "replica");
        return Prestop::Wait(format!("{} is leaving the cluster: {left} left", node.id));
    }
    if !is_ephemeral && state.departure(node).is_restart_declared() {
        return Prestop::Stop;
    }
    if is_ephemeral || (staying >= STAYING_MIN && cluster.is_scaling_in()) {
        return Prestop::Leave(vec![me]);
    }
    let answer = risks_of_stopping(state, &[me], voters);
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

    /// Returns how many nodes keep running, and can take data.
    fn staying(&self) -> usize {
        let stays = |node: &&Node| {
            self.state.departure(node).takes_data()
                && node.weight > 0
                && !self.is_stopped(node)
                && !self.wants_to_stop(node)
        };
        self.all().filter(stays).count()
    }

    /// Returns whether another node is leaving for its stop, or the cluster could not spare `me` beside the other stopped
    /// nodes even with all replicas in sync.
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

    /// Returns whether `risk` can end by waiting: for a node to return, or for a replica to catch up.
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

    /// A halted replica waits for the next build, which may be that of `me`: the last node of a rollback must not wait for it.
    fn may_gain_replica(&self, id: PartitionId) -> bool {
        let Some(partition) = self.state.partition(id) else {
            return false;
        };
        let may_join_isr = |node: &Node| {
            let catches_up =
                !partition.is_in_sync(node.raft_id) && !self.state.is_halted(node.raft_id, id);
            self.is_stopped(node) || catches_up
        };
        let is_short =
            partition.members().count() < self.state.config().replication_factor as usize;
        !partition.joining().is_empty()
            || self
                .all()
                .any(|node| match partition.is_member(node.raft_id) {
                    true => may_join_isr(node),
                    false => {
                        is_short && !self.state.departure(node).is_drained() && node.weight > 0
                    }
                })
    }
}
