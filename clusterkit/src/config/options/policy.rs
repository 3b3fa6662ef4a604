//! The options for the write policy of a new cluster: see the manual's page "Slow nodes and several
//! regions".

use clusterkit_core::config::AckMode;
use clusterkit_core::text::clean;

use super::Options;

/// # Write policy
impl Options {
    /// Sets which acknowledgements the writes of `clusterkit-replica` wait for in a new cluster.
    /// Default [`AckMode::All`]. [`Admin::set_write_policy`](crate::admin::Admin::set_write_policy)
    /// changes this in a running cluster.
    pub const fn ack(mut self, mode: AckMode) -> Self {
        self.requested.policy.ack = Some(mode);
        self
    }

    /// Sets whether a new cluster of `clusterkit-replica` bypasses a node that is much slower than
    /// its peers. Default `true`.
    /// [`Admin::set_write_policy`](crate::admin::Admin::set_write_policy) changes this in a running
    /// cluster.
    pub const fn bypass_slow_nodes(mut self, bypass: bool) -> Self {
        self.requested.policy.bypass_slow_nodes = Some(bypass);
        self
    }

    /// Makes a new cluster keep each primary in the first of these zones that has an in-sync
    /// replica. Default: none. [`Admin::set_write_policy`](crate::admin::Admin::set_write_policy)
    /// changes this in a running cluster.
    pub fn primary_zones(mut self, zones: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let zones = zones
            .into_iter()
            .map(|zone| clean(zone.as_ref()).to_owned());
        self.requested.policy.primary_zones = Some(zones.collect());
        self
    }
}
