//! The world: the whole state of one run, and the loop that jumps from event to event.

pub(crate) mod agenda;
pub(crate) mod bootstrap;
pub(crate) mod consensus;
pub(crate) mod external_log;
pub(crate) mod join_tokens;
pub(crate) mod log;
pub(crate) mod net;
pub(crate) mod setup;

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::config::ClusterConfig;
use clusterkit_core::detector::DetectorConfig;
use clusterkit_core::hooks::Limits;
use clusterkit_core::id::{ClusterId, DiskId, PartitionId, RaftId};
use clusterkit_core::member::RequestId;
use clusterkit_core::state::ClusterState;
use clusterkit_sim::internal::SeedLists;
use clusterkit_sim::{FaultSchedule, Rng, Trace, Violation};

use super::faults::quiet::Quiet;
use super::node::app::App;
use super::node::process::{Clock, NEWER, Phase, Process};
use super::oracles::facts::Oracle;
use super::oracles::violation::Check;
use super::world::agenda::{Agenda, Answer, Asker, Event, Purpose, Question, Slot, Talk, What};
use super::world::join_tokens::Keys;
use super::world::log::{Founded, Log};
use super::world::net::Net;

/// Settings that are drawn from the seed, without the faults.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) config: ClusterConfig,
    pub(crate) detector: DetectorConfig,
    /// The heartbeat interval.
    pub(crate) pulse: Duration,
    /// Number of nodes that the cluster starts with. The first placement waits for them.
    pub(crate) expected: usize,
    /// Shape of the seed lists.
    pub(crate) seeds: SeedLists,
    /// Whether primaries admit copies and report nodes that they do not reach. Otherwise a write
    /// needs all live members and all joining nodes.
    pub(crate) admits: bool,
    /// Whether the application declares that it takes no writes below `min_in_sync`.
    pub(crate) enforces: bool,
    /// Average interval between two client writes.
    pub(crate) write_every: Duration,
    /// Longest time for one copy.
    pub(crate) copy_max: Duration,
    /// Number of hook calls in a thousand that fail.
    pub(crate) hooks_fail_permille: u32,
    pub(crate) hooks: Limits,
    /// Whether the application has a hook for changes of partitions.
    pub(crate) has_hooks: bool,
}

/// The whole state of one run.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: Duration,
    pub(crate) agenda: Agenda,
    pub(crate) trace: Trace,
    pub(crate) settings: Settings,
    pub(crate) net: Net,
    /// Randomness for the delays of probes.
    pub(crate) probes_rng: Rng,
    pub(crate) log: Log,
    /// The tokens of a secured cluster. `None` if the cluster is not secured.
    pub(crate) keys: Option<Keys>,
    /// Clusters that are not settled yet.
    pub(crate) founded: BTreeMap<ClusterId, Founded>,
    /// Whether the founder of the cluster of the run considered a seed absent.
    pub(crate) missed_seeds: bool,
    /// The requests to members that have no response yet. The next field counts all requests so
    /// far.
    pub(crate) questions: BTreeMap<RequestId, Question>,
    pub(crate) requests: u64,
    /// The processes by slot, which counts from 1.
    pub(crate) processes: Vec<Process>,
    pub(crate) app: App,
    pub(crate) oracle: Oracle,
    pub(crate) faults: FaultSchedule,
    pub(crate) quiet: Quiet,
    /// Whether every clock stays within the drift margin, so that ownership tokens must never
    /// overlap.
    pub(crate) trusts_clocks: bool,
    pub(crate) rng: Rng,
    pub(crate) hooks_rng: Rng,
    pub(crate) jobs_rng: Rng,
    /// Randomness for seeds and for the formation of clusters.
    pub(crate) seeds_rng: Rng,
    /// The number of discovery rounds so far.
    pub(crate) rounds: u64,
    /// Number of addresses given out after the first one of each node.
    pub(crate) moves: u32,
    /// Randomness for the stalls of overloaded machines.
    pub(crate) starving_rng: Rng,
    /// Randomness for supervisors and their notices.
    pub(crate) supervisors_rng: Rng,
    /// Randomness for refused connections.
    pub(crate) refusals_rng: Rng,
}

impl World {
    /// Runs until the cluster has settled after the faults, or an invariant is violated.
    pub(crate) fn run(&mut self) -> Result<(), Violation> {
        while let Some((at, event)) = self.agenda.next() {
            self.now = at;
            let handled = self.handle(event);
            handled.map_err(|broken| Violation::new(broken.rule, broken.detail, at))?;
            if self.quiet.is_over() {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn into_parts(self) -> (FaultSchedule, Trace) {
        (self.faults, self.trace)
    }

    pub(crate) fn handle(&mut self, event: Event) -> Check {
        match event {
            Event::FaultBegins(number) => self.begin_fault(number),
            Event::FaultEnds(number) => self.end_fault(number),
            Event::Boot(slot) => {
                self.boot(slot);
                Ok(())
            }
            Event::Process { slot, life, what } => {
                let process = &self.processes[slot as usize - 1];
                if !process.running || process.life != life {
                    return Ok(());
                }
                let at = process.paused_until.max(process.starved_until);
                if at > self.now {
                    self.agenda.plan(at, Event::Process { slot, life, what });
                    return Ok(());
                }
                self.happen(slot, what)
            }
            Event::Twin { slot, life, talk } => {
                let twin = self.process(slot).twin.as_ref();
                if twin.is_none_or(|twin| twin.life != life) {
                    return Ok(());
                }
                if matches!(talk, Talk::Ask) {
                    self.start_twin(slot);
                }
                let is_twin = true;
                self.talk(Asker { slot, is_twin }, talk)
            }
            Event::CopyEnds(slot) => {
                self.end_copy(slot);
                Ok(())
            }
            Event::Append(proposal) => self.append(proposal),
            Event::Elect { term } => self.elect(term),
            Event::StepDown { term } => {
                self.step_down(term);
                Ok(())
            }
            Event::Restart { slot, lasts } => {
                self.restart(slot, lasts, NEWER);
                Ok(())
            }
            Event::Starve { slot, most, until } => {
                self.starve(slot, most, until);
                Ok(())
            }
            Event::Lift(standing) => {
                self.lift(standing);
                Ok(())
            }
            Event::MakeUp => self.make_up(),
            Event::Write => self.write_somewhere(),
            Event::Settled => self.look_at_quiet(),
        }
    }

    fn happen(&mut self, slot: Slot, what: What) -> Check {
        match what {
            What::Wake => return self.wake(slot),
            What::Input(input) => return self.tell(slot, *input),
            What::Request(question) => return self.take_request(slot, *question),
            What::Admission(reply) => return self.admission_answered(slot, *reply),
            What::Death(node, process) => return self.take_notice(slot, node, process),
            What::Refused(node) => {
                if let Some(member) = &mut self.process_mut(slot).member {
                    member.handle_refused_connection(node);
                }
            }
            What::Elected { term } => return self.learn_elected(slot, term),
            What::Deposed { term } => return self.learn_deposed(slot, term),
            What::CatchUp => return self.catch_up(slot),
            What::Talk(talk) => return self.talk(slot.into(), talk),
            What::Answer { purpose, result } => return self.answered(slot, purpose, result),
            What::HookEnds(call) => return self.end_hook(slot, call),
            What::JobEnds(ownership) => return self.end_job(slot, ownership),
            What::Hooks => return self.wake_hooks(slot),
            What::Stop => return self.advance_shutdown(slot),
            What::Ended => self.end_stopped(slot),
        }
        Ok(())
    }

    fn answered(&mut self, slot: Slot, purpose: Purpose, result: Answer) -> Check {
        match purpose {
            Purpose::Member(correlation_id) => self.proposal_answered(slot, correlation_id, result),
            Purpose::Stop => self.stop_answered(slot, &result),
            Purpose::None => Ok(()),
        }
    }

    pub(crate) fn process(&self, slot: Slot) -> &Process {
        &self.processes[slot as usize - 1]
    }

    pub(crate) fn process_mut(&mut self, slot: Slot) -> &mut Process {
        &mut self.processes[slot as usize - 1]
    }

    /// Schedules `what` for the current process of `slot`, with the delay `after`.
    pub(crate) fn plan(&mut self, slot: Slot, after: Duration, what: What) {
        let life = self.process(slot).life;
        let event = Event::Process { slot, life, what };
        self.agenda.plan(self.now + after, event);
    }

    /// Returns true if the process of `slot` runs and is not paused.
    pub(crate) fn is_awake(&self, slot: Slot) -> bool {
        let process = self.process(slot);
        process.running && process.paused_until <= self.now
    }

    /// Returns true if a message from `from` would reach `to`.
    pub(crate) fn reaches(&self, from: Slot, to: Slot) -> bool {
        let with_zone = |slot: Slot| (slot, self.process(slot).zone);
        self.net.reaches(with_zone(from), with_zone(to))
    }

    /// Returns true if two processes can talk to each other.
    pub(crate) fn talks(&self, a: Slot, b: Slot) -> bool {
        self.reaches(a, b) && self.reaches(b, a)
    }

    /// Returns the slot that still has the disk of the member `node`.
    pub(crate) fn home_of(&self, node: RaftId) -> Option<Slot> {
        let &(slot, disk) = self.log.members.get(&node)?;
        if self.process(slot).disk.id == disk {
            Some(slot)
        } else {
            None
        }
    }

    /// Returns the slot with the data that `state` assumes on the member `node`. `None` if its disk
    /// is gone, or if its store was lost or replaced and `state` does not show that yet.
    pub(crate) fn data_of(&self, node: RaftId, state: &ClusterState) -> Option<Slot> {
        let home = self.home_of(node)?;
        let told_from = self.process(home).disk.told_from;
        let known = state.node(node).map(|node| node.incarnation);
        let knows = told_from.is_none_or(|first| known.is_some_and(|known| known >= first));
        knows.then_some(home)
    }

    /// Returns true if `slot` accepts writes to `partition` as its primary, by its own view. The
    /// node needs no ownership token, because acknowledged writes must be safe without one, too.
    pub(crate) fn may_write(&self, slot: Slot, partition: PartitionId) -> bool {
        let process = self.process(slot);
        process.phase == Phase::Member
            && self.is_awake(slot)
            && process.disk.raft_id.is_some_and(|me| {
                process.view.partition(partition).is_some_and(|record| {
                    let serves = self.app.serves(slot, partition, record.epoch);
                    record.primary == Some(me) && serves
                })
            })
    }

    /// Adds an empty slot and returns its number.
    pub(crate) fn add_slot(&mut self, zone: u32) -> Slot {
        let slot = Slot::try_from(self.processes.len() + 1).unwrap_or(Slot::MAX);
        let disk = DiskId::from_bytes(self.rng.bytes16());
        let process = Process::new(slot, zone, disk);
        self.processes.push(process);
        self.app.add_slot();
        slot
    }

    /// Returns the clock for the next process of `slot`.
    pub(crate) fn new_clock(&mut self, slot: Slot) -> Clock {
        let start = self.rng.below(1 << 40);
        let wall = self.rng.below(200);
        let clock = self.process(slot).clock;
        clock.restarted(self.now, start, wall)
    }
}
