//! Finds a node that is much slower than its peers.
//!
//! A node whose writes keep being delayed reports that to the leader. The leader then probes a
//! group of three nodes: the main suspect and two ordinary ones. In each round, the three ping each
//! other, and measure the delays of their own timers and fsyncs. The reports only select the group,
//! so a slow node cannot shift the blame to others, and a cluster without delays sends nothing.
//!
//! `rule` compares the samples, and `outliers` decides over several rounds.
//! `state/primaries/slow_nodes.rs` bypasses the node.

mod outliers;
mod rule;
#[cfg(test)]
mod tests;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::RaftId;

pub use crate::model::slow_node::{ROUND, Resource, SlowNode};
pub use outliers::OutlierDetector;

/// A delay shorter than this never counts as slow, however fast the peers are.
pub const DELAY_MIN: Duration = Duration::from_millis(20);

/// The nodes that a round compares, sorted.
pub type ProbeGroup = [RaftId; 3];

/// The samples of those nodes of a group that have responded.
pub type GroupSamples = BTreeMap<RaftId, Sample>;

/// What one node has measured in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Sample {
    /// For each peer that has responded, how much longer each ping took than the network distance
    /// to that peer explains.
    pub pings: BTreeMap<RaftId, Vec<Duration>>,
    /// How late each timer was, on the thread that responds to pings.
    pub stalls: Vec<Duration>,
    /// How long the writes of the WAL took. Empty for a store in memory.
    pub fsyncs: Vec<Duration>,
    /// The size of the application's messages that the node has sent and received.
    pub bytes: u64,
}
