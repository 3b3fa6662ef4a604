//! Finds a node that is much slower than its peers.
//!
//! A node whose writes keep being delayed reports that to the leader. The leader then probes a group of three nodes: the
//! main suspect and two ordinary ones. In each round, the three ping each other, and time their own timers and fsyncs.
//! The reports only choose the group, so a slow node cannot blame others, and a cluster without delays sends nothing.
//!
//! `rule` compares the samples, and `outliers` decides over several rounds. `state/slow_nodes.rs` bypasses the node.

mod outliers;
mod rule;
#[cfg(test)]
mod tests;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::RaftId;
use crate::time::UnixMillis;

pub use outliers::OutlierDetector;

/// For how long a node measures in one round.
pub const ROUND: Duration = Duration::from_secs(1);

/// A shorter delay is never slow, however fast the peers are.
pub const DELAY_MIN: Duration = Duration::from_millis(20);

/// For so many rounds, a node must be fast before it returns for the first time.
const QUIET_ROUNDS: u32 = 5;

/// Each relapse doubles that time, up to about ten minutes.
const DOUBLINGS_MAX: u32 = 7;

/// The nodes that a round compares, sorted.
pub type ProbeGroup = [RaftId; 3];

/// The samples of those nodes of a group that have responded.
pub type GroupSamples = BTreeMap<RaftId, Sample>;

/// What one node has measured in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Sample {
    /// For each peer that has responded, how much longer each ping took than its distance explains.
    pub pings: BTreeMap<RaftId, Vec<Duration>>,
    /// How late each timer was, on the thread that responds to pings.
    pub stalls: Vec<Duration>,
    /// How long the writes of the WAL took. Empty for a store in memory.
    pub fsyncs: Vec<Duration>,
    /// The size of the application's messages that the node has sent and received.
    pub bytes: u64,
}

/// What makes a node slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Resource {
    Disk,
    Network,
    PacketLoss,
    Cpu,
}

impl Resource {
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
    pub node: RaftId,
    pub resource: Resource,
    pub(crate) since: UnixMillis,
    /// `None` while the node is slow.
    pub(crate) until: Option<UnixMillis>,
    /// How often the same resource of this node has turned slow again.
    pub(crate) relapses: u32,
}

impl SlowNode {
    /// Returns for how long the node must be fast before it returns.
    pub(crate) fn quiet_time(&self) -> Duration {
        ROUND * (QUIET_ROUNDS << self.relapses.min(DOUBLINGS_MAX))
    }
}
