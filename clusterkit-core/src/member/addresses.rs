//! [`Addresses`]: the current addresses of the members.
//!
//! A member that starts at another address announces it through Raft. Before that, the members have
//! to find each other, so a newer address learned from another node overrides the one in the
//! replicated state.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::joining::Peer;
use crate::id::RaftId;
use crate::node::Node;
use crate::state::ClusterState;

/// The members whose current incarnation is not in the replicated state yet.
#[derive(Clone, Debug, Default)]
pub struct Addresses(BTreeMap<RaftId, Peer>);

impl Addresses {
    /// Records where a member was found, unless `state` knows that process already. Returns whether
    /// anything changed.
    pub fn find(&mut self, peer: &Peer, state: &ClusterState) -> bool {
        let Some(id) = peer.raft_id else { return false };
        let is_later = |node: &Node| {
            node.disk == peer.disk
                && node.incarnation != peer.incarnation
                && peer.incarnation.may_follow(node.incarnation)
        };
        let is_news = match state.node(id) {
            Some(node) => is_later(node),
            None => state.applied().0 < id.0,
        };
        let known = self.0.get(&id);
        if !is_news || known.is_some_and(|known| known.incarnation >= peer.incarnation) {
            return false;
        }
        self.0.insert(id, peer.clone());
        true
    }

    /// Forgets the members whose current incarnation is in `state`.
    pub fn catch_up(&mut self, state: &ClusterState) {
        self.0.retain(|id, peer| match state.node(*id) {
            Some(node) => node.incarnation < peer.incarnation,
            None => state.applied().0 < id.0,
        });
    }

    /// Returns the current process of `node` and its peer address, as far as known.
    #[must_use]
    pub fn peer(&self, node: &Node) -> Peer {
        let found = self.0.get(&node.raft_id);
        let found = found.filter(|peer| peer.incarnation > node.incarnation);
        found.cloned().unwrap_or_else(|| Peer {
            node: node.id.clone(),
            disk: node.disk,
            incarnation: node.incarnation,
            raft_id: Some(node.raft_id),
            address: node.peer_address().into(),
        })
    }

    /// Returns the members that were found and are not in the replicated state yet.
    #[must_use]
    pub fn all_found(&self) -> Vec<Peer> {
        self.0.values().cloned().collect()
    }

    /// Returns the address at which the member `id` was found, if it is not in the replicated state
    /// yet.
    #[must_use]
    pub fn found(&self, id: RaftId) -> Option<&Arc<str>> {
        self.0.get(&id).map(|peer| &peer.address)
    }
}
