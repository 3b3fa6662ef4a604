//! The pace and the deadlines of moves.

use std::time::Duration;

use super::Options;

/// # Moves
impl Options {
    /// Sets how long a node may be down before the cluster copies its partitions to other nodes.
    /// Default 5 min. Applies when the cluster is formed;
    /// [`Admin::configure`](crate::admin::Admin::configure) changes it later.
    pub fn repair_delay(mut self, delay: Duration) -> Self {
        self.requested.config.repair_delay_ms =
            Some(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        self
    }

    /// Sets the maximum number of partitions that move at once in the whole cluster. While copies
    /// take long, the leader moves fewer at once. Default 4,096; 1 to 65,536. Applies when the
    /// cluster is formed; [`Admin::configure`](crate::admin::Admin::configure) changes it later.
    pub fn moves_in_flight(mut self, partitions: u32) -> Self {
        self.requested.config.moves_in_flight = Some(partitions);
        self
    }

    /// Sets the maximum number of copies that one node receives at once. The same limit applies to
    /// the copies for which it is the source. Default 2,048; 1 to 65,536. Applies when the cluster
    /// is formed; [`Admin::configure`](crate::admin::Admin::configure) changes it later.
    pub fn moves_per_node(mut self, copies: u32) -> Self {
        self.requested.config.moves_per_node = Some(copies);
        self
    }

    /// Sets how long a node may take to copy a partition. After that, the leader cancels the move
    /// and retries later. If the application reports progress ([`Copying`](crate::hooks::Copying)),
    /// the deadline applies to the time without progress. Default 1 h; 1 s or more. Applies when
    /// the cluster is formed; [`Admin::configure`](crate::admin::Admin::configure) changes it
    /// later.
    pub fn copy_deadline(mut self, limit: Duration) -> Self {
        self.requested.config.copy_deadline_ms =
            Some(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
        self
    }

    /// Sets how long the cluster waits for a former member of a partition to delete its replica.
    /// Default 10 min; 1 s or more. Applies when the cluster is formed;
    /// [`Admin::configure`](crate::admin::Admin::configure) changes it later.
    pub fn cleanup_deadline(mut self, limit: Duration) -> Self {
        self.requested.config.cleanup_deadline_ms =
            Some(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
        self
    }

    /// Sets how long a primary may take to finish its work before a planned change of the primary:
    /// in a rebalance, a handover or a graceful shutdown. Default 10 s; with zero, roles change at
    /// once. Applies when the cluster is formed;
    /// [`Admin::configure`](crate::admin::Admin::configure) changes it later.
    pub fn handover_deadline(mut self, limit: Duration) -> Self {
        self.requested.config.handover_deadline_ms =
            Some(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX));
        self
    }
}
