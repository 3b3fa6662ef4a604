//! The decisions of a node that is not a member: it joins a cluster, or elects the founder of a new
//! cluster with the other nodes.
//!
//! The parent module explains the election, and collects the greetings that it uses.

use alloc::format;
use alloc::vec::Vec;

use super::{ANSWER_VALID, ClusterSearch, Contact, LISTEN, LOOK_AROUND, Next, SEEN, SearchState};
use crate::id::DiskId;
use crate::planted;
use crate::time::Instant;

impl ClusterSearch {
    /// Returns the next step of a node that is not a member.
    pub(super) fn look(&mut self, now: Instant) -> Next {
        if let Some(through) = self.members_to_join(now) {
            return Next::Join(through);
        }
        if let Some(cluster) = self.cluster {
            let refusal = self.refusal.clone();
            let silent = || format!("no member of cluster {cluster} is reachable");
            return Next::Wait(refusal.unwrap_or_else(silent));
        }
        if self.rules.bootstrap == Some(false) {
            return Next::Wait(
                "no seed belongs to a cluster, and this node is configured not to bootstrap one"
                    .into(),
            );
        }
        if let Some(member) = self.returning_member(now) {
            let node = &member.node;
            let address = &member.address;
            return Next::Wait(format!(
                "node `{node}` at {address} is a member of a cluster and is about to rejoin it"
            ));
        }
        if let Some(reason) = &self.refusal {
            // The rejection shows that a cluster exists. A second cluster beside it would look
            // healthy, so do not bootstrap one.
            return Next::Wait(reason.clone());
        }
        if let Some(node) = self.member_of_stopped() {
            return Next::Wait(format!(
                "the cluster of node `{node}` has stopped; if it is permanently gone, restart \
                 this node"
            ));
        }
        let silent = || {
            let seeds = self.seeds.iter().filter(|(_, answered)| !**answered);
            seeds.map(|(address, _)| &**address)
        };
        let needs_all_seeds = self.rules.expect == 0 && !self.insists();
        planted!(TwoBootstraps => let needs_all_seeds = false);
        planted!(BootstrapsWithoutSeed => let needs_all_seeds = false);
        if needs_all_seeds && silent().next().is_some() {
            return Next::Wait(format!(
                "the seeds {} are unreachable and may have the cluster's data: start them, or set \
                 EXPECT to go on without them",
                Vec::from_iter(silent()).join(", ")
            ));
        }
        let listens = self.rules.listens && self.majority() == 1 && !self.insists();
        planted!(BootstrapsUnheard => let listens = false);
        if listens && now.saturating_since(self.begun) < LISTEN {
            return Next::Wait("a cluster that has lost this node may still greet it".into());
        }
        let is_first = self.is_first();
        planted!(TwoBootstraps => let is_first = true);
        if is_first {
            self.forms = true;
            return Next::Bootstrap;
        }
        if now.saturating_since(self.asked_at) >= ANSWER_VALID {
            // The process was paused. Its seeds may have formed a cluster since they responded.
            return Next::Wait("the responses of the seeds are stale".into());
        }
        let founder = self.founder(now);
        if founder != self.me.disk {
            let contact = self
                .contacts
                .get(&founder)
                .map(|contact| &contact.greeting.from);
            let name = contact.map_or_else(
                || "a node that has become unreachable".into(),
                |peer| format!("node `{}` at {}", peer.node, peer.address),
            );
            return Next::Wait(format!("waiting for {name} to bootstrap the cluster"));
        }
        if self.is_partial {
            return Next::Wait("not all known nodes have been contacted yet".into());
        }
        if !self.may_form() {
            return Next::Wait(
                "no seed is reachable, and no known seed list contains this node".into(),
            );
        }
        let is_recent =
            |at: Option<Instant>| at.is_some_and(|at| now.saturating_since(at) < ANSWER_VALID);
        let (backers, others): (Vec<&Contact>, Vec<&Contact>) = self
            .searching_peers(now)
            .partition(|contact| is_recent(contact.backed_at));
        let here = 1 + backers.len();
        let needed = self.majority();
        planted!(ForgetBackers => let needed = 0);
        if here < needed {
            let expect = self.rules.expect;
            return Next::Wait(format!(
                "{here} of {expect} expected nodes agree on the bootstrap node, {needed} are \
                 needed"
            ));
        }
        if needed > 1 && silent().count() >= needed {
            let silent: Vec<&str> = silent().collect();
            return Next::Wait(format!(
                "the seeds {} are unreachable and may already have bootstrapped a cluster",
                silent.join(", ")
            ));
        }
        if needed == 1 {
            if let Some(other) = others.iter().find(|contact| is_recent(contact.answered_at)) {
                let other = &other.greeting.from;
                return Next::Wait(format!(
                    "node `{}` at {} expects another node to bootstrap the cluster",
                    other.node, other.address
                ));
            }
            let is_complete =
                silent().next().is_none() && others.is_empty() && !(self.may_be_more && here == 1);
            if !is_complete && now.saturating_since(self.begun) < LOOK_AROUND {
                let awaited = silent().next().unwrap_or("further seeds");
                return Next::Wait(format!("waiting for a response from {awaited}"));
            }
        }
        self.forms = true;
        Next::Bootstrap
    }

    /// Returns the other nodes that look for a cluster and were heard recently.
    pub(super) fn searching_peers(&self, now: Instant) -> impl Iterator<Item = &Contact> + '_ {
        self.contacts.values().filter(move |contact| {
            let looks = matches!(contact.greeting.standing, SearchState::Looking { .. });
            looks && now.saturating_since(contact.heard_at) < SEEN
        })
    }

    /// Returns the node that should form the cluster, from what this node knows.
    pub(super) fn founder(&self, now: Instant) -> DiskId {
        if self.forms || self.member_of_stopped().is_some() {
            return self.me.disk;
        }
        if let Some((disk, _)) = self.backs.filter(|(_, until)| now < *until) {
            // A node that backs another node bootstraps no cluster itself, so this node is released
            // from backing it.
            let backs_another = self.contacts.get(&disk).is_some_and(|contact| {
                matches!(contact.greeting.standing, SearchState::Looking { backs, .. }
                    if backs != disk)
            });
            if !backs_another {
                return disk;
            }
        }
        let others =
            self.searching_peers(now)
                .filter_map(|contact| match contact.greeting.standing {
                    SearchState::Looking {
                        may_form: true,
                        insists,
                        ..
                    } => Some((!insists, &contact.greeting.from)),
                    _ => None,
                });
        let me = if self.may_form() {
            Some((!self.insists(), &self.me))
        } else {
            None
        };
        let first = others
            .chain(me)
            .min_by_key(|(rank, peer)| (*rank, &peer.node, peer.disk));
        first.map_or(self.me.disk, |(_, peer)| peer.disk)
    }

    /// Returns whether this node may form a cluster. If no known seed list contains it, it must
    /// not: other nodes would not find its cluster.
    pub(super) fn may_form(&self) -> bool {
        let is_found = self.is_named || self.is_first();
        self.rules.bootstrap != Some(false) && (is_found || self.insists())
    }

    /// Returns whether the operator set no seeds: the node is then the first of its cluster.
    pub(super) fn is_first(&self) -> bool {
        self.seeds.is_empty() && !self.may_be_more
    }

    pub(super) fn insists(&self) -> bool {
        self.rules.bootstrap == Some(true)
    }

    /// Returns how many nodes have to agree, including this one.
    pub(super) fn majority(&self) -> usize {
        planted!(TwoBootstraps => return 1);
        if self.insists() || self.is_first() {
            return 1;
        }
        self.rules.expect.max(1) / 2 + 1
    }
}
