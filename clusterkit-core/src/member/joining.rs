//! Discovery and bootstrap: how a node finds its cluster, and which node bootstraps one if none
//! exists.
//!
//! [`ClusterSearch`] works in rounds. Its driver contacts every address of
//! [`ClusterSearch::begin_round`] concurrently and passes the responses in, and
//! [`ClusterSearch::decide`] returns the next step. Request and response have the same type,
//! [`Greeting`], so the receiver also learns about the sender, even if its own seeds do not include
//! it. A node recognises itself, and a clone of its data directory, by [`DiskId`] and
//! [`Incarnation`], never by an address.
//!
//! Nodes that find no cluster vote for (*back*) the same node: the first in the order of their ids.
//! Only a node that others back bootstraps a cluster, as its *founder*. A vote binds the backer for
//! [`HOLD`], but is valid for only [`ANSWER_VALID`], so two nodes cannot both bootstrap a cluster
//! with overlapping backers. A node stops backing a node that has become unreachable.
//!
//! If the operator set the number of expected nodes, more than half of them have to back the
//! founder, and the cluster is *settled* only when more than half have joined it. Before that, no
//! application sees the cluster, no partitions are placed, and the founder abandons it for another
//! cluster that is settled. A node counts for one cluster until another one is settled, so two
//! clusters are never both settled.
//!
//! More nodes than expected may start later, while the members of an existing cluster are stopped.
//! So no cluster is bootstrapped while the unreachable seeds are numerous enough to have
//! bootstrapped a cluster themselves. If the number of expected nodes is not set, one unreachable
//! seed is enough to prevent a bootstrap, and a node first waits for [`LISTEN`].

mod bootstrap;
mod greeting;
mod round;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use crate::id::{ClusterId, DiskId, Incarnation, NodeId, RaftId};
use crate::level::FEATURE_LEVEL;
use crate::planted;
use crate::text::{canonical_name, escaped};
use crate::time::Instant;

pub use self::greeting::{Greeting, Peer, SearchState};

/// How long a node backs another node after it last said so in a greeting.
pub const HOLD: Duration = Duration::from_secs(8);

/// The maximum age of a backer's response when a cluster is bootstrapped, counted from the request.
pub const ANSWER_VALID: Duration = Duration::from_secs(4);

/// How long a node waits before a bootstrap that no quorum of backers protects. A cluster that has
/// lost this node greets its address several times meanwhile: see
/// [`GREET_MISSING_EVERY`](super::GREET_MISSING_EVERY).
pub const LISTEN: Duration = Duration::from_millis(600);

/// How long a node that expects no other nodes waits for unreachable seeds.
pub const LOOK_AROUND: Duration = Duration::from_secs(3);

/// How long after its last message a node is still considered to be running.
const SEEN: Duration = Duration::from_secs(3);

/// The maximum number of other nodes that are remembered.
const CONTACTS_MAX: usize = 1_024;

/// The maximum number of other nodes that a greeting lists.
pub const KNOWN_MAX: usize = 64;

/// The operator's settings for discovery and bootstrap.
#[derive(Clone, Debug, Default)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built by the driver, which knows every field"
)]
pub struct Rules {
    /// The number of nodes expected in a new cluster. With 0, all seeds must respond.
    pub expect: usize,
    /// Whether the node waits for [`LISTEN`], because a cluster may know its address.
    pub listens: bool,
    /// Whether the node must (`true`) or must not (`false`) bootstrap the cluster. `None` leaves it
    /// open.
    pub bootstrap: Option<bool>,
    /// The name of the cluster.
    pub cluster_name: Option<String>,
}

/// The next step of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver handles every case")]
pub enum Next {
    /// Begin another round after a delay. The text says what the node waits for.
    Wait(String),
    /// Bootstrap a cluster. The node stays its founder, whatever greetings arrive later.
    Bootstrap,
    /// Send a join request to the members at these addresses.
    Join(Vec<Arc<str>>),
    /// Open the Raft log and rejoin the cluster, as the member that the data directory
    /// belongs to.
    Return,
    /// The cluster is settled, and the application may start.
    Settled,
    /// Forget a cluster that did not settle, and search again: another cluster takes precedence.
    Abandon,
    /// Stop: this process runs on a copy of the data directory of the given process.
    Copy(Peer),
    /// Stop: the cluster has continued without this node, according to this member.
    GivenUp(Peer),
    /// Join as a new node: the cluster has seen a later process of this node than the last one
    /// recorded in the data directory, or has abandoned the history in which it admitted this node.
    Outdated,
}

/// The discovery state machine of one process.
#[doc(alias = "discovery", alias = "bootstrap")]
#[derive(Clone, Debug)]
pub struct ClusterSearch {
    me: Peer,
    rules: Rules,
    /// The previous process on this data directory.
    last: Incarnation,
    cluster: Option<ClusterId>,
    settled: bool,
    /// Whether the node already takes part in its cluster.
    takes_part: bool,
    begun: Instant,
    greetings: u64,
    /// Addresses at which this process reached itself.
    own: BTreeSet<Arc<str>>,
    /// Whether a seed address leads to this node.
    is_named: bool,
    /// Another node that this node backs, and until when.
    backs: Option<(DiskId, Instant)>,
    forms: bool,
    /// The seeds of this round, and whether each has responded.
    seeds: BTreeMap<Arc<str>, bool>,
    /// The reason why a node rejected the request of this round: it belongs to a cluster that this
    /// node cannot join.
    refusal: Option<String>,
    /// Describes a node that has responded in this round, and whose cluster has another name.
    other_name: Option<String>,
    /// When this round began.
    asked_at: Instant,
    /// Whether a seed is a host name that may resolve to more nodes later.
    may_be_more: bool,
    contacts: BTreeMap<DiskId, Contact>,
    /// The disks of the members of a settled cluster that this node has heard of, `None` for those
    /// that were replaced since. The cluster still exists while its members are down.
    settled_members: BTreeMap<NodeId, Option<DiskId>>,
    /// Another process on a copy of this data directory. It has precedence, so this process must
    /// stop.
    copy: Option<Peer>,
    /// A member of a later generation of the cluster, to which this node does not belong.
    successor: Option<Peer>,
    /// A member which says that this node was admitted in a history that the cluster has abandoned.
    disowned_by: Option<Peer>,
    /// The last known address of another process of this node, from its data directory or from
    /// other nodes.
    elsewhere: Option<Peer>,
    /// Whether a later process of this node than `last` was a member. A process that only looked
    /// for its cluster does not count.
    was_later: bool,
    /// The addresses from `elsewhere` that were already contacted.
    looked_at: BTreeSet<Arc<str>>,
    /// Addresses of other nodes that were known before this search.
    known: Vec<Arc<str>>,
    /// Whether the node is about to join its first cluster, or has just joined it. Only then may a
    /// round be partial.
    is_new: bool,
    /// The number of rounds so far.
    rounds: usize,
    /// Whether this round is partial: see `round.rs`.
    is_partial: bool,
    /// The founders that other nodes have named, and that a round has contacted.
    founders_asked: BTreeSet<Arc<str>>,
}

/// Another node, with its last greeting.
#[derive(Clone, Debug)]
struct Contact {
    greeting: Greeting,
    heard_at: Instant,
    /// The send time of the last request to which the node responded.
    answered_at: Option<Instant>,
    /// The send time of the last request to which the node responded that it backs this node.
    backed_at: Option<Instant>,
}

impl ClusterSearch {
    /// Returns the search of the process `me`. `last` is the previous process on its data
    /// directory, or the default for a new one. `cluster` is the cluster that the directory belongs
    /// or belonged to.
    #[must_use]
    pub fn new(
        me: Peer,
        last: Incarnation,
        cluster: Option<ClusterId>,
        settled: bool,
        rules: Rules,
        now: Instant,
    ) -> Self {
        Self {
            me,
            rules,
            last,
            cluster,
            settled,
            takes_part: false,
            begun: now,
            greetings: 0,
            own: BTreeSet::new(),
            is_named: false,
            backs: None,
            forms: false,
            seeds: BTreeMap::new(),
            refusal: None,
            other_name: None,
            asked_at: now,
            may_be_more: true,
            contacts: BTreeMap::new(),
            settled_members: BTreeMap::new(),
            copy: None,
            successor: None,
            disowned_by: None,
            elsewhere: None,
            was_later: false,
            looked_at: BTreeSet::new(),
            known: Vec::new(),
            is_new: cluster.is_none(),
            rounds: 0,
            is_partial: false,
            founders_asked: BTreeSet::new(),
        }
    }

    /// Adds addresses of nodes that were known before this search. They are contacted besides the
    /// seeds.
    #[must_use]
    pub fn knowing(mut self, known: Vec<Arc<str>>) -> Self {
        self.known = known;
        self
    }

    /// Makes a member contact the addresses `known`, too, from the next round on. Its rounds are
    /// then full.
    pub fn look_at(&mut self, known: Vec<Arc<str>>) {
        self.is_new = false;
        self.known = known;
    }

    /// Returns whether another process of this node may be listening at `address`.
    #[must_use]
    pub fn is_original(&self, address: &str) -> bool {
        let elsewhere = self.elsewhere.as_ref().filter(|_| !self.takes_part);
        elsewhere.is_some_and(|peer| *peer.address == *address)
    }

    /// Returns the addresses of cluster members that were seen recently, for a new search.
    #[must_use]
    pub fn members_met(&self, now: Instant) -> Vec<Arc<str>> {
        let members = self.members(now);
        members.map(|(_, _, address)| Arc::clone(address)).collect()
    }

    /// Returns the last greetings of the other nodes of this cluster that run, whether or not they
    /// have opened their logs.
    pub fn running_members(&self, now: Instant) -> impl Iterator<Item = &Greeting> {
        let greetings = self.recent_contacts(now).map(|contact| &contact.greeting);
        greetings
            .filter(|greeting| greeting.cluster == self.cluster && greeting.from.raft_id.is_some())
    }

    /// Returns whether `node`, a member of the same cluster, was seen recently.
    #[must_use]
    pub fn has_met(&self, node: RaftId, now: Instant) -> bool {
        let mut contacts = self.contacts.values();
        contacts.any(|contact| {
            let greeting = &contact.greeting;
            (greeting.from.raft_id, greeting.cluster) == (Some(node), self.cluster)
                && now.saturating_since(contact.heard_at) < HOLD
        })
    }

    /// Sets the process that last used this data directory, with its address. If the directory is a
    /// copy, the original process is still listening there.
    #[must_use]
    pub fn used_by(mut self, last: Option<Peer>) -> Self {
        self.elsewhere = last.filter(|last| last.address != self.me.address);
        self
    }

    /// Records that the node is now the member `raft_id` of `cluster` and takes part in it.
    pub fn belongs(&mut self, cluster: ClusterId, raft_id: RaftId) {
        self.cluster = Some(cluster);
        self.me.raft_id = Some(raft_id);
        self.takes_part = true;
    }

    /// Returns the greeting for the node at the address `to`, or with `None` the response to a
    /// request.
    pub fn greet(&mut self, to: Option<&str>, now: Instant) -> Greeting {
        self.greetings += 1;
        let standing = match (self.me.raft_id, self.cluster) {
            (Some(_), _) if self.takes_part => SearchState::Member {
                settled: self.settled,
            },
            (_, Some(_)) => SearchState::Returning,
            (_, None) => {
                let backs = self.founder(now);
                if backs == self.me.disk {
                    self.backs = None;
                } else if self
                    .searching_peers(now)
                    .any(|contact| contact.greeting.from.disk == backs)
                {
                    self.backs = Some((backs, now + HOLD));
                }
                SearchState::Looking {
                    backs,
                    may_form: self.may_form(),
                    insists: self.insists() || self.is_first(),
                }
            }
        };
        // For a member, the driver lists the nodes from the replicated state instead.
        let recent = self
            .contacts
            .values()
            .filter(|contact| !self.takes_part && now.saturating_since(contact.heard_at) < SEEN);
        // The backed node comes first, so that a truncated list still names it.
        let backed = self.backs.map(|(disk, _)| disk);
        let is_backed = |contact: &&Contact| Some(contact.greeting.from.disk) == backed;
        let first = recent.clone().find(is_backed);
        let ordered = first
            .into_iter()
            .chain(recent.filter(|contact| !is_backed(contact)));
        Greeting {
            from: self.me.clone(),
            number: self.greetings,
            cluster: self.cluster,
            cluster_name: self.rules.cluster_name.clone(),
            standing,
            is_seed: to.is_some_and(|to| self.seeds.contains_key(to)),
            is_stopping: false,
            knows: ordered
                .map(|contact| contact.greeting.from.clone())
                .take(KNOWN_MAX)
                .collect(),
            disowns: false,
            generation: 0,
            oldest_join: None,
            build_level: FEATURE_LEVEL,
            cluster_level: 0,
        }
    }

    /// Handles a request from another node.
    pub fn handle_question(&mut self, greeting: &Greeting, now: Instant) {
        if greeting.from.disk != self.me.disk {
            self.is_named |= greeting.is_seed;
        }
        self.hear(greeting, None, now);
    }

    /// Handles the response from `address` to a request sent at `asked_at`.
    pub fn handle_answer(
        &mut self,
        address: &str,
        greeting: &Greeting,
        asked_at: Instant,
        now: Instant,
    ) {
        let seed = self.seeds.get_mut(address);
        let is_seed = seed.is_some();
        if let Some(answered) = seed {
            *answered = true;
        }
        let from = &greeting.from;
        if (from.disk, from.incarnation) == (self.me.disk, self.me.incarnation) {
            self.own.insert(Arc::from(address));
            self.is_named |= is_seed;
            return;
        }
        self.hear(greeting, Some(asked_at), now);
    }

    fn hear(&mut self, greeting: &Greeting, asked_at: Option<Instant>, now: Instant) {
        let from = &greeting.from;
        if from.disk == self.me.disk {
            // Of two processes that start on copies at the same time, the one with the higher
            // incarnation stays.
            let is_member = matches!(greeting.standing, SearchState::Member { .. });
            if from.incarnation == self.me.incarnation {
                return;
            }
            self.was_later |= is_member && from.incarnation > self.last;
            if asked_at.is_none() {
                // The process may have stopped since it sent its request, so contact it before
                // deciding.
                self.elsewhere = Some(from.clone());
            } else if is_member || from.incarnation > self.me.incarnation {
                self.copy = Some(from.clone());
            }
            return;
        }
        if let (Some(mine), Some(theirs)) = (&self.rules.cluster_name, &greeting.cluster_name)
            && canonical_name(mine) != canonical_name(theirs)
        {
            if asked_at.is_some() {
                let [mine, theirs] = [mine, theirs].map(|name| escaped(canonical_name(name)));
                self.other_name = Some(format!(
                    "cluster_name is `{mine}`, but node `{}` at {} has `{theirs}`",
                    from.node, from.address
                ));
            }
            return;
        }
        let known = greeting.knows.iter().find(|peer| peer.disk == self.me.disk);
        let is_older = self.me.raft_id.is_some_and(|me| me.0 < greeting.generation);
        if asked_at.is_some() && known.is_none() && is_older && greeting.cluster == self.cluster {
            self.successor = Some(from.clone());
        }
        if asked_at.is_some() && greeting.disowns && greeting.cluster == self.cluster {
            self.disowned_by = Some(from.clone());
        }
        if let Some(known) = known.filter(|peer| peer.incarnation != self.me.incarnation)
            && (known.incarnation > self.last || known.address != self.me.address)
        {
            self.elsewhere = Some(known.clone());
            // Only a member's greeting lists nodes from the replicated state.
            let is_member = matches!(greeting.standing, SearchState::Member { .. });
            self.was_later |= is_member && known.incarnation > self.last;
        }
        self.contacts
            .retain(|_, contact| now.saturating_since(contact.heard_at) < HOLD);
        let before = self.contacts.get(&from.disk);
        let order = |greeting: &Greeting| (greeting.from.incarnation, greeting.number);
        if before.is_some_and(|before| order(&before.greeting) > order(greeting))
            || (before.is_none() && self.contacts.len() >= CONTACTS_MAX)
        {
            return;
        }
        let backs_me = matches!(
            greeting.standing,
            SearchState::Looking { backs, .. } if backs == self.me.disk
        );
        if greeting.standing == (SearchState::Member { settled: true }) {
            let members = greeting.knows.iter().take(KNOWN_MAX).chain([from]);
            let others = members.filter(|peer| peer.node != self.me.node);
            let others = others.map(|peer| (peer.node.clone(), Some(peer.disk)));
            self.settled_members.extend(others);
        } else if let Some(disk) = self.settled_members.get_mut(&from.node) {
            disk.take_if(|disk| *disk != from.disk);
        }
        let backed_at = before.and_then(|before| before.backed_at).max(asked_at);
        let answered_at = before.and_then(|before| before.answered_at).max(asked_at);
        let contact = Contact {
            greeting: greeting.clone(),
            heard_at: now,
            answered_at,
            backed_at: backed_at.filter(|_| backs_me),
        };
        self.contacts.insert(from.disk, contact);
    }

    /// Takes the member, if any, whose response has shown that the cluster continues without this
    /// running node.
    pub fn take_exclusion(&mut self) -> Option<Peer> {
        let successor = self.successor.take();
        self.disowned_by.take().or(successor)
    }

    /// Records that a node has rejected the request of this round, for example because a token is
    /// missing.
    pub fn handle_refusal(&mut self, reason: String) {
        self.refusal = Some(reason);
    }

    /// Returns the next step after a round. `is_alone`: whether this node bootstrapped its cluster
    /// and is its only member.
    pub fn decide(&mut self, is_alone: bool, now: Instant) -> Next {
        planted!(RunCopies => self.copy = None);
        if !self.takes_part
            && let Some(copy) = self.copy.take()
        {
            return Next::Copy(copy);
        }
        if !self.takes_part && self.disowned_by.take().is_some() {
            // The later generation lacks this node, but not because an operator excluded it.
            self.successor = None;
            return Next::Outdated;
        }
        if !self.takes_part
            && let Some(successor) = self.successor.take()
        {
            return Next::GivenUp(successor);
        }
        match self.me.raft_id {
            None => match (self.look(now), &self.other_name) {
                (Next::Wait(_), Some(mismatch)) if self.contacts.is_empty() => {
                    Next::Wait(mismatch.clone())
                }
                (Next::Wait(why), Some(mismatch)) => Next::Wait(format!("{why}; {mismatch}")),
                (next, _) => next,
            },
            Some(_) if !self.takes_part => self.rejoin(now),
            Some(_) => self.settle(is_alone, now),
        }
    }

    /// Returns the next step of a member that has not opened its log yet.
    fn rejoin(&self, now: Instant) -> Next {
        if let Some(peer) = &self.elsewhere {
            if !self.looked_at.contains(&peer.address) {
                return Next::Wait(format!(
                    "another process of this node may run at {}",
                    peer.address
                ));
            }
            if self.was_later {
                return Next::Outdated;
            }
        }
        if !self.settled && self.others_settled(now) {
            return Next::Abandon;
        }
        Next::Return
    }

    /// Returns the next step of a member whose cluster may not be settled yet.
    fn settle(&mut self, is_alone: bool, now: Instant) -> Next {
        if self.settled {
            return Next::Settled;
        }
        let members: Vec<(ClusterId, bool)> = self
            .members(now)
            .map(|(id, settled, _)| (id, settled))
            .collect();
        let mine = self.cluster.unwrap_or(ClusterId::from_bytes([0; 16]));
        let with_me = members.iter().filter(|(cluster, _)| *cluster == mine);
        let here = 1 + with_me.clone().count();
        let needed = self.majority();
        if with_me.clone().any(|(_, settled)| *settled) {
            self.settled = true;
            return Next::Settled;
        }
        if self.others_settled(now) {
            return Next::Abandon;
        }
        if here >= needed {
            self.settled = true;
            return Next::Settled;
        }
        // No other node depends on a cluster with only its founder, so the founder may abandon it.
        let rival = |(cluster, _): &(ClusterId, bool)| {
            let size = members.iter().filter(|(other, _)| other == cluster).count();
            *cluster != mine && (size > 1 || *cluster < mine)
        };
        if is_alone && members.iter().any(rival) {
            return Next::Abandon;
        }
        let expect = self.rules.expect;
        Next::Wait(format!(
            "{here} of {expect} expected nodes have joined the cluster, {needed} are needed"
        ))
    }

    /// Returns the cluster members that were heard recently: the cluster, whether it is settled,
    /// and the member's address.
    fn members(&self, now: Instant) -> impl Iterator<Item = (ClusterId, bool, &Arc<str>)> + '_ {
        let heard = self
            .contacts
            .values()
            .filter(move |contact| now.saturating_since(contact.heard_at) < HOLD);
        heard.filter_map(|contact| match contact.greeting.standing {
            SearchState::Member { settled } => Some((
                contact.greeting.cluster?,
                settled,
                &contact.greeting.from.address,
            )),
            SearchState::Looking { .. } | SearchState::Returning => None,
        })
    }

    /// Returns a member that was heard recently and is about to return to its cluster.
    fn returning_member(&self, now: Instant) -> Option<&Peer> {
        let returns = |contact: &&Contact| {
            let is_member = contact.greeting.from.raft_id.is_some();
            let is_recent = now.saturating_since(contact.heard_at) < SEEN;
            is_member && is_recent && contact.greeting.standing == SearchState::Returning
        };
        let contact = self.contacts.values().find(returns);
        contact.map(|contact| &contact.greeting.from)
    }

    /// Returns a member of a settled cluster that still exists, as far as this node has heard. A
    /// cluster no longer exists once the disks of all its members have been replaced.
    fn member_of_stopped(&self) -> Option<&NodeId> {
        let members = &self.settled_members;
        let mut kept = members.iter().filter(|(_, disk)| disk.is_some());
        let kept = kept.next().map(|(node, _)| node);
        // The list of members may be incomplete: a member that has just joined may name no others,
        // although more than half of the expected nodes have joined.
        kept.or_else(|| {
            members
                .keys()
                .next()
                .filter(|_| members.len() < self.majority())
        })
    }

    fn others_settled(&self, now: Instant) -> bool {
        self.members(now)
            .any(|(cluster, settled, _)| settled && Some(cluster) != self.cluster)
    }

    /// Returns the members to ask for admission. They belong to this node's previous cluster if
    /// possible, otherwise to a settled cluster, and otherwise to the largest cluster.
    fn members_to_join(&self, now: Instant) -> Option<Vec<Arc<str>>> {
        let mut clusters: BTreeMap<ClusterId, (bool, Vec<Arc<str>>)> = BTreeMap::new();
        for (cluster, settled, address) in self.members(now) {
            let known = clusters.entry(cluster).or_default();
            known.0 |= settled;
            known.1.push(Arc::clone(address));
        }
        let best = clusters
            .into_iter()
            .max_by_key(|(cluster, (settled, members))| {
                (
                    Some(*cluster) == self.cluster,
                    *settled,
                    members.len(),
                    Reverse(*cluster),
                )
            });
        best.map(|(_, (_, members))| members)
    }
}

#[cfg(test)]
mod tests;
