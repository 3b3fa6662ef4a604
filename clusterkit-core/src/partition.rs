//! The replicated record of one partition: its members, the nodes that copy it, and its stage.
//!
//! [`crate::state`] applies the commands that change the stage. This file has the record, its
//! queries and its invariants.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::event::{ChangeReason, Role};
use crate::id::{Epoch, EventSeq, RaftId, StageId};
use crate::row::row;
use crate::time::UnixMillis;

/// An out-of-sync member: it lacks writes, and cannot become primary until it is in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutOfSync {
    /// The member.
    pub node: RaftId,
    /// The epoch of the partition during which the member fell behind: it has every write of
    /// earlier epochs and may lack later ones. 0 if its store was lost or restored from an old
    /// backup: any write may be missing.
    pub since: Epoch,
    /// Whether the member may have writes that the cluster does not have. It must then copy the
    /// whole partition.
    pub diverged: bool,
    /// Whether the member has no data, because its store was lost or the application reported the
    /// replica as lost.
    pub empty: bool,
    /// The stage under which the member is catching up; `None` while it cannot catch up.
    pub stage: Option<StageId>,
    /// When the member was last asked to catch up. Meaningful only with a stage.
    pub asked_at: UnixMillis,
}

/// A node that copies a partition to become a member. It receives writes and does not serve reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    /// The node.
    pub node: RaftId,
    /// The stage id that the node must include when it reports that it is in sync.
    pub stage: StageId,
    /// Whether the node has reported that it is in sync.
    pub synced: bool,
    /// The preferred source, if one was chosen. If its replica is not in sync, the node uses
    /// another source: see [`Partition::sources`].
    pub source: Option<RaftId>,
    /// When the node was asked to copy.
    pub asked_at: UnixMillis,
}

/// A move of one partition to a new set of members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The identity of the stage.
    pub id: StageId,
    /// The members after the switch, the preferred primary first.
    pub target: Vec<RaftId>,
    /// The nodes that copy the partition. Invariant: disjoint from the members, a subset of
    /// `target`.
    pub joining: Vec<Joining>,
    /// Nodes whose transfer was cancelled and which have not confirmed the release yet. Invariant:
    /// disjoint from the members and from `target`.
    pub leaving: Vec<RaftId>,
    /// The reason for the move.
    pub reason: ChangeReason,
}

impl Migration {
    /// Returns the role that the target node `node` will have after the switch.
    #[must_use]
    pub(crate) fn role_of(&self, node: RaftId) -> Role {
        if self.target.first() == Some(&node) {
            Role::Primary
        } else {
            Role::Replica
        }
    }
}

/// The stage of a partition on its way from one set of members to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_enums,
    reason = "every reader must handle every stage"
)]
pub enum Stage {
    /// The partition does not move.
    #[default]
    Stable,
    /// Joining nodes copy the partition; the current members serve it.
    Syncing(Migration),
    /// The move has switched or was cancelled. Nodes that are not members may delete their
    /// replicas.
    Cleanup {
        /// The identity of the stage.
        id: StageId,
        /// Nodes that have not confirmed the release yet. Invariant: disjoint from the members.
        leaving: Vec<RaftId>,
        /// When they were asked to release their replicas.
        asked_at: UnixMillis,
    },
}

/// The replicated record of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partition {
    /// The node that serves writes. Invariant: live, in sync, not in `replicas`. `None` while no
    /// in-sync member is live, and before the first placement.
    pub primary: Option<RaftId>,
    /// The other members in order of preference. Invariant: distinct.
    pub replicas: Vec<RaftId>,
    /// Members that are not in sync, in the order in which they fell behind. Invariant: distinct
    /// members, and not all members.
    pub behind: Vec<OutOfSync>,
    /// The stage of the partition.
    pub stage: Stage,
    /// The epoch of the last ownership change.
    pub epoch: Epoch,
    /// The newest event about this partition.
    pub last_event: EventSeq,
}

row!(Partition {
    primary,
    replicas,
    behind,
    stage,
    epoch,
    last_event
});

impl Partition {
    /// Returns whether the topology changes when the move of this partition ends and leaves the
    /// record `ended`. The topology may stay the same if the joining nodes have already become
    /// members, as replacements for lost members.
    pub(crate) fn differs_in_topology(&self, ended: &Self) -> bool {
        self.epoch != ended.epoch
            || !self.joining().is_empty()
            || self.replicas != ended.replicas
            || !self.in_sync().eq(ended.in_sync())
    }

    /// A partition before its first placement.
    pub const UNPLACED: Self = Self {
        primary: None,
        replicas: Vec::new(),
        behind: Vec::new(),
        stage: Stage::Stable,
        epoch: Epoch(0),
        last_event: EventSeq(0),
    };

    /// Returns the members, the primary first.
    pub fn members(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.primary
            .into_iter()
            .chain(self.replicas.iter().copied())
    }

    /// Returns the in-sync replica set (ISR): the members that hold every acknowledged write, best
    /// source first.
    #[doc(alias = "isr")]
    pub fn in_sync(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.members().filter(|&node| !self.is_behind(node))
    }

    /// Tells whether `node` is a member.
    #[must_use]
    pub fn is_member(&self, node: RaftId) -> bool {
        self.members().any(|member| member == node)
    }

    /// Tells whether `node` is a member that lacks writes.
    #[must_use]
    pub fn is_behind(&self, node: RaftId) -> bool {
        self.behind.iter().any(|behind| behind.node == node)
    }

    /// Returns whether the replica on `node` was lost, or comes from an old backup, and has not
    /// caught up since.
    #[must_use]
    pub fn has_lost_data(&self, node: RaftId) -> bool {
        self.behind
            .iter()
            .any(|behind| behind.node == node && behind.since == Epoch(0))
    }

    /// Tells whether `node` is a member that holds every acknowledged write.
    #[must_use]
    pub fn is_in_sync(&self, node: RaftId) -> bool {
        self.is_member(node) && !self.is_behind(node)
    }

    /// Returns the nodes that are copying to become members.
    #[must_use]
    pub fn joining(&self) -> &[Joining] {
        match &self.stage {
            Stage::Syncing(migration) => &migration.joining,
            Stage::Stable | Stage::Cleanup { .. } => &[],
        }
    }

    /// Returns the nodes that have not confirmed the release of their replica: former members, and
    /// nodes whose transfer was cancelled.
    #[must_use]
    pub fn leaving(&self) -> &[RaftId] {
        match &self.stage {
            Stage::Cleanup { leaving, .. } => leaving,
            Stage::Syncing(migration) => &migration.leaving,
            Stage::Stable => &[],
        }
    }

    /// Returns the nodes that have a replica: the members, and the nodes that have not confirmed
    /// their release.
    pub(crate) fn holders(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.members().chain(self.leaving().iter().copied())
    }

    /// Returns the nodes that the partition [involves](Self::involves).
    pub(crate) fn involved(&self) -> impl Iterator<Item = RaftId> + '_ {
        let joining = self.joining().iter().map(|joining| joining.node);
        self.holders().chain(joining)
    }

    /// Returns the sources from which `node` can copy, the best first: its preferred source, then
    /// the other in-sync members in their order.
    #[must_use]
    pub fn sources(&self, node: RaftId) -> Vec<RaftId> {
        let joining = self.joining().iter().find(|joining| joining.node == node);
        let chosen = joining.and_then(|joining| joining.source);
        let others = || self.in_sync().filter(|&other| other != node);
        let mut sources = Vec::with_capacity(others().count());
        sources.extend(others());
        if let Some(at) = sources.iter().position(|&other| Some(other) == chosen) {
            sources[..=at].rotate_right(1);
        }
        sources
    }

    /// Tells whether `node` is a member, is joining, or has not confirmed its release.
    #[must_use]
    pub fn involves(&self, node: RaftId) -> bool {
        self.is_member(node)
            || self.joining().iter().any(|joining| joining.node == node)
            || self.leaving().contains(&node)
    }

    /// Tells whether `node` is asked under `stage` to copy the partition, as a joining node or to
    /// catch up.
    #[must_use]
    pub fn is_syncing(&self, node: RaftId, stage: StageId) -> bool {
        let joins = |joining: &Joining| joining.node == node && joining.stage == stage;
        let catches_up = |behind: &OutOfSync| behind.node == node && behind.stage == Some(stage);
        self.joining().iter().any(joins) || self.behind.iter().any(catches_up)
    }

    /// Returns whether `node` joins under `stage` and has reported its replica as complete.
    pub(crate) fn has_synced(&self, node: RaftId, stage: StageId) -> bool {
        let mut joining = self.joining().iter();
        joining.any(|joining| joining.node == node && joining.stage == stage && joining.synced)
    }

    /// Returns the stage under which `node` is asked to copy the partition.
    #[must_use]
    pub fn stage_of(&self, node: RaftId) -> Option<StageId> {
        let joining = self.joining().iter().find(|joining| joining.node == node);
        let behind = self.behind.iter().find(|behind| behind.node == node);
        let joins = joining.map(|joining| joining.stage);
        joins.or_else(|| behind.and_then(|behind| behind.stage))
    }

    /// Tells whether `node` has yet to confirm its release under `stage`.
    #[must_use]
    pub fn is_releasing(&self, node: RaftId, stage: StageId) -> bool {
        let open = match &self.stage {
            Stage::Cleanup { id, .. } => Some(*id),
            Stage::Syncing(migration) => Some(migration.id),
            Stage::Stable => None,
        };
        open == Some(stage) && self.leaving().contains(&node)
    }

    /// Tells whether the partition has no members: before the first placement, or after all members
    /// were removed. There is then no data to copy.
    #[must_use]
    pub fn is_unplaced(&self) -> bool {
        self.primary.is_none() && self.replicas.is_empty()
    }

    /// Returns the first broken invariant of this record, or `None` if all hold.
    ///
    /// [`crate::state::ClusterState::check_invariants`] checks that the named nodes exist and are
    /// live.
    #[must_use]
    pub fn broken_invariant(&self) -> Option<&'static str> {
        let is_replica = |primary| self.replicas.contains(&primary);
        if has_duplicates(&self.replicas) || self.primary.is_some_and(is_replica) {
            return Some("members are distinct");
        }
        if let Some(primary) = self.primary
            && self.is_behind(primary)
        {
            return Some("the primary is in sync");
        }
        let is_invalid = |(at, behind): (usize, &OutOfSync)| {
            let duplicate = self.behind[..at]
                .iter()
                .any(|other| other.node == behind.node);
            duplicate || !self.is_member(behind.node)
        };
        if self.behind.iter().enumerate().any(is_invalid) {
            return Some("members behind are distinct members");
        }
        let members = self.members().count();
        if members > 0 && self.behind.len() == members {
            return Some("at least one member is in sync");
        }
        match &self.stage {
            Stage::Stable => None,
            Stage::Syncing(migration) => {
                let outside = |joining: &Joining| {
                    self.is_member(joining.node) || !migration.target.contains(&joining.node)
                };
                if has_duplicates(&migration.target) || migration.target.is_empty() {
                    Some("targets are distinct and not empty")
                } else if migration.joining.iter().any(outside) {
                    Some("joining nodes are targets and not yet members")
                } else if migration
                    .leaving
                    .iter()
                    .any(|&node| self.is_member(node) || migration.target.contains(&node))
                    || has_duplicates(&migration.leaving)
                {
                    Some("leaving nodes are distinct, not members and not targets")
                } else {
                    None
                }
            }
            Stage::Cleanup { leaving, .. } => {
                if leaving.is_empty() || has_duplicates(leaving) {
                    Some("leaving nodes are distinct and not empty")
                } else if leaving.iter().any(|&node| self.is_member(node)) {
                    Some("leaving nodes are not members")
                } else {
                    None
                }
            }
        }
    }
}

pub(crate) fn has_duplicates(ids: &[RaftId]) -> bool {
    ids.iter().enumerate().any(|(i, id)| ids[..i].contains(id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[test]
    fn broken_invariants_of_a_partition_are_reported() {
        let good = Partition {
            primary: Some(RaftId(1)),
            replicas: vec![RaftId(2), RaftId(3)],
            behind: vec![OutOfSync {
                node: RaftId(3),
                since: Epoch(4),
                diverged: false,
                empty: false,
                stage: None,
                asked_at: UnixMillis(0),
            }],
            ..Partition::default()
        };
        assert_eq!(good.broken_invariant(), None);
        assert_eq!(good.in_sync().collect::<Vec<_>>(), [RaftId(1), RaftId(2)]);

        let mut twice = good.clone();
        twice.replicas.push(RaftId(1));
        assert_eq!(twice.broken_invariant(), Some("members are distinct"));

        let mut stale_primary = good.clone();
        stale_primary.primary = Some(RaftId(3));
        stale_primary.replicas = vec![RaftId(2)];
        assert_eq!(
            stale_primary.broken_invariant(),
            Some("the primary is in sync")
        );

        let mut stays = good;
        stays.stage = Stage::Cleanup {
            id: StageId(9),
            leaving: vec![RaftId(2)],
            asked_at: UnixMillis(0),
        };
        assert_eq!(
            stays.broken_invariant(),
            Some("leaving nodes are not members")
        );
    }
}
