//! Chooses which nodes probe which others. The result is the same on every node with the same
//! state.

use alloc::vec::Vec;

use crate::id::RaftId;
use crate::state::ClusterState;

/// How many nodes a member probes, and how many probe it, if the cluster is large enough. The cost
/// per node does not grow with the cluster.
pub const PROBES_PER_NODE: usize = 3;

/// The probes between members under one leader.
///
/// All live members except the leader form a ring, sorted by node id. Each member probes the next
/// ones in the ring, and the same number of members probe it. The leader takes no part: it receives
/// heartbeats from all members, and the probes check its view. When a member joins or leaves, only
/// its neighbours in the ring get other targets.
///
/// ```
/// use clusterkit_core::detector::Mesh;
/// use clusterkit_core::id::RaftId;
///
/// let mesh = Mesh::new((1..=5).map(RaftId), Some(RaftId(1)));
/// assert!(mesh.targets(RaftId(4)).eq([RaftId(5), RaftId(2), RaftId(3)]));
/// assert_eq!(mesh.targets(RaftId(1)).count(), 0);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mesh {
    /// Sorted, without the leader.
    ring: Vec<RaftId>,
}

impl Mesh {
    /// Returns the mesh of the live `members` under `leader`. Their order does not matter.
    #[must_use]
    pub fn new(members: impl IntoIterator<Item = RaftId>, leader: Option<RaftId>) -> Self {
        let members = members.into_iter().filter(|&id| Some(id) != leader);
        let mut ring: Vec<RaftId> = members.collect();
        ring.sort_unstable();
        ring.dedup();
        Self { ring }
    }

    /// Returns the mesh of the live members of `state` under `leader`.
    #[must_use]
    pub fn of(state: &ClusterState, leader: Option<RaftId>) -> Self {
        let live = state.nodes().filter(|node| node.status.is_live());
        Self::new(live.map(|node| node.raft_id), leader)
    }

    /// Returns the nodes that `node` probes. Empty for the leader and for nodes that are not live
    /// members.
    pub fn targets(&self, node: RaftId) -> impl Iterator<Item = RaftId> + '_ {
        let (at, count) = self.place(node);
        (1..=count).map(move |step| self.ring[(at + step) % self.ring.len()])
    }

    /// Returns the nodes that probe `node`.
    #[cfg(test)]
    fn probers(&self, node: RaftId) -> impl Iterator<Item = RaftId> + '_ {
        let (at, count) = self.place(node);
        (1..=count).map(move |step| self.ring[(at + self.ring.len() - step) % self.ring.len()])
    }

    /// Returns the nodes that probe `node` while it is down: those before its place in the ring, as
    /// if it were up.
    pub(crate) fn probers_of_absent(&self, node: RaftId) -> impl Iterator<Item = RaftId> + '_ {
        let at = self.ring.partition_point(|member| *member < node);
        let count = PROBES_PER_NODE.min(self.ring.len());
        (1..=count).map(move |step| self.ring[(at + self.ring.len() - step) % self.ring.len()])
    }

    /// Returns the index of `node` in the ring, and how many nodes it probes.
    fn place(&self, node: RaftId) -> (usize, usize) {
        match self.ring.binary_search(&node) {
            Ok(at) => (at, PROBES_PER_NODE.min(self.ring.len() - 1)),
            Err(_) => (0, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use super::*;

    fn pairs(mesh: &Mesh) -> BTreeSet<(RaftId, RaftId)> {
        let of = |&by: &RaftId| mesh.targets(by).map(move |target| (by, target));
        mesh.ring.iter().flat_map(of).collect()
    }

    #[test]
    fn every_member_except_the_leader_probes_as_many_nodes_as_probe_it() {
        for nodes in 1..=12_u64 {
            let ids = (0..nodes).map(|number| RaftId(3 * number + 1));
            let leader = RaftId(1);
            let mesh = Mesh::new(ids.clone().rev(), Some(leader));
            let wanted = usize::try_from(nodes).unwrap().saturating_sub(2).min(3);
            for id in ids {
                let targets: BTreeSet<RaftId> = mesh.targets(id).collect();
                let probers: BTreeSet<RaftId> = mesh.probers(id).collect();
                let expected = if id == leader { 0 } else { wanted };
                assert_eq!((targets.len(), probers.len()), (expected, expected), "{id}");
                assert!(!targets.contains(&id) && !targets.contains(&leader));
                assert!(
                    probers
                        .iter()
                        .all(|&by| mesh.targets(by).any(|target| target == id))
                );
            }
        }
    }

    #[test]
    fn one_member_more_or_less_changes_few_pairs() {
        let all = || (1..=20).map(RaftId);
        let before = pairs(&Mesh::new(all(), Some(RaftId(20))));
        for gone in 1..20 {
            let rest = all().filter(|&id| id != RaftId(gone));
            let after = pairs(&Mesh::new(rest, Some(RaftId(20))));
            assert_eq!(before.difference(&after).count(), 2 * PROBES_PER_NODE);
            assert_eq!(after.difference(&before).count(), PROBES_PER_NODE);
        }
    }

    #[test]
    fn a_node_that_is_not_a_live_member_neither_probes_nor_is_probed() {
        let mesh = Mesh::new([RaftId(2), RaftId(2), RaftId(5)], None);
        assert_eq!(mesh.targets(RaftId(3)).count(), 0);
        assert_eq!(mesh.probers(RaftId(3)).count(), 0);
        assert!(mesh.targets(RaftId(5)).eq([RaftId(2)]));
        assert_eq!(Mesh::default().targets(RaftId(1)).count(), 0);
    }
}
