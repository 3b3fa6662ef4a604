//! Bootstrap: clusters that are not settled yet, and how one of them becomes the cluster of the
//! run.
//!
//! Until a cluster is settled, no application has seen it and no partition is placed: its log only
//! lists its members. [`Founded`] stores that log. When a member considers the cluster settled,
//! these entries become the start of the log of the run. `clusterkit_core::member` decides which
//! node bootstraps a cluster, which nodes its leader admits, and when it is settled. The checks
//! here verify that there is never a second cluster.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::member::joining::{ANSWER_VALID, LOOK_AROUND};
use clusterkit_core::member::message::{JoinReply, Refusal};
use clusterkit_core::member::{Input, Member, NoReply, Output, PeerReply, Receiver, RequestId};
use clusterkit_sim::Checker;

use super::World;
use super::agenda::{Event, Question, Slot};
use super::log::Founded;
use crate::core_level::node::discovery::is_founder;
use crate::core_level::node::process::Phase;
use crate::core_level::oracles::violation::{Broken, Check, ensure};

/// Time until the operator removes an unwanted second cluster.
const NOTICED_AFTER: Duration = Duration::from_secs(1);

impl World {
    /// Forms a new cluster on `slot`.
    pub(crate) fn found(&mut self, slot: Slot) -> Check {
        self.check_founder(slot)?;
        let cluster = ClusterId::from_bytes(self.seeds_rng.bytes16());
        let process = self.process(slot);
        let at = process.clock.wall(self.now);
        let search = process.search.as_ref();
        let agree = self.processes.iter().filter(|other| {
            let backs = search.is_some_and(|search| search.backers.contains_key(&other.disk.id));
            backs || other.slot == slot
        });
        let mut founded = Founded {
            state: Arc::default(),
            entries: Vec::new(),
            leader: None,
            term: 0,
            missed_seeds: search.is_some_and(|search| {
                !search.is_complete && self.now >= search.begun + LOOK_AROUND / 2
            }),
            knew_cluster: agree
                .filter_map(|other| other.search.as_ref())
                .any(|search| search.knows_cluster),
        };
        let formed = founded.append(Command::Bootstrap {
            cluster,
            config: self.settings.config.clone(),
            node: process.spec(),
            at,
        });
        debug_assert!(formed.is_ok(), "the settings drawn are valid: {formed:?}");
        for command in self.keys.iter().flat_map(|keys| keys.founding(at)) {
            // The first member of a secured cluster needs no token.
            let _ = founded.append(command);
        }
        self.founded.insert(cluster, founded);
        self.take_part(slot, cluster, RaftId::BOOTSTRAP)
    }

    /// Checks that the node was never in a cluster, and that more than half of the expected nodes
    /// back it.
    fn check_founder(&self, slot: Slot) -> Check {
        let process = self.process(slot);
        ensure(
            process.disk.cluster.is_none(),
            Checker::AClusterNeverForgets,
            || {
                format!(
                    "n{slot} forms a cluster although it was in {:?}",
                    process.disk.cluster
                )
            },
        )?;
        let Some(search) = &process.search else {
            return Ok(());
        };
        // The node's clock may be slow.
        let valid = |at: &&Duration| self.now <= **at + ANSWER_VALID * 3 / 2;
        let expected = self.settings.expected;
        let backers = search.backers.values().filter(valid).count();
        ensure(
            (1 + backers) * 2 > expected || expected < 2,
            Checker::FoundersAreBacked,
            || {
                format!(
                    "n{slot} forms a cluster with only {backers} backers, {expected} nodes are \
                     expected"
                )
            },
        )
    }

    /// Lets the founder of `cluster`, which is not settled yet, answer a node that asks for
    /// admission. The founder answers only if it can be reached.
    pub(crate) fn ask_founder(&mut self, question: Question, cluster: ClusterId) {
        let mut processes = self.processes.iter();
        let founder = processes.find(|process| {
            process.disk.cluster == Some(cluster) && is_founder(process.disk.raft_id)
        });
        let Some((slot, life)) = founder.map(|process| (process.slot, process.life)) else {
            return;
        };
        if !self.is_awake(slot) || !self.talks(question.from, slot) {
            return;
        }
        let Some(mut founded) = self.founded.remove(&cluster) else {
            return;
        };
        let known = founded.leader.take().filter(|(of, _)| *of == life);
        let member = known.map(|(_, member)| member).or_else(|| {
            founded.term += 1;
            self.new_member(slot)
        });
        if let Some(mut member) = member {
            self.requests += 1;
            let id = RequestId(self.requests);
            let body = question.body.clone();
            self.questions.insert(id, question);
            let time = self.time_of(slot);
            member.handle(founded.shown(), time);
            member.handle(Input::Request { id, body }, time);
            self.admit_to_founded(slot, &mut founded, &mut member);
            founded.leader = Some((life, member));
        }
        self.founded.insert(cluster, founded);
    }

    /// Carries out the decisions of the leader of a cluster that is not settled yet. The log of
    /// such a cluster commits every command at once.
    fn admit_to_founded(&mut self, slot: Slot, founded: &mut Founded, leader: &mut Member) {
        let time = self.time_of(slot);
        loop {
            match leader.poll(time) {
                Output::Wait(_) => break,
                Output::Answer { id, body } => {
                    let refusal = match &body {
                        PeerReply::Join(JoinReply::Refused { refusal, .. }) => Some(*refusal),
                        _ => None,
                    };
                    if let (Some(Refusal::Token), Some(keys)) = (refusal, &mut self.keys) {
                        // The operator creates another token.
                        let _ = founded.append(keys.renew(&founded.state, time.wall));
                    }
                    self.answer(slot, id, &body);
                }
                Output::Send {
                    correlation_id,
                    to: Receiver::Address(address) | Receiver::Holder(address, _),
                    ..
                } => {
                    let who = self.at(&address).filter(|who| {
                        self.is_awake(who.slot) && (who.slot == slot || self.talks(slot, who.slot))
                    });
                    let reply = match who {
                        Some(who) => Ok(PeerReply::Identify(self.greeting(who, None, None))),
                        None => Err(NoReply::Silent(String::from("no process answers there"))),
                    };
                    leader.handle(
                        Input::Replied {
                            correlation_id,
                            reply,
                        },
                        time,
                    );
                }
                Output::Propose {
                    correlation_id,
                    command,
                    ..
                } => {
                    let result = founded.append(command).map_err(ProposeError::Rejected);
                    leader.handle(founded.shown(), time);
                    leader.handle(
                        Input::Proposed {
                            correlation_id,
                            result,
                        },
                        time,
                    );
                }
                _ => {}
            }
        }
    }

    /// Returns true if `slot` has formed its cluster and is its only member.
    pub(crate) fn is_alone(&self, slot: Slot) -> bool {
        let process = self.process(slot);
        let founded = process.disk.cluster.and_then(|id| self.founded.get(&id));
        let state = founded.map_or(&*self.log.state, |founded| &*founded.state);
        is_founder(process.disk.raft_id) && state.nodes().len() <= 1
    }

    /// Records that `slot` considers its cluster settled. The first settled cluster is the cluster
    /// of the run. Returns true if `slot` belongs to it.
    pub(crate) fn settle_cluster(&mut self, slot: Slot) -> Result<bool, Broken> {
        let Some(cluster) = self.process(slot).disk.cluster else {
            return Ok(false);
        };
        Checker::OneSetOfSeedsMakesOneCluster.ran();
        match self.log.state.cluster() {
            Some(known) if known == cluster => return Ok(true),
            Some(known) => {
                let founded = self.founded.get(&cluster);
                let missed_seeds =
                    self.missed_seeds || founded.is_some_and(|founded| founded.missed_seeds);
                // So few members of the first cluster may be left that a founder cannot tell their
                // silence from that of nodes that never formed a cluster, unless the founder or one
                // of its backers has heard from a member.
                let disks = || self.processes.iter().map(|process| process.disk.id);
                let left = self.log.state.nodes();
                let left = left.filter(|node| disks().any(|disk| disk == node.disk));
                let left = left.count();
                let expected = self.settings.expected;
                let knew_cluster = founded.is_some_and(|founded| founded.knew_cluster);
                let has_shrunk = left == 0 || (left * 2 <= expected && !knew_cluster);
                let documented = (expected < 2 && missed_seeds) || has_shrunk;
                ensure(documented, Checker::OneSetOfSeedsMakesOneCluster, || {
                    format!(
                        "n{slot} settles in cluster {cluster}, but other nodes settled in {known}"
                    )
                })?;
                self.give_up_stray(slot);
                return Ok(false);
            }
            None => {}
        }
        let founded = self.founded.remove(&cluster);
        self.missed_seeds = founded.as_ref().is_some_and(|founded| founded.missed_seeds);
        self.log.term = founded.as_ref().map_or(1, |founded| founded.term.max(1));
        for command in founded.map(|founded| founded.entries).unwrap_or_default() {
            // Each entry has the same result as it had in the log of the unsettled cluster.
            let _ = self.commit(&command)?;
        }
        self.call_election();
        let belong = self
            .processes
            .iter()
            .filter(|process| process.running && process.phase == Phase::Settling);
        for slot in belong.map(|process| process.slot).collect::<Vec<_>>() {
            self.begin_member(slot)?;
        }
        Ok(true)
    }

    /// Simulates an operator who finds that `slot` formed a second cluster. A node forms one if it
    /// reaches no seed and the number of expected nodes is not set. The node restarts with an empty
    /// directory and may not form a cluster.
    fn give_up_stray(&mut self, slot: Slot) {
        self.trace
            .step(self.now, "stray", &[u64::from(slot)], || format!("n{slot}"));
        self.kill(slot);
        self.wipe(slot);
        self.agenda
            .plan(self.now + NOTICED_AFTER, Event::Boot(slot));
    }
}
