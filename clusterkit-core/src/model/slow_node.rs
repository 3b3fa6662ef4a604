//! [`SlowNode`]: the record of a node that is much slower than its peers. `slowness` finds such
//! nodes.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::RaftId;
use crate::time::UnixMillis;

/// The length of one round of measurement on a node.
pub const ROUND: Duration = Duration::from_secs(1);

/// The number of rounds for which a slow node must be fast again before it gets its roles back for
/// the first time.
const QUIET_ROUNDS: u32 = 5;

/// Each relapse doubles the time for which the node must be fast, at most this many times, which
/// gives about ten minutes.
const DOUBLINGS_MAX: u32 = 7;

/// What makes a node slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Resource {
    /// Its fsyncs take long.
    Disk,
    /// Its messages are delayed.
    Network,
    /// Its messages are lost.
    PacketLoss,
    /// Its threads are scheduled late.
    Cpu,
}

impl Resource {
    /// Returns the name in documents and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Network => "network",
            Self::PacketLoss => "packet_loss",
            Self::Cpu => "cpu",
        }
    }

    pub(crate) const fn symptom(self) -> &'static str {
        match self {
            Self::Disk => "its disk takes much longer for an fsync than those of its peers",
            Self::Network => "its network delays packets",
            Self::PacketLoss => "its network has packet loss",
            Self::Cpu => "it gets too little CPU",
        }
    }
}

/// The record of a node that is slow, or was so recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowNode {
    /// The node.
    pub node: RaftId,
    /// What makes it slow.
    pub resource: Resource,
    pub(crate) since: UnixMillis,
    /// When the node stopped being slow. `None` while it is slow.
    pub(crate) until: Option<UnixMillis>,
    /// How often the same resource of this node has turned slow again.
    pub(crate) relapses: u32,
}

impl SlowNode {
    /// Returns how long the node must be fast before it gets its roles back.
    pub(crate) fn quiet_time(&self) -> Duration {
        ROUND * (QUIET_ROUNDS << self.relapses.min(DOUBLINGS_MAX))
    }
}
