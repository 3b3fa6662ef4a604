//! [`Known`]: what this process knows of the log at one revision of etcd, and the role that follows
//! from it.

use std::sync::Arc;

use clusterkit_core::id::{ClusterId, Incarnation, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::voting::{StandbyCandidate, choose_standbys};

use super::election::Incumbent;
use super::layout::{Leader, Position, Root, Stored, Witness};
use crate::client::messages::EtcdId;

/// The number of standbys in addition to the leader.
const STANDBYS: u32 = 4;

/// The log as `follow.rs` has applied it.
#[derive(Clone, Debug, Default)]
pub(super) struct Replica {
    /// The etcd cluster from which the log was read.
    pub(super) etcd: Option<EtcdId>,
    pub(super) root: Option<Stored<Root>>,
    pub(super) leader: Option<Stored<Leader>>,
    pub(super) position: Position,
    /// Set while the log in etcd does not continue the applied log. Only `root` is current then.
    pub(super) divergence: Option<Divergence>,
}

/// Why the log in etcd does not continue the one that this process has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Divergence {
    /// etcd has lost entries.
    Reverted,
    /// The prefix has the log of this other cluster.
    Foreign(ClusterId),
    /// The log is a copy. The original is in the etcd cluster with this id, and may still be in use
    /// there.
    Copied(EtcdId),
}

/// A consistent view of the log, for the tasks that write to it.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) log: Replica,
    pub(super) state: Arc<ClusterState>,
    /// The member that this process is.
    pub(super) me: Option<RaftId>,
    pub(super) incarnation: Incarnation,
    /// The members that take over first, including the leader.
    pub(super) standbys: Vec<RaftId>,
}

impl Known {
    pub(super) fn new(
        log: Replica,
        state: Arc<ClusterState>,
        me: Option<RaftId>,
        incarnation: Incarnation,
    ) -> Self {
        let leader = log.leader.as_ref().and_then(|record| record.value.member);
        let nodes = state.nodes().map(|node| StandbyCandidate {
            id: node.raft_id,
            alive: node.status.is_live(),
            voter: leader == Some(node.raft_id),
            learner: false,
            zone: Arc::clone(&node.zone),
        });
        let mut standbys = choose_standbys(&nodes.collect::<Vec<_>>(), 1, STANDBYS);
        standbys.extend(leader.filter(|member| state.node(*member).is_some()));
        Self {
            log,
            state,
            me,
            incarnation,
            standbys: standbys.into_iter().collect(),
        }
    }

    pub(super) fn term(&self) -> u64 {
        let recorded = self
            .log
            .leader
            .as_ref()
            .map_or(0, |record| record.value.term);
        recorded.max(self.state.term())
    }

    /// Returns the `leader` record if this process is the leader.
    pub(super) fn leadership(&self) -> Option<&Stored<Leader>> {
        self.log.leader.as_ref().filter(|record| {
            (record.value.member, record.value.incarnation) == (self.me, self.incarnation)
                && self.may_lead()
        })
    }

    /// Returns the member that heartbeats should go to.
    pub(super) fn leader(&self) -> Option<RaftId> {
        if self.leadership().is_some() {
            return self.me;
        }
        let member = self.log.leader.as_ref()?.value.member;
        let is_other = member != self.me && self.incumbent() == Incumbent::Other;
        member.filter(|_| is_other && !self.is_halted())
    }

    pub(super) fn incumbent(&self) -> Incumbent {
        let Some(Leader {
            member: Some(member),
            incarnation,
            ..
        }) = self.log.leader.as_ref().map(|record| record.value)
        else {
            return Incumbent::Vacant;
        };
        if Some(member) == self.me && incarnation < self.incarnation {
            Incumbent::Predecessor
        } else if self.may_run(member, incarnation) {
            Incumbent::Other
        } else {
            Incumbent::Vacant
        }
    }

    pub(super) fn is_standby(&self) -> bool {
        self.me.is_some_and(|me| self.standbys.contains(&me))
    }

    pub(super) fn may_lead(&self) -> bool {
        let runs = self.me.is_some_and(|me| self.may_run(me, self.incarnation));
        runs && self.exclusion().is_none() && !self.is_halted()
    }

    /// Returns whether a process belongs to a member, and has neither ended nor been superseded.
    fn may_run(&self, member: RaftId, process: Incarnation) -> bool {
        self.state.node(member).is_some_and(|node| {
            process > node.incarnation
                || (process == node.incarnation && !self.state.has_said_goodbye(member))
        })
    }

    /// Returns why this process must not propose anything any more.
    pub(super) fn exclusion(&self) -> Option<&'static str> {
        let me = self.me?;
        let Some(node) = self.state.node(me) else {
            return if self.log.position.index >= me.0 {
                Some("this node is no longer a member")
            } else {
                None
            };
        };
        let leader = self.log.leader.as_ref().map(|record| record.value);
        let leading = leader.filter(|record| record.member == self.me);
        let newest = leading.map_or(node.incarnation, |record| {
            record.incarnation.max(node.incarnation)
        });
        if newest > self.incarnation {
            Some("a newer process of this node is running")
        } else {
            None
        }
    }

    pub(super) fn witness(&self) -> Option<&Witness> {
        self.log.root.as_ref()?.value.halted.as_ref()
    }

    pub(super) fn is_halted(&self) -> bool {
        self.log.divergence.is_some() || self.witness().is_some()
    }

    /// Returns why the log is halted, and what an operator can do.
    pub(super) fn halt(&self, prefix: &str) -> Option<String> {
        if let Some(Divergence::Foreign(other)) = self.log.divergence {
            return Some(format!(
                "etcd has lost this cluster, and holds cluster {other} below {prefix:?}: stop the \
                 nodes of that cluster, delete the prefix, and run `clusterkit recover`"
            ));
        }
        self.is_halted().then(|| {
            let node = self.witness().map_or_else(
                || String::from("the node with the highest log index"),
                |witness| {
                    format!(
                        "node `{}`, which has log index {}",
                        witness.node, witness.index
                    )
                },
            );
            if let (Some(Divergence::Copied(home)), Some(found)) =
                (self.log.divergence, self.log.etcd)
            {
                return format!(
                    "etcd has the cluster id {found}, but the log below {prefix:?} belongs to the \
                     etcd with id {home}: correct the endpoints. If etcd was moved or restored \
                     from a backup, stop the old etcd for good, then run `clusterkit recover` on \
                     {node}"
                );
            }
            format!(
                "etcd has lost committed entries, because it was restored from a backup or the \
                 prefix {prefix:?} was deleted: if the endpoints and the prefix are right, run \
                 `clusterkit recover` on {node}"
            )
        })
    }
}
