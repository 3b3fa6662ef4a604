//! Lets a layer above the node, such as `clusterkit-replica`, add metrics to `GET /metrics`.
//!
//! The node's own metrics are in `metrics.rs`.

use std::sync::PoisonError;

use clusterkit_http::metrics::Metric;

use crate::node::ClusterKit;

impl ClusterKit {
    /// Adds `metrics` to `GET /metrics`. Their names must differ from those of all other metrics.
    #[doc(hidden)]
    pub fn register_metrics(&self, metrics: impl IntoIterator<Item = Metric>) {
        let registered = self.inner().measured.registered.lock();
        let mut registered = registered.unwrap_or_else(PoisonError::into_inner);
        registered.extend(metrics);
    }
}
