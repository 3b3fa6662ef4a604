//! A cluster of [`Replica`]s in one process, for the integration tests of an application: see
//! [`TestCluster::start_application`], and the manual's page "Test your application" for an example.

mod upgrade;

use async_trait::async_trait;
use clusterkit::ClusterKit;
pub use clusterkit::testing::{Application, ApplicationCluster, TestCluster};

pub use self::upgrade::check_upgrade;
use crate::replica::Replica;
use crate::store::Store;

#[async_trait]
impl<S: Store> Application for Replica<S> {
    fn node(&self) -> &ClusterKit {
        self.cluster()
    }

    async fn shutdown(&self) {
        Self::shutdown(self).await;
    }
}
