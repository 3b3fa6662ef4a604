//! The inputs and outputs of a [`Member`](super::Member).

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::join_client::NoReply;
use super::joining::{Greeting, Peer};
use super::message::{
    Heartbeat, HeartbeatReply, JoinReply, JoinRequest, Probe, ProbeReply, Refusal, Wanted,
};
use crate::command::{Applied, Command};
use crate::control::{Leadership, ProposeError};
use crate::coordinator::PlanRequest;
use crate::copying::{CopyReport, ProgressTracker};
use crate::health::HealthReport;
use crate::id::{ClusterId, Epoch, KeyId, PartitionId, RaftId};
use crate::lease::{Farewell, LeadershipProof, LeaseTiming, LeaseView, Ownership};
use crate::node::NodeSpec;
use crate::state::ClusterState;
use crate::time::Instant;

/// The timeout of a [`PeerRequest::Identify`].
pub const IDENTIFY_LIMIT: Duration = Duration::from_secs(1);

/// How long a restarted node waits for the response of each other member.
pub const RETURN_LIMIT: Duration = Duration::from_millis(300);

/// How often a member that knows a leader contacts the addresses at which no live member is known.
/// A node that knows no other node may have started there.
pub const GREET_EVERY: Duration = Duration::from_secs(5);

/// How often members greet the address of a member that is down or to which their requests fail. A
/// node that has started there on an empty disk must hear of its cluster within
/// [`LISTEN`](super::joining::LISTEN).
pub const GREET_MISSING_EVERY: Duration = Duration::from_millis(150);

/// The timeout for the response to a heartbeat or a probe, in heartbeat intervals.
pub(super) const ANSWER_INTERVALS: u32 = 3;

/// The facts about a process that do not change while it runs.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_structs, reason = "the driver sets every field")]
pub struct MemberSettings {
    /// The cluster.
    pub cluster: ClusterId,
    /// The Raft id of the node.
    pub me: RaftId,
    /// The record that the process announces.
    pub spec: NodeSpec,
    /// The settings that the cluster must have.
    pub wanted: Wanted,
    /// The farewell of an earlier process on the same data directory.
    pub farewell: Option<Farewell>,
    /// The timing of leases and heartbeats.
    pub timing: LeaseTiming,
    /// Addresses of other nodes besides those in the replicated state.
    pub seeds: Vec<Arc<str>>,
}

/// The correlation id of an outgoing request or proposal, which its response carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CorrelationId(pub(super) u64);

/// The id of an incoming request, assigned by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(clippy::exhaustive_structs, reason = "a number of the driver")]
pub struct RequestId(pub u64);

/// An input for [`Member::handle`](super::Member::handle).
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_enums, reason = "every driver passes every fact")]
#[allow(
    clippy::large_enum_variant,
    reason = "few of them exist at the same time"
)]
pub enum Input {
    /// This node has applied `state`, and `leadership` is what it knows about the leader.
    State {
        /// The state.
        state: Arc<ClusterState>,
        /// The leadership.
        leadership: Leadership,
    },
    /// A quorum has confirmed this leader.
    Proof(LeadershipProof),
    /// The members that can take over the leadership, `None` while unknown.
    Successors(Option<Vec<RaftId>>),
    /// Another node has reported the current address of a member.
    Found(Peer),
    /// The cluster is settled: it will not be abandoned for another one.
    Settled,
    /// Whether this node admits other nodes. It stops admitting them before it abandons its new
    /// cluster.
    Admits(bool),
    /// The health of this node has changed.
    Health(HealthReport),
    /// The progress of transfers to this node.
    Copies(Vec<CopyReport>),
    /// The application has lost these replicas, each with the epoch of its partition.
    Lost(Vec<(PartitionId, Epoch)>),
    /// No work runs under these ownerships, which this node has lost.
    WorkEnded(Vec<Ownership>),
    /// This process is shutting down and issues no more ownership tokens.
    EndLease,
    /// A request from another node.
    Request {
        /// The id for the response.
        id: RequestId,
        /// The request.
        body: PeerRequest,
    },
    /// A request to another node has completed or failed.
    Replied {
        /// The correlation id of the request.
        correlation_id: CorrelationId,
        /// The response.
        reply: Result<PeerReply, NoReply>,
    },
    /// A Raft proposal has completed or failed.
    Proposed {
        /// The correlation id of the proposal.
        correlation_id: CorrelationId,
        /// The result.
        result: Result<Applied, ProposeError>,
    },
    /// A placement was computed. `None`: the strategy has failed.
    Placed {
        /// The correlation id of the request.
        correlation_id: CorrelationId,
        /// The command with the plan.
        plan: Option<Command>,
    },
    /// A transfer of the leadership has ended, successfully or not.
    Transferred(CorrelationId),
}

/// A request between nodes.
#[derive(Clone, Debug)]
#[allow(
    clippy::exhaustive_enums,
    reason = "every driver carries every request"
)]
pub enum PeerRequest {
    /// A heartbeat to the leader.
    Heartbeat(Box<Heartbeat>),
    /// A request to join the cluster.
    Join(Box<JoinRequest>),
    /// A liveness probe.
    Probe(Probe),
    /// Requests the identity of the node at an address. A
    /// [`ClusterSearch`](super::joining::ClusterSearch) handles it, not a
    /// [`Member`](super::Member).
    Identify,
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_enums, reason = "every driver carries every answer")]
pub enum PeerReply {
    /// The response to a heartbeat.
    Heartbeat(HeartbeatReply),
    /// The response to a join request.
    Join(JoinReply),
    /// The response to a probe.
    Probe(ProbeReply),
    /// The node at the address.
    Identify(Box<Greeting>),
    /// The node cannot handle the request, for this reason.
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

/// An action for the driver.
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
    /// The response to a request from another node.
    Answer {
        /// The id of the request.
        id: RequestId,
        /// The response.
        body: PeerReply,
    },
    /// A request to another node.
    Send {
        /// The correlation id for the response.
        correlation_id: CorrelationId,
        /// The receiver.
        to: Receiver,
        /// The request.
        body: PeerRequest,
        /// The timeout.
        limit: Duration,
    },
    /// A command to propose to Raft, decided as the leader of `term`.
    Propose {
        /// The correlation id for the result.
        correlation_id: CorrelationId,
        /// The command.
        command: Command,
        /// The term.
        term: u64,
    },
    /// A placement to compute asynchronously.
    Place {
        /// The correlation id for the result.
        correlation_id: CorrelationId,
        /// The input of the strategy.
        request: Box<PlanRequest>,
    },
    /// Transfer the leadership to one of these members, best first; to any if the list is empty.
    Transfer {
        /// The correlation id for the result.
        correlation_id: CorrelationId,
        /// The members.
        to: Vec<RaftId>,
        /// The timeout.
        limit: Duration,
    },
    /// This node has lost these ownerships: end the work under them, then pass
    /// [`Input::WorkEnded`].
    EndWork(Vec<Ownership>),
    /// Something to log.
    Note(Note),
    /// Nothing is left to do before this time, unless there is a new input.
    Wait(Instant),
}

/// An occurrence that the driver logs for operators, with the members concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver words every note")]
pub enum Note {
    /// This node is the leader of this term.
    Leads(u64),
    /// This node is no longer the leader.
    LeadsNoMore,
    /// Protected mode has begun or ended: too many nodes are down, so only partitions below
    /// `min_in_sync` get new replicas.
    Protected(bool),
    /// These members send no heartbeats to this leader, but respond to other members. Empty when
    /// all have recovered.
    SeenByOthers(Vec<RaftId>),
    /// These members were marked down although others still reach them.
    DownAlthoughSeen(Vec<RaftId>),
    /// This flapping member runs again, and stays marked down until it has sent heartbeats for this
    /// long.
    Returning(RaftId, Duration),
    /// The leader transfers its leadership, either because its own node hands over its roles, or
    /// because another member reaches more nodes.
    HandsOver {
        /// Whether its own node hands over its roles.
        own_roles: bool,
        /// The successors.
        to: Vec<RaftId>,
    },
    /// The cluster has rejected the announcement of this process. It will be retried.
    NotAnnounced(String),
}

/// The membership status of a process. It only moves forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the driver handles every status")]
pub enum Participation {
    /// This process is not in the replicated state yet.
    Announcing,
    /// A member.
    Member,
    /// The node is no longer a member.
    Left,
    /// A newer process of the node runs.
    Superseded,
    /// The cluster has permanently rejected this process.
    Refused(Refusal, String),
}

/// What other threads need to know of a [`Member`](super::Member), besides the replicated state.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_structs, reason = "the driver reads every field")]
pub struct MemberView {
    /// The status of this process.
    pub status: Participation,
    /// The last rejection of the announcement, if it can be retried.
    pub refused: Option<(Refusal, String)>,
    /// The lease, from which ownership tokens are issued.
    pub lease: LeaseView,
    /// Whether, at some moment, this process had tokens for all partitions of which it was primary.
    pub has_owned: bool,
    /// Whether protected mode is on, `None` unless this node is the leader.
    pub protected: Option<bool>,
    /// The progress of all transfers, as far as this node knows.
    pub copies: Arc<ProgressTracker>,
}
