//! [`Obstacle`]: why the balancer does nothing, or why a node stays hot.

use core::fmt;

use crate::id::PartitionId;

/// A reason why load is not moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// One key has more load than a node should have. The value is the key's partition.
    HotKey(PartitionId),
    /// This partition has more load than a node should have.
    HotPartition(PartitionId),
    /// Balancing is off.
    Off,
    /// An operator has paused balancing.
    Paused,
    /// The leader has too few samples, of the cluster or of this node.
    FewSamples,
    /// The cluster is carrying out a plan, or needs one.
    Plan,
    /// The cluster is in protected mode, because too many nodes are down.
    Protected,
    /// Each handover would wait until a slow node has applied it.
    SlowNode,
    /// The cluster has too little load.
    Idle,
    /// The node was not hot in enough samples.
    Recent,
    /// The next round moves load away from the node.
    NextRound,
    /// The node has used up its budget of handovers for one round.
    Budget,
    /// The partitions that would help were moved a short time ago.
    Resting,
    /// No other node can take over any of the node's partitions.
    NoInSyncReplica,
    /// A swap would help, but no disk has room for it.
    Disk,
    /// The cluster has too few partitions.
    FewPartitions,
    /// The other replicas of the node's partitions are on busy nodes.
    BusyReplicas,
}

impl Obstacle {
    /// Returns the name in documents.
    #[must_use]
    pub const fn code(self) -> &'static str {
        self.parts().0
    }

    const fn parts(self) -> (&'static str, &'static str) {
        match self {
            Self::HotKey(_) => (
                "hot_key",
                "has one key with more load than a node's share: only the application can divide \
                 it",
            ),
            Self::HotPartition(_) => (
                "hot_partition",
                "alone has more load than a node's share: only more partitions would divide it",
            ),
            Self::Off => (
                "off",
                "balancing is off: turn it on with `clusterkit balance primaries`",
            ),
            Self::Paused => (
                "paused",
                "balance is paused: resume it with `clusterkit resume balance`",
            ),
            Self::FewSamples => ("few_samples", "the leader is still collecting samples"),
            Self::Plan => ("plan", "the current moves must end first"),
            Self::Protected => ("protected", "too many nodes are down"),
            Self::SlowNode => ("slow_node", "each handover would wait for the slow node"),
            Self::Idle => ("idle", "the load is too low to be balanced"),
            Self::Recent => ("recent", "the load has not lasted long enough to be moved"),
            Self::NextRound => ("next_round", "the next round moves load to other nodes"),
            Self::Budget => (
                "budget",
                "the balancer moves its load to other nodes, over several rounds",
            ),
            Self::Resting => (
                "resting",
                "the partitions that would help were moved a short time ago",
            ),
            Self::NoInSyncReplica => (
                "no_in_sync_replica",
                "its partitions have no in-sync replica that could take over",
            ),
            Self::Disk => ("disk", "no other node has room for its replicas"),
            Self::FewPartitions => (
                "few_partitions",
                "the cluster has fewer than 10 partitions for each node",
            ),
            Self::BusyReplicas => ("busy_replicas", "any step would make another node as busy"),
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::HotKey(partition) | Self::HotPartition(partition) = self {
            write!(f, "partition {partition} ")?;
        }
        f.write_str(self.parts().1)
    }
}
