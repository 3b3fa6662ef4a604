//! The operator who recovers a cluster after a restore of etcd.

use std::sync::Arc;

use clusterkit_core::state::ClusterState;
use clusterkit_http::api::v1::RecoveryRequest;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};

use crate::full::world::World;

impl World {
    /// Does what `clusterkit recover` does, once all nodes run. A node that has not halted refuses it.
    pub(super) fn order_recovery(&mut self) {
        let Some(site) = &mut self.etcd else { return };
        let generation = self.oracle.newest().map(ClusterState::generation);
        site.awaits_recovery.take_if(|it| Some(*it) < generation);
        let nodes = self.nodes.iter().filter(|it| !it.retired);
        let nodes: Option<Vec<_>> = nodes.map(|it| it.probe.cluster()).collect();
        let newest = nodes
            .into_iter()
            .flatten()
            .max_by_key(|it| it.log_view().applied);
        let newest = newest.filter(|_| site.awaits_recovery.is_some());
        let Some((newest, network)) = newest.zip(site.network.clone()) else {
            return;
        };
        let address = newest.address().to_owned();
        site.machine.also(async move {
            let http = HttpClient::over(Arc::new(network), ClientLimits::default());
            let request =
                HttpRequest::post("/v1/recovery").json_body(&RecoveryRequest::new(Vec::new()));
            // The next look repeats it.
            drop(http.send(&address, request).await);
        });
    }
}
