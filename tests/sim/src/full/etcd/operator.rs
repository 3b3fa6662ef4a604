//! The operator who recovers a cluster after a restore of etcd.

use clusterkit_http::api::v1::RecoveryRequest;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use clusterkit_sim::internal::Surroundings;

use super::site::Site;

impl Site {
    /// Does what `clusterkit recover` does, once all nodes run. A node that has not halted refuses
    /// the request.
    pub(super) fn order_recovery(&mut self, world: &Surroundings) {
        self.awaits_recovery
            .take_if(|generation| Some(*generation) < world.generation);
        let newest = world
            .nodes
            .iter()
            .flatten()
            .max_by_key(|node| node.log_view().applied);
        let newest = newest.filter(|_| self.awaits_recovery.is_some());
        let Some((newest, network)) = newest.zip(self.network.clone()) else {
            return;
        };
        let address = newest.address().to_owned();
        self.machine.also(async move {
            let http = HttpClient::over(network, ClientLimits::default());
            let request =
                HttpRequest::post("/v1/recovery").json_body(&RecoveryRequest::new(Vec::new()));
            // If the request fails, the next call of this method repeats it.
            drop(http.send(&address, request).await);
        });
    }
}
