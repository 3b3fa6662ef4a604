//! [`ClusterKit::client`]: a client that follows the topology of this node.

use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_client::{Client, ClientBuilder, SourceError, TopologyFeed, TopologySource};
use clusterkit_core::id::Epoch;
use clusterkit_core::topology::Topology;
use clusterkit_http::client::{ClientLimits, HttpClient};

use crate::node::ClusterKit;

impl ClusterKit {
    /// Returns a client for the application's services on all nodes. It sends each call to the node
    /// that serves the key, and retries where that is safe. It takes the topology from this node,
    /// without requests.
    ///
    /// The client keeps a handle of this node. Its [typed calls](clusterkit_client::typed) and its
    /// [HTTP client](Client::http) have the identity of this node, so they need no token.
    ///
    /// # Examples
    /// ```
    /// # use clusterkit::{ClusterKit, Options};
    /// use clusterkit::client::http::HttpError;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    /// let ck = ClusterKit::start(options).await?;
    /// let client = ck.client().connect().await?;
    /// let call = client.call(b"user:123");
    /// let owner = call.send(async |node| Ok::<_, HttpError>(node.id().clone()));
    /// assert_eq!(owner.await?, *ck.node_id());
    /// # ck.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn client(&self) -> ClientBuilder {
        let network = Arc::clone(&self.inner.settings.environment.network);
        Client::builder([self.address()])
            .source(OfNode(self.clone()))
            .http(HttpClient::over(network, ClientLimits::default()))
    }
}

#[derive(Debug)]
struct OfNode(ClusterKit);

#[async_trait]
impl TopologySource for OfNode {
    async fn fetch(
        &self,
        _address: &str,
        known: Option<&Arc<Topology>>,
    ) -> Result<Option<Arc<Topology>>, SourceError> {
        let topology = self.0.topology();
        let is_known = known.is_some_and(|known| known.epoch() >= topology.epoch());
        Ok((!is_known).then_some(topology))
    }

    async fn watch(
        &self,
        _address: &str,
        base: Arc<Topology>,
    ) -> Result<Box<dyn TopologyFeed>, SourceError> {
        Ok(Box::new(Changes(self.0.clone(), base.epoch())))
    }
}

/// A feed of the node's topologies that are newer than an epoch.
struct Changes(ClusterKit, Epoch);

#[async_trait]
impl TopologyFeed for Changes {
    async fn next(&mut self) -> Result<Arc<Topology>, SourceError> {
        let topology = self.0.changed(self.1).await;
        self.1 = topology.epoch();
        Ok(topology)
    }
}
