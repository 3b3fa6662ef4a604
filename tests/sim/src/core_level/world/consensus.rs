//! Idealised Raft: one total order of commands, and the leader that appends to it.
//!
//! A leader must be awake and reach more than half of the live members. Proposals take time. If the
//! leader changes in between, some proposals are lost and others arrive late. Every command is
//! applied once to the state that all nodes share. A second replica applies the same commands later
//! and must reach the same state. `external_log` has the variant without a quorum of members.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::id::LogIndex;
use clusterkit_core::member::Input;
use clusterkit_core::node::NodeStatus;
use clusterkit_sim::internal::{LOG, UNCONFIRMED};
use clusterkit_sim::{Checker, FaultSchedule};

use super::World;
use super::agenda::{Answer, Event, Purpose, Slot, What};
use super::log::Proposal;
use crate::core_level::node::process::Phase;
use crate::core_level::oracles::facts::Step;
use crate::core_level::oracles::violation::{Broken, Check, ensure};

/// Time for which a leader that cannot reach a quorum stays the leader.
const CHECK_QUORUM_TIMEOUT: Duration = Duration::from_millis(600);

/// Timeout for a proposal.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of forwarded proposals in a thousand that arrive much later.
const LATE_PERMILLE: u32 = 25;

/// Maximum number of entries in one run. More entries mean that a decision repeats forever.
const ENTRIES_MAX: u64 = 200_000;

impl World {
    /// Proposes `command` on behalf of `slot`.
    pub(crate) fn propose(&mut self, slot: Slot, command: Command, purpose: Purpose) {
        let life = self.process(slot).life;
        let believes = self.process(slot).leads;
        let (way, lost) = match (believes, self.log.leader) {
            _ if self.log.is_external => (Duration::ZERO, false),
            (Some(term), Some(leader)) if leader == slot && term == self.log.term => {
                (Duration::ZERO, false)
            }
            (Some(_), _) => {
                // The process is not the leader any more: the proposal is lost, or arrives late at
                // the new leader.
                let late = self
                    .log
                    .rng
                    .duration(Duration::ZERO..=Duration::from_secs(3));
                (late, self.log.rng.chance(600))
            }
            (None, Some(leader)) if self.reaches(slot, leader) => match self.net.deliver() {
                // Some proposals stay in a buffer until the proposer has given up.
                (Some(way), _) if self.log.rng.chance(LATE_PERMILLE) => {
                    let late = Duration::ZERO..=Duration::from_secs(4);
                    (way + self.log.rng.duration(late), false)
                }
                (Some(way), _) => (way, false),
                (None, _) => (Duration::ZERO, true),
            },
            (None, _) => {
                let pause = self
                    .log
                    .rng
                    .duration(Duration::from_millis(50)..=Duration::from_millis(500));
                let result = Answer::NoLeader;
                self.plan(slot, pause, What::Answer { purpose, result });
                return;
            }
        };
        if lost {
            let result = Answer::Unknown;
            self.plan(slot, PROPOSAL_TIMEOUT, What::Answer { purpose, result });
            return;
        }
        let proposal = Proposal {
            from: slot,
            life,
            command,
            purpose,
            term: self.log.term,
            decided_at: None,
            is_sole_voter: false,
            repeats: Vec::new(),
            tries: 0,
        };
        self.accept(proposal, way);
    }

    /// Proposes `command`, which `slot` decided as the leader of `term`. No other leadership can
    /// commit it.
    pub(crate) fn propose_as_leader(
        &mut self,
        slot: Slot,
        term: u64,
        command: Command,
        purpose: Purpose,
    ) {
        let leads = self.log.leader == Some(slot) && self.log.term == term;
        if !leads {
            let result = Answer::NoLeader;
            let after = Duration::from_millis(1);
            self.plan(slot, after, What::Answer { purpose, result });
            return;
        }
        let proposal = Proposal {
            from: slot,
            life: self.process(slot).life,
            command,
            purpose,
            term,
            decided_at: Some(self.now),
            is_sole_voter: self.log.voters().iter().all(|&voter| voter == slot),
            repeats: Vec::new(),
            tries: 0,
        };
        self.accept(proposal, Duration::ZERO);
    }

    /// Stores a proposal, which reaches the leader after the delay `way`.
    fn accept(&mut self, mut proposal: Proposal, mut way: Duration) {
        if self.log.is_external {
            let Some(delay) = self.send_to_log(&mut proposal) else {
                return;
            };
            way = delay;
        }
        let id = self.log.proposed;
        self.log.proposed += 1;
        self.log.proposals.insert(id, proposal);
        let commit = self.commit_time();
        self.agenda.plan(self.now + way + commit, Event::Append(id));
    }

    fn commit_time(&mut self) -> Duration {
        let disk = self
            .log
            .leader
            .and_then(|leader| self.log.slow.get(&leader));
        let disk = disk.copied().unwrap_or_default();
        disk + self
            .log
            .rng
            .duration(Duration::from_micros(500)..=Duration::from_millis(8))
    }

    /// Commits a proposal if the leader can, or tries again later.
    pub(crate) fn append(&mut self, id: u64) -> Check {
        let term = self.log.term;
        let able = if self.log.is_external {
            self.now >= self.log.paused_until
        } else {
            self.log.leader.is_some_and(|leader| self.can_lead(leader))
        };
        let Some(proposal) = self.log.proposals.get_mut(&id) else {
            return Ok(());
        };
        let overtaken = proposal.term != term;
        if !able {
            proposal.tries += 1;
            // The log of a leader keeps its decisions as long as it leads.
            let stays = proposal.decided_at.is_some() && !overtaken;
            let gives_up = !stays && (proposal.tries > 20 || self.log.rng.chance(150));
            if gives_up {
                self.drop_proposal(id);
            } else {
                let wait = Duration::from_millis(100)..=Duration::from_millis(600);
                let at = self.now + self.log.rng.duration(wait);
                self.agenda.plan(at, Event::Append(id));
            }
            return Ok(());
        }
        let lost = self.log.proposals.get(&id);
        let lost = lost.is_some_and(|proposal| self.leaves_no_log(&proposal.command));
        // The new leader may have the proposal in its log, or not.
        if lost || overtaken && self.log.rng.chance(500) {
            self.drop_proposal(id);
            return Ok(());
        }
        let Some(proposal) = self.log.proposals.get(&id) else {
            return Ok(());
        };
        self.check_removal(proposal)?;
        self.commit_proposal(id)
    }

    fn commit_proposal(&mut self, id: u64) -> Check {
        let Some(proposal) = self.log.proposals.remove(&id) else {
            return Ok(());
        };
        let outcome = self.commit(&proposal.command)?;
        let result = match outcome {
            Ok(applied) => Answer::Applied(Box::new(applied)),
            Err(rejected) => Answer::Rejected(Box::new(rejected)),
        };
        self.give_answer(&proposal, result);
        Ok(())
    }

    /// Resolves the uncommitted decisions of the previous leader. The new leader either has a
    /// decision in its log and commits it first, or the decision is lost for good.
    fn inherit(&mut self) -> Check {
        let decided = self
            .log
            .proposals
            .iter()
            .filter(|(_, proposal)| proposal.decided_at.is_some());
        let decided: Vec<u64> = decided.map(|(&id, _)| id).collect();
        for id in decided {
            let command = &self.log.proposals[&id].command;
            if self.leaves_no_log(command) || self.log.rng.chance(500) {
                self.drop_proposal(id);
            } else {
                self.commit_proposal(id)?;
            }
        }
        Ok(())
    }

    /// Checks that the leader did not decide to mark down a node that other members reach, and did
    /// not decide to mark a node down while no quorum confirmed its leadership. The log may commit
    /// the decision later, when the leader has its connections back.
    fn check_removal(&self, proposal: &Proposal) -> Check {
        let (Command::MarkDown { nodes, .. }, Some(leader)) = (&proposal.command, self.log.leader)
        else {
            return Ok(());
        };
        let now = proposal.decided_at.unwrap_or(self.now);
        let timing = self.settings.detector.lease_timing();
        let stable_since = now.saturating_sub(FaultSchedule::stable_for(timing));
        let place = |slot: Slot| (slot, self.process(slot).zone);
        // A node that has lost its vote or is restarting may have confirmed the leader until that
        // happened.
        let others = self.processes.iter().map(|process| process.slot);
        let others = others.filter(|&slot| slot != leader && !proposal.is_sole_voter);
        let others = others.map(place);
        let others: Vec<(Slot, u32)> = if self.log.is_external {
            vec![LOG]
        } else {
            others.collect()
        };
        for &node in nodes.iter().filter(|node| !proposal.repeats.contains(node)) {
            let Some(home) = self.home_of(node) else {
                continue;
            };
            let process = self.process(home);
            // A leader that does not know yet that it was deposed sends its heartbeats to itself.
            let reports = process.running && process.leads.is_none();
            let is_member = reports && process.phase == Phase::Member;
            if !is_member || process.member_since > stable_since {
                continue;
            }
            let from = place(leader);
            let to = place(home);
            // A node that cannot reach the external log does not learn to which leader its
            // heartbeats must go.
            if self.log.is_external && !self.faults.reaches(to, LOG, stable_since, now) {
                continue;
            }
            let lease_ago = now.saturating_sub(timing.lease);
            let is_alone = self.faults.is_alone(from, &others, lease_ago, now);
            let broken = self.faults.false_removal(from, to, &others, timing, now);
            Checker::ReachedIsNotMarkedDown.ran();
            if let Some(rule) = broken.or_else(|| is_alone.then_some(UNCONFIRMED)) {
                let detail = format!("leader n{leader} marks n{home} down, which is up");
                return Err(Broken { rule, detail });
            }
        }
        Ok(())
    }

    /// Returns true if `command` removes the last member whose disk still exists. A real log cannot
    /// commit that, because the remaining members would have to agree.
    fn leaves_no_log(&self, command: &Command) -> bool {
        let Command::Remove { node, .. } = command else {
            return false;
        };
        let mut others = self.log.state.nodes().map(|other| other.raft_id);
        self.log.state.nodes().len() > 1
            && !others.any(|other| other != *node && self.home_of(other).is_some())
    }

    fn drop_proposal(&mut self, id: u64) {
        if let Some(proposal) = self.log.proposals.remove(&id) {
            self.give_answer(&proposal, Answer::Unknown);
        }
    }

    fn give_answer(&mut self, proposal: &Proposal, result: Answer) {
        let from = proposal.from;
        let heard = self.receives_log(from);
        // A leader learns nothing about its decisions after its term.
        let is_over = proposal.decided_at.is_some() && proposal.term != self.log.term;
        let (result, after) = if heard && !is_over && !matches!(result, Answer::Unknown) {
            (result, Duration::from_millis(2))
        } else {
            (Answer::Unknown, PROPOSAL_TIMEOUT)
        };
        let purpose = proposal.purpose;
        let what = What::Answer { purpose, result };
        let slot = from;
        let life = proposal.life;
        self.agenda
            .plan(self.now + after, Event::Process { slot, life, what });
    }

    /// Appends `command` to the log, applies it and checks the result.
    pub(crate) fn commit(
        &mut self,
        command: &Command,
    ) -> Result<Result<Applied, Rejected>, Broken> {
        let before = Arc::clone(&self.log.state);
        let index = LogIndex(self.log.index.0 + 1);
        let outcome = Arc::make_mut(&mut self.log.state).apply(index, command);
        self.log.index = index;
        self.log.last_entry_at = self.now;
        if self.log.is_external {
            self.log.committed_at.insert(index, self.now);
        }
        self.log.last_change_at = self.now;
        let after = Arc::clone(&self.log.state);
        let numbers = [
            index.0,
            after.epoch().0,
            after.last_event().0,
            u64::from(outcome.is_ok()),
        ];
        self.trace.step(self.now, "entry", &numbers, || {
            let told = match &outcome {
                Ok(applied) => format!("epoch {}, {} events", applied.epoch, applied.events.len()),
                Err(rejected) => format!("rejected: {rejected}"),
            };
            format!("{index} {command:?}: {told}")
        });
        if let (Command::Join { node, .. } | Command::Bootstrap { node, .. }, Ok(applied)) =
            (command, &outcome)
            && let Some(raft_id) = applied.node
        {
            let slot = node
                .id
                .as_str()
                .trim_start_matches('n')
                .parse()
                .unwrap_or(1);
            self.oracle.admitted(raft_id, node.disk, index)?;
            if let Some(keys) = &mut self.keys {
                keys.check(node, applied)?;
            }
            self.log.members.insert(raft_id, (slot, node.disk));
        }
        if let (
            Command::Lagging {
                copies, lost: true, ..
            },
            Ok(_),
        ) = (command, &outcome)
        {
            // The application has deleted these copies.
            for &(id, epoch, node) in copies {
                if let Some(home) = self.home_of(node) {
                    self.app.lose_copy(home, id, epoch);
                    self.tell(home, Input::Lost(vec![(id, epoch)]))?;
                }
            }
        }
        if !before.nodes().eq(after.nodes()) {
            self.count_voters();
        }
        self.log
            .ahead
            .push_back((index, command.clone(), outcome.clone()));
        if self.log.rng.chance(200) {
            self.log.agree(false)?;
        }
        self.check_step(&Step {
            before: &before,
            command,
            outcome: &outcome,
            after: &after,
        })?;
        ensure(index.0 < ENTRIES_MAX, Checker::EveryOperationEnds, || {
            format!("the log has {index} entries and still grows: {command:?}")
        })?;
        self.spread();
        if takes_away(command) {
            self.doubt_leader();
        }
        Ok(outcome)
    }

    /// Schedules a catch-up for every member that is behind and can be reached.
    pub(crate) fn spread(&mut self) {
        for slot in 1..=self.processes.len() {
            let slot = Slot::try_from(slot).unwrap_or(Slot::MAX);
            self.spread_to(slot);
        }
    }

    /// Returns true if committed entries reach `slot`: from the leader, or from the external log.
    pub(crate) fn receives_log(&self, slot: Slot) -> bool {
        if self.log.is_external {
            self.reaches_log(slot)
        } else {
            self.log
                .leader
                .is_some_and(|leader| self.reaches(leader, slot))
        }
    }

    pub(crate) fn spread_to(&mut self, slot: Slot) {
        let process = self.process(slot);
        let lags = process.running
            && !process.catching_up
            && process.disk.raft_id.is_some()
            && process.disk.cluster == self.log.state.cluster()
            && !matches!(process.phase, Phase::Left | Phase::Returning)
            && process.view.applied() < self.log.index;
        if !lags || !self.receives_log(slot) {
            return;
        }
        let after = if self.log.leader == Some(slot) {
            Duration::from_micros(500)
        } else {
            let slow = self.log.slow.get(&slot).copied().unwrap_or_default();
            let usual = Duration::from_millis(1)..=Duration::from_millis(30);
            match self.net.deliver().0 {
                Some(way) => way + slow + self.log.rng.duration(usual),
                // The message is lost and sent again.
                None => self
                    .log
                    .rng
                    .duration(Duration::from_millis(100)..=Duration::from_millis(400)),
            }
        };
        self.process_mut(slot).catching_up = true;
        self.plan(slot, after, What::CatchUp);
    }

    /// Applies the committed entries on `slot`, if they reach it.
    pub(crate) fn catch_up(&mut self, slot: Slot) -> Check {
        self.process_mut(slot).catching_up = false;
        if !self.receives_log(slot) {
            return Ok(());
        }
        let state = Arc::clone(&self.log.state);
        let process = self.process_mut(slot);
        let news = process.view.epoch() != state.epoch();
        process.view = state;
        self.feed(slot)?;
        self.show(slot)?;
        if news {
            self.check_tokens_soon()?;
        }
        Ok(())
    }

    /// Determines the voters: the live members whose disks still exist and have the log. If there
    /// are none, the voters are all members whose disks have the log.
    pub(crate) fn count_voters(&mut self) {
        let of = |test: &dyn Fn(NodeStatus) -> bool| -> Vec<Slot> {
            let nodes = self.log.state.nodes().filter(|node| test(node.status));
            nodes
                .filter_map(|node| self.home_of(node.raft_id))
                // An admitted node gets a vote only after it has learnt of its admission.
                .filter(|&slot| self.process(slot).disk.raft_id.is_some())
                .collect()
        };
        let live = of(&NodeStatus::takes_part);
        let are_all = live.is_empty() || self.log.is_external;
        self.log.voters = if are_all { of(&|_| true) } else { live };
    }

    /// Returns true if `slot` can be the leader: it votes or leads already, and it reaches a
    /// quorum.
    pub(crate) fn can_lead(&self, slot: Slot) -> bool {
        let may = if self.log.is_external {
            self.is_candidate(slot)
        } else {
            self.log.leader == Some(slot) || self.log.voters.contains(&slot)
        };
        self.is_awake(slot) && may && self.reaches_quorum(slot)
    }

    /// Returns true if `slot` can talk to more than half of the voters, or to the external log.
    pub(crate) fn reaches_quorum(&self, slot: Slot) -> bool {
        if self.log.is_external {
            return self.reaches_log(slot);
        }
        let voters = &self.log.voters;
        let with = voters
            .iter()
            .filter(|&&voter| self.is_awake(voter) && self.talks(slot, voter));
        with.count() * 2 > voters.len()
    }

    /// Schedules the leader's step-down, if it cannot reach a quorum any more.
    pub(crate) fn doubt_leader(&mut self) {
        let Some(leader) = self.log.leader else {
            return;
        };
        if !self.can_lead(leader) {
            let term = self.log.term;
            let patience =
                CHECK_QUORUM_TIMEOUT + self.log.rng.duration(Duration::ZERO..=CHECK_QUORUM_TIMEOUT);
            // With an external log, a member claims a new term after only a few missed renewals.
            let patience = patience / if self.log.is_external { 3 } else { 1 };
            self.agenda
                .plan(self.now + patience, Event::StepDown { term });
        }
    }

    pub(crate) fn step_down(&mut self, term: u64) {
        let Some(leader) = self.log.leader.filter(|_| self.log.term == term) else {
            return;
        };
        // In an external log, a term lasts until another member claims the next one.
        if self.log.is_external && !self.log.voters.iter().any(|&voter| self.can_lead(voter)) {
            self.doubt_leader();
        } else if !self.can_lead(leader) {
            self.depose(Duration::ZERO);
        }
    }

    /// Ends the leadership. No leader is elected for at least `headless`.
    pub(crate) fn depose(&mut self, headless: Duration) {
        let Some(leader) = self.log.leader.take() else {
            return;
        };
        let term = self.log.term;
        self.log.headless_until = self.now + headless;
        let learns = self
            .log
            .rng
            .duration(Duration::from_millis(1)..=Duration::from_secs(2));
        self.trace
            .step(self.now, "deposed", &[u64::from(leader), term], || {
                format!("n{leader}")
            });
        self.plan(leader, learns, What::Deposed { term });
        self.call_election();
    }

    pub(crate) fn call_election(&mut self) {
        // After a leadership transfer, the next leader is elected at once. After the loss of a
        // leader, the election takes a while.
        let quick = self.log.rng.chance(400);
        let (least, most) = if quick { (5, 50) } else { (150, 900) };
        let wait = Duration::from_millis(least)..=Duration::from_millis(most);
        let wait = self.log.rng.duration(wait);
        let at = self.log.headless_until.max(self.now) + wait;
        let term = self.log.term;
        self.agenda.plan(at, Event::Elect { term });
    }

    /// Elects a node that can lead, or tries again later.
    pub(crate) fn elect(&mut self, term: u64) -> Check {
        if self.log.leader.is_some() || self.log.term != term {
            return Ok(());
        }
        let mut able = self.log.voters.clone();
        able.retain(|&slot| self.can_lead(slot));
        let successors = std::mem::take(&mut self.log.successors);
        if able.iter().any(|slot| successors.contains(slot)) {
            able.retain(|slot| successors.contains(slot));
        }
        let Some(&leader) = self.log.rng.pick(&able) else {
            self.call_election();
            return Ok(());
        };
        self.log.term += 1;
        let term = self.log.term;
        self.log.leader = Some(leader);
        self.log.last_change_at = self.now;
        self.trace
            .step(self.now, "elected", &[u64::from(leader), term], || {
                format!("n{leader} in term {term}")
            });
        let learns = self
            .log
            .rng
            .duration(Duration::from_millis(1)..=Duration::from_millis(100));
        self.plan(leader, learns, What::Elected { term });
        self.inherit()?;
        self.spread();
        Ok(())
    }
}

/// Returns true if `command` may change the set of voters.
const fn takes_away(command: &Command) -> bool {
    matches!(
        command,
        Command::MarkDown { .. }
            | Command::Goodbye { .. }
            | Command::MarkUp { .. }
            | Command::Remove { .. }
            | Command::Join { .. }
    )
}
