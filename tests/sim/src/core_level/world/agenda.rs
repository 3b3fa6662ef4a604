//! [`Agenda`]: the queue of scheduled events, in virtual time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::{Applied, Rejected};
use clusterkit_core::hooks::{CallId, HookAck, OpenStage};
use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_core::lease::Ownership;
use clusterkit_core::member::joining::Greeting;
use clusterkit_core::member::message::JoinReply;
use clusterkit_core::member::{CorrelationId, Input, NoReply, PeerRequest};
use clusterkit_core::time::Instant;
use clusterkit_sim::internal::{Standing, nanos};

/// Number of a node's machine in the run, from 1.
pub(crate) type Slot = u32;

/// Something that happens in the world.
#[derive(Debug)]
pub(crate) enum Event {
    FaultBegins(usize),
    FaultEnds(usize),
    /// A process starts on the disk of this slot.
    Boot(Slot),
    /// Something happens to one process. Ignored if that process has ended.
    Process {
        slot: Slot,
        life: u32,
        what: What,
    },
    /// Something happens to the process that runs on a copy of the directory of this slot.
    Twin {
        slot: Slot,
        life: u32,
        talk: Talk,
    },
    /// The machine with the copied data directory of this slot is lost for good.
    CopyEnds(Slot),
    /// A proposal is appended to the log.
    Append(u64),
    /// An election takes place, if a node can win it.
    Elect {
        term: u64,
    },
    /// A leader that cannot reach a quorum steps down.
    StepDown {
        term: u64,
    },
    /// The process of this slot shuts down, and starts again after `lasts`.
    Restart {
        slot: Slot,
        lasts: Duration,
    },
    /// The overloaded machine of this slot stalls again, unless the fault is over.
    Starve {
        slot: Slot,
        most: Duration,
        until: Duration,
    },
    /// The operator reverts this change, unless it is no longer in force.
    Lift(Standing),
    /// The operator who cancelled a plan asks for a new one.
    MakeUp,
    /// Clients write to a partition.
    Write,
    /// Checks whether the cluster has settled.
    Settled,
}

/// Something that happens to one process.
#[derive(Debug)]
pub(crate) enum What {
    /// The member wakes up at the time that it requested.
    Wake,
    /// Something reaches the member.
    Input(Box<Input>),
    /// A request of another process arrives.
    Request(Box<Question>),
    /// The response to a process that asks for admission to its first cluster.
    Admission(Box<Result<JoinReply, NoReply>>),
    /// The death notice for the given process of a member arrives.
    Death(RaftId, Incarnation),
    /// This member has refused a connection of the process.
    Refused(RaftId),
    /// The process learns that it is the leader.
    Elected { term: u64 },
    /// The process learns that it is not the leader any more.
    Deposed { term: u64 },
    /// The process applies committed entries.
    CatchUp,
    /// The process looks for its cluster, or responds to the greeting of another process.
    Talk(Talk),
    /// A proposal of the process has a result.
    Answer { purpose: Purpose, result: Answer },
    /// A hook of the process ends.
    HookEnds(HookCall),
    /// A job of the application ends.
    JobEnds(Ownership),
    /// The hooks wake up at the time that they requested.
    Hooks,
    /// The process takes the next step of its shutdown.
    Stop,
    /// The process has ended its shutdown.
    Ended,
}

/// Purpose of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A proposal of the member.
    Member(CorrelationId),
    /// Announces that a process stops.
    Stop,
    /// The proposer ignores the result.
    None,
}

/// Result of a proposal.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    Applied(Box<Applied>),
    Rejected(Box<Rejected>),
    /// The proposal did not reach a leader.
    NoLeader,
    /// The proposal may be applied now, later or never.
    Unknown,
}

/// A request to a process, to which that process has not responded yet.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) from: Slot,
    pub(crate) life: u32,
    /// `None` if the process asks for admission to its first cluster.
    pub(crate) correlation_id: Option<CorrelationId>,
    pub(crate) body: PeerRequest,
}

/// A call of a hook that asks this node for something.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HookCall {
    pub(crate) id: CallId,
    pub(crate) open: OpenStage,
    pub(crate) answer: HookAck,
}

/// A process that searches for its cluster: the process of a slot, or its twin on a copied data
/// directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Asker {
    pub(crate) slot: Slot,
    pub(crate) is_twin: bool,
}

impl From<Slot> for Asker {
    fn from(slot: Slot) -> Self {
        let is_twin = false;
        Self { slot, is_twin }
    }
}

/// An event in the search of one process.
#[derive(Debug)]
pub(crate) enum Talk {
    /// The process starts another round of greetings.
    Ask,
    /// Another process, which has called it at `address`, sends its greeting and requests one in
    /// return.
    Question {
        from: Asker,
        round: u64,
        address: Arc<str>,
        asked_at: Instant,
        greeting: Box<Greeting>,
    },
    /// The greeting of the process at `address` arrives.
    Answer {
        round: u64,
        address: Arc<str>,
        asked_at: Instant,
        greeting: Box<Greeting>,
    },
    /// The process ends this round and decides.
    Decide { round: u64 },
}

/// Events in the order of their times. Events with the same time keep the order in which they were
/// scheduled.
#[derive(Debug, Default)]
pub(crate) struct Agenda {
    /// Each entry has the time in nanoseconds, a sequence number in the order of scheduling, and
    /// the index in `slots`.
    heap: BinaryHeap<Reverse<(u64, u64, u32)>>,
    slots: Vec<Option<Event>>,
    free: Vec<u32>,
    planned: u64,
}

impl Agenda {
    pub(crate) fn plan(&mut self, at: Duration, event: Event) {
        let place = match self.free.pop() {
            Some(place) => {
                self.slots[place as usize] = Some(event);
                place
            }
            None => {
                self.slots.push(Some(event));
                u32::try_from(self.slots.len() - 1).expect("invariant: memory ends before that")
            }
        };
        self.planned += 1;
        self.heap.push(Reverse((nanos(at), self.planned, place)));
    }

    pub(crate) fn next(&mut self) -> Option<(Duration, Event)> {
        let Reverse((at, _, place)) = self.heap.pop()?;
        self.free.push(place);
        let event = self.slots[place as usize].take();
        event.map(|event| (Duration::from_nanos(at), event))
    }
}
