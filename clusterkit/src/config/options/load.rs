//! The options for measuring load, and for balancing by it.

use std::ops::RangeInclusive;
use std::time::Duration;

use clusterkit_core::load::Balancing;

use super::Options;

/// The limits of [`Options::load_interval`].
pub(super) const LOAD_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(20)..=Duration::from_secs(3_600);

/// # Balancing by load
impl Options {
    /// Sets how the cluster balances by load: a [`BalanceMode`](crate::load::BalanceMode), or all
    /// settings. Default: off.
    ///
    /// The cluster follows the option of its leader, until an operator
    /// [sets it at run time](crate::admin::Admin::set_balancing).
    pub fn balance(mut self, balancing: impl Into<Balancing>) -> Self {
        self.load.balancing = Some(balancing.into());
        self
    }

    /// Sets the time between two samples of the load. Default 15 s; 20 ms to 1 hour. The balancer
    /// decides after every 4 samples, based on the last 12 samples. After it has moved a partition,
    /// it leaves that partition in place for 40 samples.
    pub const fn load_interval(mut self, interval: Duration) -> Self {
        self.load.interval = interval;
        self
    }

    /// Sets whether this node keeps the first 64 bytes of its hottest keys, and shows them to
    /// callers who may read data. Default false: the node then shows only the partitions of these
    /// keys, and their shares of the load.
    pub const fn hot_key_names(mut self, on: bool) -> Self {
        self.load.hot_key_names = on;
        self
    }
}
