//! The heartbeat of a member and the leader's response. `report.rs` handles it, and
//! `member/heartbeat.rs` sends it.

use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::copying::CopyReport;
use crate::health::HealthReport;
use crate::id::{Incarnation, LogIndex, RaftId};
use crate::lease::{LeaseGrant, LeaseRequest};

/// The heartbeat that a node sends to the leader periodically.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node.
    pub node: RaftId,
    /// Its process.
    pub incarnation: Incarnation,
    /// The last log index that the node has applied.
    pub applied: LogIndex,
    /// The request to renew the lease of the process.
    pub lease: LeaseRequest,
    /// The health of the node.
    #[serde(rename = "report")]
    pub health: HealthReport,
    /// Whether the process woke up late. If it sees other nodes time out, the cause may then be its
    /// own delay.
    pub late: bool,
    /// The progress of its transfers, if it has changed.
    pub copies: Vec<CopyReport>,
    /// The node's cursor in the progress reports about the transfers of other nodes.
    pub copies_seen: CopiesSeen,
    /// The nodes that have responded to its probes recently.
    pub sightings: Vec<Sighting>,
}

/// A successful probe of one node by another.
#[doc(alias = "indirect probe")]
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Sighting {
    /// The node that responded.
    pub node: RaftId,
    /// The process that responded.
    pub incarnation: Incarnation,
    /// How long ago the probe was sent, on the clock of the node that sent it.
    pub age: Duration,
}

/// The response to a [`Heartbeat`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::exhaustive_enums, reason = "released as exhaustive")]
pub enum HeartbeatReply {
    /// The heartbeat was accepted.
    Counted {
        /// The renewed lease, if the leader can prove its leadership at the moment.
        grant: Option<LeaseGrant>,
        /// The updates about the transfers of other nodes.
        copies: CopyNews,
    },
    /// This node is not the leader.
    NotLeader,
    /// A newer process of the same node also sends heartbeats.
    Superseded,
    /// The node is no longer a member.
    Removed,
    /// The leader has not applied enough of the Raft log to know the node.
    Unknown,
}

/// A node's cursor in the progress reports that a leader has collected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiesSeen {
    /// The term of the leader. Every leader collects the reports from scratch.
    pub term: u64,
    /// The number of the last report that was read.
    pub seen: u64,
}

/// The progress reports that a leader forwards to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyNews {
    /// The node's cursor after these reports.
    pub upto: CopiesSeen,
    /// The reports.
    pub reports: Vec<CopyReport>,
}
