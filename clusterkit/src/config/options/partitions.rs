//! The partitions of a cluster, and the share of one node.

use clusterkit_core::hash::HashAlgorithm;

use super::Options;

/// # Partitions and replicas
impl Options {
    /// Sets the number of partitions, 1 to 65,536. Default 256. A cluster with another number
    /// refuses the node.
    pub fn partitions(mut self, count: u32) -> Self {
        self.config.partition_count = count;
        self.fixed.partition_count = Some(count);
        self
    }

    /// Sets the number of replicas of each partition, including the primary: 1 to 7. Default 3.
    /// Applies when the cluster is formed; a node that joins uses the value of the cluster.
    /// [`Admin::set_replication_factor`](crate::admin::Admin::set_replication_factor) changes it
    /// later.
    pub fn replication_factor(mut self, factor: u32) -> Self {
        self.requested.config.replication_factor = Some(factor);
        self
    }

    /// Sets the minimum size of a partition's in-sync replica set (ISR), including the primary.
    /// Below it, repair starts without waiting for [`repair_delay`](Self::repair_delay), and
    /// `clusterkit-replica` rejects writes.
    ///
    /// With 2, every acknowledged write is on two disks. If a partition has fewer members than this
    /// minimum, it is enough that all of them are in sync. The default is 2 for an application with
    /// a [`store`](Self::store) and three or more replicas. Otherwise it is 1, with which a repair
    /// always waits for the delay. The value ranges from 1 to the replication factor. Applies when
    /// the cluster is formed; [`Admin::configure`](crate::admin::Admin::configure) changes it
    /// later.
    pub fn min_in_sync(mut self, copies: u32) -> Self {
        self.requested.config.min_in_sync = Some(copies);
        self
    }

    /// Sets the failure domain of this node, for example a rack. Default none. A member that has a
    /// zone keeps it: [`Admin::set_zone`](crate::admin::Admin::set_zone) changes it.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = zone.into();
        self
    }

    /// Sets the share of the data that this node holds relative to other nodes. Default 1.
    pub fn weight(mut self, weight: u32) -> Self {
        self.requested.weight = Some(weight);
        self
    }

    /// Sets the hash function that maps keys to partitions. Default [`HashAlgorithm::Xxh3_64`]. A
    /// cluster with another function refuses the node.
    pub fn hash(mut self, algorithm: HashAlgorithm) -> Self {
        self.config.hash.algorithm = algorithm;
        self.fixed.hash = Some(algorithm);
        self
    }

    /// Sets whether only the part of a key that is in braces chooses the partition: `{user:1}:cart`
    /// and `{user:1}:name` are then on the same nodes. Default false. Fixed for the life of the
    /// cluster; a cluster without key groups refuses the node. Clients of the Go library do not
    /// support key groups.
    pub fn key_groups(mut self, groups: bool) -> Self {
        self.config.hash.key_groups = groups;
        self
    }
}
