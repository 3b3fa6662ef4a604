//! What goes into a [`Member`](super::Member) and what comes out.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::asking::NoReply;
use super::joining::{Greeting, Peer};
use super::message::{
    JoinReply, JoinRequest, Probe, ProbeReply, Refusal, Report, ReportReply, Wanted,
};
use crate::command::{Applied, Command};
use crate::control::{Leadership, ProposeError};
use crate::coordinator::PlanRequest;
use crate::copying::{CopyBook, CopyReport};
use crate::health::HealthReport;
use crate::id::{ClusterId, Epoch, KeyId, PartitionId, RaftId};
use crate::lease::{Farewell, LeadershipProof, LeaseTiming, LeaseView, Ownership};
use crate::node::NodeSpec;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// How long a node may take to answer who it is.
pub const IDENTIFY_LIMIT: Duration = Duration::from_secs(1);

/// How long a restarted node waits for the answer of each other member.
pub const RETURN_LIMIT: Duration = Duration::from_millis(300);

/// How often a member that knows a leader contacts the addresses at which no live member is known. A node that knows no other
/// node may have started there, also on an empty disk in place of a member.
pub const GREET_EVERY: Duration = Duration::from_secs(5);

/// How long a member may take to answer a report or a probe, in report intervals.
pub(super) const ANSWER_INTERVALS: u32 = 3;

/// The clocks of a process, read once for each input.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::exhaustive_structs, reason = "two clocks")]
pub struct Time {
    /// The monotonic clock.
    pub now: Instant,
    /// The wall clock.
    pub wall: UnixMillis,
}

/// The facts about a process that do not change while it runs.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_structs, reason = "the driver sets every field")]
pub struct MemberSettings {
    /// The cluster.
    pub cluster: ClusterId,
    /// The id of the node in the log.
    pub me: RaftId,
    /// The record that the process announces.
    pub spec: NodeSpec,
    /// The settings that the cluster must have.
    pub wanted: Wanted,
    /// The farewell of an earlier process on the same data directory.
    pub farewell: Option<Farewell>,
    /// The times of leases and reports.
    pub timing: LeaseTiming,
    /// Addresses of other nodes besides those in the log.
    pub seeds: Vec<Arc<str>>,
}

/// The number of a request to another node or to the log, which its answer carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(super) u64);

/// The number of a request from another node, which the driver gives out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(clippy::exhaustive_structs, reason = "a number of the driver")]
pub struct RequestId(pub u64);

/// A fact for [`Member::handle`](super::Member::handle).
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_enums, reason = "every driver passes every fact")]
#[allow(
    clippy::large_enum_variant,
    reason = "few of them exist at the same time"
)]
pub enum Input {
    /// This node has applied `state`, and knows this about the leader.
    State {
        /// The state.
        state: Arc<ClusterState>,
        /// The leadership.
        leadership: Leadership,
    },
    /// A majority has confirmed this leader.
    Proof(LeadershipProof),
    /// The members that can take over the leadership, `None` while unknown.
    Successors(Option<Vec<RaftId>>),
    /// Another node has named the present address of a member.
    Found(Peer),
    /// The cluster is settled: it will not be abandoned for another one.
    Settled,
    /// Whether this node admits others. It stops that before it abandons its new cluster.
    Admits(bool),
    /// The health of this node has changed.
    Health(HealthReport),
    /// The progress of copies on this node.
    Copies(Vec<CopyReport>),
    /// The program has lost these copies, each with the epoch of its partition.
    Lost(Vec<(PartitionId, Epoch)>),
    /// No work runs under these ownerships, which this node has lost.
    WorkEnded(Vec<Ownership>),
    /// This process makes no ownership tokens any more, because it stops.
    EndLease,
    /// Another node asks for something.
    Request {
        /// The number for the answer.
        id: RequestId,
        /// The request.
        body: PeerRequest,
    },
    /// Another node has answered a request, or has not.
    Replied {
        /// The number of the request.
        ticket: Ticket,
        /// The answer.
        reply: Result<PeerReply, NoReply>,
    },
    /// The log has answered a proposal.
    Proposed {
        /// The number of the proposal.
        ticket: Ticket,
        /// The answer.
        result: Result<Applied, ProposeError>,
    },
    /// A placement was computed. `None`: the strategy has failed.
    Placed {
        /// The number of the request.
        ticket: Ticket,
        /// The command with the plan.
        plan: Option<Command>,
    },
    /// A transfer of the leadership has ended, successfully or not.
    Transferred(Ticket),
}

/// A request between nodes.
#[derive(Clone, Debug)]
#[allow(
    clippy::exhaustive_enums,
    reason = "every driver carries every request"
)]
pub enum PeerRequest {
    /// A report to the leader.
    Report(Box<Report>),
    /// A node asks for admission.
    Join(Box<JoinRequest>),
    /// Asks whether a member answers.
    Probe(Probe),
    /// Asks which node answers at an address. A [`ClusterSearch`](super::joining::ClusterSearch) answers it, not a [`Member`](super::Member).
    Identify,
}

/// The answer to a [`PeerRequest`].
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_enums, reason = "every driver carries every answer")]
pub enum PeerReply {
    /// The answer to a report.
    Report(ReportReply),
    /// The answer to a node that asks for admission.
    Join(JoinReply),
    /// The answer to a probe.
    Probe(ProbeReply),
    /// The node at the address.
    Identify(Box<Greeting>),
    /// The node cannot answer, for this reason.
    Unavailable(String),
}

/// The receiver of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "a node is known by one of the two")]
pub enum Receiver {
    /// A member. The driver knows its address.
    Member(RaftId),
    /// The node at this address, whichever it is.
    Address(Arc<str>),
    /// The node at this address, if it has this key.
    Holder(Arc<str>, KeyId),
}

/// A piece of work for the driver.
#[derive(Debug)]
#[allow(
    clippy::exhaustive_enums,
    reason = "every driver carries out every output"
)]
#[allow(
    clippy::large_enum_variant,
    reason = "few of them exist at the same time"
)]
pub enum Output {
    /// [`Member::view`](super::Member::view) has changed: other threads may use it from now on.
    Publish,
    /// The answer to a request of another node.
    Answer {
        /// The number of the request.
        id: RequestId,
        /// The answer.
        body: PeerReply,
    },
    /// A request to another node.
    Send {
        /// The number for the answer.
        ticket: Ticket,
        /// The receiver.
        to: Receiver,
        /// The request.
        body: PeerRequest,
        /// How long to wait for the answer.
        limit: Duration,
    },
    /// A command for the log, decided as the leader of `term`.
    Propose {
        /// The number for the answer.
        ticket: Ticket,
        /// The command.
        command: Command,
        /// The term.
        term: u64,
    },
    /// A placement to compute, while this machine continues.
    Place {
        /// The number for the answer.
        ticket: Ticket,
        /// The input of the strategy.
        request: Box<PlanRequest>,
    },
    /// Transfer the leadership to one of these members, best first; to any if the list is empty.
    Transfer {
        /// The number for the answer.
        ticket: Ticket,
        /// The members.
        to: Vec<RaftId>,
        /// How long to try.
        limit: Duration,
    },
    /// This node has lost these ownerships: end the work under them, then pass [`Input::WorkEnded`].
    EndWork(Vec<Ownership>),
    /// Something to write into the program's log.
    Note(Note),
    /// Nothing is left to do before this time, unless there is a new input.
    Wait(Instant),
}

/// Something that people should know, with the members concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver words every note")]
pub enum Note {
    /// This node leads the cluster in this term.
    Leads(u64),
    /// This node does not lead any more.
    LeadsNoMore,
    /// Protected mode has begun or ended: too many nodes are down, so no data is copied.
    Protected(bool),
    /// These members send no reports to this leader, but answer others. Empty when all report again.
    SeenByOthers(Vec<RaftId>),
    /// These members were marked down although others still reach them.
    DownAlthoughSeen(Vec<RaftId>),
    /// This member runs again and stays marked down until it has reported for this long, because it went down
    /// again and again.
    Returning(RaftId, Duration),
    /// The leader hands its leadership over: because its own node hands over its roles, or to a member that
    /// reaches more nodes.
    HandsOver {
        /// Whether its own node hands over its roles.
        own_roles: bool,
        /// The successors.
        to: Vec<RaftId>,
    },
    /// The cluster has refused the announcement of this process. It will be repeated.
    NotAnnounced(String),
}

/// The part that a process takes in its cluster. It only moves forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver handles every status")]
pub enum Participation {
    /// The log does not show this process yet.
    Announcing,
    /// A member.
    Member,
    /// The node is not a member any more.
    Left,
    /// A newer process of the node runs.
    Superseded,
    /// The cluster has refused this process for good.
    Refused(Refusal, String),
}

/// What other threads need to know of a [`Member`](super::Member), besides the replicated state.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_structs, reason = "the driver reads every field")]
pub struct MemberView {
    /// The status of this process.
    pub status: Participation,
    /// The last refusal of the announcement, if it may be repeated.
    pub refused: Option<(Refusal, String)>,
    /// The lease, from which ownership tokens are made.
    pub lease: LeaseView,
    /// Whether this process has had tokens, at one moment, for all partitions of which it was primary.
    pub has_owned: bool,
    /// Whether protected mode is on, `None` unless this node leads.
    pub protected: Option<bool>,
    /// The progress of all copies, as far as this node knows.
    pub copies: Arc<CopyBook>,
}
