//! Lets a layer above the node, such as `clusterkit-replica`, add metrics to `GET /metrics`. `measured.rs` has those of the
//! node itself.

use std::sync::PoisonError;

pub use clusterkit_http::Durations;
pub use clusterkit_http::metrics::{Counters, Gauges};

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
