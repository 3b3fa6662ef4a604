//! Chooses the nodes that one round of discovery contacts.
//!
//! A full round contacts all seeds, and every node that other nodes have named. If all nodes did
//! that, forming a cluster would take a quadratic number of greetings. But only the founder has to
//! find and count the others. So a new node with a *guide*, which is the founder or a member, makes
//! a partial round: it contacts the guide, the founders that other nodes name, and its seeds, or
//! only a few of them if a number of nodes is expected. While its guide is silent, it makes full
//! rounds.
//!
//! Invariant: no node bootstraps a cluster after a partial round.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{CONTACTS_MAX, ClusterSearch, Contact, HOLD, Peer, SEEN, SearchState};
use crate::collections::CollectTree as _;
use crate::id::RaftId;
use crate::time::Instant;

/// The number of seeds that every partial round contacts. A round with at most this many targets is
/// always full.
const FANOUT: usize = 5;

impl ClusterSearch {
    /// Returns whether this node still waits for a cluster that it has heard of, although all seeds
    /// have responded in this round and none of them belongs to a cluster.
    #[must_use]
    pub fn has_outlived_cluster(&self) -> bool {
        self.member_of_stopped().is_some()
            && !self.seeds.is_empty()
            && self.seeds.values().all(|has_answered| *has_answered)
            && self
                .contacts
                .values()
                .all(|contact| contact.greeting.cluster.is_none())
    }

    /// Begins a round and returns the addresses to contact. `seeds` are the current addresses of
    /// the seeds. `may_be_more` is set if one of the seeds is a host name that may resolve to more
    /// nodes later.
    pub fn begin_round(
        &mut self,
        seeds: &[Arc<str>],
        may_be_more: bool,
        now: Instant,
    ) -> Vec<Arc<str>> {
        self.may_be_more = may_be_more;
        self.asked_at = now;
        self.refusal = None;
        self.other_name = None;
        let known = |seed: &Arc<str>| (Arc::clone(seed), self.own.contains(seed));
        self.seeds = seeds.iter().map(known).collect_tree();
        let mut targets: BTreeSet<Arc<str>> = self.seeds.keys().cloned().collect_tree();
        let contacts = self.contacts.values();
        for contact in contacts.filter(|contact| now.saturating_since(contact.heard_at) < HOLD) {
            let peers = contact
                .greeting
                .knows
                .iter()
                .chain([&contact.greeting.from]);
            targets.extend(peers.map(|peer| Arc::clone(&peer.address)));
        }
        let may_be_partial = self.is_new && !self.is_first() && targets.len() > FANOUT;
        let partial = if may_be_partial {
            self.partial_round(now)
        } else {
            None
        };
        self.is_partial = partial.is_some();
        self.rounds += 1;
        let mut targets = partial.unwrap_or(targets);
        targets.extend(self.known.iter().cloned());
        if let Some(peer) = &self.elsewhere {
            targets.insert(Arc::clone(&peer.address));
            self.looked_at.insert(Arc::clone(&peer.address));
        }
        targets.retain(|address| !self.own.contains(address));
        targets.into_iter().collect()
    }

    /// Returns the addresses of a partial round, or `None` if the round must be full.
    fn partial_round(&mut self, now: Instant) -> Option<BTreeSet<Arc<str>>> {
        if self.forms {
            return None;
        }
        let named = self.recent_contacts(now).filter_map(Contact::founder);
        let named = named.filter(|peer| peer.disk != self.me.disk);
        let mut targets: BTreeSet<_> = named.map(|peer| Arc::clone(&peer.address)).collect_tree();
        // One of the first seeds, or a founder that was not contacted yet, may turn out to be a
        // guide.
        let mut may_find_guide = self.rounds == 0;
        for address in &targets {
            let has_room = self.founders_asked.len() < CONTACTS_MAX;
            may_find_guide |= has_room && self.founders_asked.insert(Arc::clone(address));
        }
        match self.guide(now) {
            Some(guide) => drop(targets.insert(Arc::clone(&guide.address))),
            None if may_find_guide => {}
            None => return None,
        }
        if self.rules.expect <= 1 {
            // Contact all seeds: no quorum protects the bootstrap, and a seed that the founder
            // cannot reach may belong to a cluster.
            targets.extend(self.seeds.keys().cloned());
        }
        // The remaining seeds are contacted in turn, one per round, because one of them may know no
        // other node.
        let in_turn = self.rounds.checked_rem(self.seeds.len());
        let in_turn = in_turn.and_then(|at| self.seeds.keys().nth(at));
        targets.extend(self.seeds.keys().take(FANOUT).chain(in_turn).cloned());
        Some(targets)
    }

    /// Returns a node that was heard recently, and that finds the other nodes on behalf of this
    /// one.
    fn guide(&self, now: Instant) -> Option<&Peer> {
        let backed = if !self.takes_part {
            Some(self.founder(now))
        } else {
            None
        };
        let guides = |contact: &&Contact| {
            let from = &contact.greeting.from;
            match contact.greeting.standing {
                SearchState::Member { settled } if self.takes_part => {
                    contact.greeting.cluster == self.cluster
                        && (self.settled || settled || from.raft_id == Some(RaftId::BOOTSTRAP))
                }
                SearchState::Member { .. } => true,
                SearchState::Looking { .. } => Some(from.disk) == backed,
                SearchState::Returning => false,
            }
        };
        let guide = self.recent_contacts(now).find(guides);
        guide.map(|contact| &contact.greeting.from)
    }

    pub(super) fn recent_contacts(&self, now: Instant) -> impl Iterator<Item = &Contact> {
        let contacts = self.contacts.values();
        contacts.filter(move |contact| now.saturating_since(contact.heard_at) < SEEN)
    }
}

impl Contact {
    /// Returns the founder that this contact names: the other node that it backs or, while its
    /// cluster is not settled, the node that bootstrapped that cluster.
    fn founder(&self) -> Option<&Peer> {
        let mut known = self.greeting.knows.iter();
        match self.greeting.standing {
            SearchState::Looking { backs, .. } => known.find(|peer| peer.disk == backs),
            SearchState::Member { settled: false } => {
                known.find(|peer| peer.raft_id == Some(RaftId::BOOTSTRAP))
            }
            SearchState::Member { settled: true } | SearchState::Returning => None,
        }
    }
}
