//! Discovery: how a starting process finds its cluster, as the embedded node does it.
//!
//! `clusterkit_core::member::joining` decides which nodes the process contacts and what follows
//! from their responses. `join` carries the decisions out. Requests and responses use the simulated
//! network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::id::{DiskId, RaftId};
use clusterkit_core::member::joining::{
    ClusterSearch, Greeting, KNOWN_MAX, Peer, Rules, SearchState,
};
use clusterkit_core::member::{GREET_EVERY, IDENTIFY_LIMIT, RETURN_LIMIT, ROUND_PAUSE};
use clusterkit_core::node::Node;
use clusterkit_core::state::ClusterState;
use clusterkit_sim::internal::SeedLists;

use super::disk::Disk;
use super::parts::Search;
use super::process::{Phase, Process};
use crate::core_level::faults::operator::id;
use crate::core_level::oracles::violation::Check;
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Asker, Event, Slot, Talk, What};

/// Maximum number of nodes in a list of seeds, unless more nodes are expected.
const SEEDS_MAX: usize = 5;

impl World {
    /// Returns the search of a process of `slot` that starts on `disk` at `address`.
    pub(crate) fn new_search(&self, slot: Slot, disk: &Disk, address: &Arc<str>) -> Search {
        let me = Peer {
            node: id(slot).expect("invariant: a letter and digits are a node id"),
            disk: disk.id,
            incarnation: disk.incarnation,
            raft_id: disk.raft_id,
            address: Arc::clone(address),
        };
        let rules = Rules {
            expect: self.settings.expected,
            bootstrap: (!disk.may_form).then_some(false),
            ..Rules::default()
        };
        let now = self.process(slot).clock.monotonic(self.now);
        let joining = ClusterSearch::new(me, disk.active, disk.cluster, disk.settled, rules, now);
        Search {
            joining: joining
                .used_by(disk.original.clone())
                .knowing(disk.others.clone()),
            round: 0,
            open: 0,
            pause: ROUND_PAUSE.0,
            begun: self.now,
            is_complete: true,
            knows_cluster: false,
            backers: BTreeMap::new(),
        }
    }

    pub(crate) fn search_of(&mut self, who: Asker) -> Option<&mut Search> {
        let process = self.process_mut(who.slot);
        match &mut process.twin {
            Some(twin) if who.is_twin => twin.search.as_mut(),
            _ if who.is_twin => None,
            _ => process.search.as_mut(),
        }
    }

    pub(crate) fn plan_talk(&mut self, who: Asker, after: Duration, talk: Talk) {
        if !who.is_twin {
            self.plan(who.slot, after, What::Talk(talk));
        } else if let Some(twin) = &self.process(who.slot).twin {
            let slot = who.slot;
            let life = twin.life;
            self.agenda
                .plan(self.now + after, Event::Twin { slot, life, talk });
        }
    }

    /// Lets `who` decide after a delay, without another round of greetings.
    pub(crate) fn plan_decision(&mut self, who: Asker, after: Duration) {
        self.plan_talk(who, after, Talk::Decide { round: 0 });
    }

    /// Lets `who` start another round of greetings after a backoff, which grows each time.
    pub(crate) fn plan_round(&mut self, who: Asker) {
        if let Some(search) = self.search_of(who) {
            let pause = search.pause;
            search.pause = (pause * 2).min(ROUND_PAUSE.1);
            self.plan_talk(who, pause, Talk::Ask);
        }
    }

    pub(crate) fn talk(&mut self, who: Asker, talk: Talk) -> Check {
        let now = self.now;
        let local = self.process(who.slot).clock.monotonic(self.now);
        match talk {
            Talk::Ask => self.ask_around(who),
            Talk::Question {
                from,
                round,
                address,
                asked_at,
                greeting,
            } => {
                if let Some(search) = self.search_of(who) {
                    search.knows_cluster |= is_settled(&greeting);
                    search.joining.handle_question(&greeting, local);
                    let answer = self.greeting(who, None, Some(greeting.from.disk));
                    let answer = Talk::Answer {
                        round,
                        address,
                        asked_at,
                        greeting: answer,
                    };
                    self.send(who, from, answer);
                }
            }
            Talk::Answer {
                round,
                address,
                asked_at,
                greeting,
            } => {
                let disk = self.process(who.slot).disk.id;
                let Some(search) = self.search_of(who).filter(|search| search.round == round)
                else {
                    return Ok(());
                };
                match greeting.standing {
                    SearchState::Looking { backs, .. } if backs == disk => {
                        search.backers.insert(greeting.from.disk, now);
                    }
                    _ => drop(search.backers.remove(&greeting.from.disk)),
                }
                search.knows_cluster |= is_settled(&greeting);
                let joining = &mut search.joining;
                joining.handle_answer(&address, &greeting, asked_at, local);
                search.open = search.open.saturating_sub(1);
                if search.open == 0 {
                    return self.end_round(who, round);
                }
            }
            Talk::Decide { round } => return self.end_round(who, round),
        }
        Ok(())
    }

    fn end_round(&mut self, who: Asker, round: u64) -> Check {
        let Some(search) = self.search_of(who).filter(|search| search.round == round) else {
            return Ok(());
        };
        search.is_complete &= search.open == 0;
        search.round = 0;
        if who.is_twin {
            self.decide_as_twin(who.slot)
        } else {
            self.decide_membership(who.slot)
        }
    }

    /// Sends a greeting to every seed and every other known node. A member greets only nodes that
    /// are not members.
    fn ask_around(&mut self, who: Asker) {
        let (seeds, is_name) = self.seeds_of(who);
        let process = self.process(who.slot);
        let local = process.clock.monotonic(self.now);
        let phase = process.phase;
        let is_member = !who.is_twin && matches!(phase, Phase::Announcing | Phase::Member);
        let usual = match phase {
            Phase::Returning => RETURN_LIMIT,
            _ => IDENTIFY_LIMIT,
        };
        self.rounds += 1;
        let round = self.rounds;
        let Some(search) = self.search_of(who) else {
            return;
        };
        let targets = search.joining.begin_round(&seeds, is_name, local);
        search.round = round;
        search.open = 0;
        search.is_complete = true;
        let mut limit = Duration::ZERO;
        for address in targets {
            let Some(to) = self.at(&address) else {
                // The connection is refused at once.
                if let Some(search) = self.search_of(who) {
                    search.is_complete = false;
                }
                continue;
            };
            if is_member && self.process(to.slot).disk.settled {
                continue;
            }
            let greeting = self.greeting(who, Some(&address), None);
            if let Some(search) = self.search_of(who) {
                search.open += 1;
                let waits = search.joining.is_original(&address);
                limit = limit.max(if waits { IDENTIFY_LIMIT } else { usual });
            }
            let question = Talk::Question {
                from: who,
                round,
                address,
                asked_at: local,
                greeting,
            };
            self.send(who, to, question);
        }
        if is_member {
            self.plan_talk(who, GREET_EVERY, Talk::Ask);
        } else {
            self.plan_talk(who, limit, Talk::Decide { round });
        }
    }

    /// Sends `talk` to `to`, if the network delivers it.
    fn send(&mut self, from: Asker, to: Asker, talk: Talk) {
        let after = if from.slot == to.slot {
            Some(Duration::from_micros(50))
        } else if self.reaches(from.slot, to.slot) {
            self.net.deliver_by(&mut self.seeds_rng).0
        } else {
            None
        };
        if let Some(after) = after {
            self.plan_talk(to, after, talk);
        }
    }

    /// Returns the greeting of `who`, which has its own record and the members that it knows. The
    /// member on the disk `asker` is listed first.
    pub(crate) fn greeting(
        &mut self,
        who: Asker,
        to: Option<&str>,
        asker: Option<DiskId>,
    ) -> Box<Greeting> {
        let process = self.process(who.slot);
        let local = process.clock.monotonic(self.now);
        let is_stopping = process.stop.is_some() && !who.is_twin;
        let view = Arc::clone(&process.view);
        let search = self
            .search_of(who)
            .expect("invariant: only a running process sends greetings");
        let mut greeting = search.joining.greet(to, local);
        greeting.is_stopping = is_stopping;
        if !who.is_twin && view.cluster().is_some() {
            greeting.knows = known(&view, asker);
        }
        Box::new(greeting)
    }

    /// Returns the process that runs at `address`.
    pub(crate) fn at(&self, address: &str) -> Option<Asker> {
        let rest = address.strip_prefix('n')?;
        let end = rest.find(|character: char| !character.is_ascii_digit())?;
        let slot: Slot = rest[..end].parse().ok()?;
        let process = self.processes.get(slot as usize - 1)?;
        let is_twin = *process.address != *address;
        let runs = match &process.twin {
            Some(twin) if is_twin => *twin.address == *address && twin.search.is_some(),
            _ => !is_twin && process.running,
        };
        runs.then_some(Asker { slot, is_twin })
    }

    /// Returns the addresses in the seed list of `who`, and whether a single host name resolves to
    /// all of them.
    fn seeds_of(&self, who: Asker) -> (Vec<Arc<str>>, bool) {
        let lists = self.settings.seeds;
        let has_left = |process: &&Process| process.phase == Phase::Left;
        let (left, mut stays): (Vec<&Process>, Vec<&Process>) =
            self.processes.iter().partition(has_left);
        if !left.is_empty() {
            // A removed node is no longer a seed. If it was the only seed, the operator names a
            // member instead, because a node that finds only itself in its list forms a cluster.
            stays.order_by_key(|process| process.disk.cluster.is_none());
        }
        // List at least the expected number of nodes. If no list named the members, their silence
        // would not show that there is a cluster.
        let named = SEEDS_MAX.max(self.settings.expected);
        let all: Vec<Arc<str>> = stays
            .iter()
            .take(named)
            .map(|process| Arc::clone(&process.address))
            .collect();
        let process = self.process(who.slot);
        let own = match &process.twin {
            Some(twin) if who.is_twin => &twin.address,
            _ => &process.address,
        };
        (lists.written(&all, own), lists == SeedLists::OneName)
    }

    /// Returns a new address for `slot`.
    pub(crate) fn new_address(&mut self, slot: Slot) -> Arc<str> {
        self.moves += 1;
        Arc::from(format!("n{slot}.{}:7000", self.moves))
    }
}

fn is_settled(greeting: &Greeting) -> bool {
    greeting.standing == SearchState::Member { settled: true }
}

impl Disk {
    /// Stores the members of `view` and their addresses.
    pub(crate) fn remember(&mut self, view: &ClusterState) {
        if view.cluster().is_none() || view.cluster() != self.cluster {
            return;
        }
        let peers = known(view, Some(self.id));
        let is_self = |peer: &&Peer| peer.disk == self.id;
        self.original = peers.iter().find(is_self).cloned();
        let others = peers.iter().filter(|peer| !is_self(peer));
        self.others = others.map(|peer| Arc::clone(&peer.address)).collect();
    }
}

/// Returns the members in `view`, beginning with the member on the disk `first`.
fn known(view: &ClusterState, first: Option<DiskId>) -> Vec<Peer> {
    let is_first = |node: &&Arc<Node>| Some(node.disk) == first;
    let first = view.nodes().find(is_first);
    let rest = view.nodes().filter(|node| !is_first(node));
    let peer = |node: &Arc<Node>| Peer {
        node: node.id.clone(),
        disk: node.disk,
        incarnation: node.incarnation,
        raft_id: Some(node.raft_id),
        address: Arc::clone(&node.address),
    };
    first
        .into_iter()
        .chain(rest)
        .take(KNOWN_MAX)
        .map(peer)
        .collect()
}

/// Returns true if `id` is the id of the node that bootstrapped a cluster.
pub(crate) fn is_founder(id: Option<RaftId>) -> bool {
    id == Some(RaftId::BOOTSTRAP)
}
