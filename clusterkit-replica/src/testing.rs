//! A cluster of [`Replica`]s in one process, for the integration tests of an application: see
//! [`TestCluster::start_application`], and the manual's page "Test your application" for an
//! example.

mod upgrade;

use std::time::Duration;

use async_trait::async_trait;
use clusterkit::ClusterKit;
pub use clusterkit::testing::{Application, ApplicationCluster, TestCluster};
use futures_util::future::join_all;

pub use self::upgrade::check_upgrade;
use crate::protocol::condition::Flaw;
use crate::replica::Replica;
use crate::store::Store;

/// How long a test waits for the checks of a replica. They may never finish, because a follower may
/// be cut off or halted.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[async_trait]
impl<S: Store> Application for Replica<S> {
    fn node(&self) -> &ClusterKit {
        self.cluster()
    }

    async fn shutdown(&self) {
        Self::shutdown(self).await;
    }

    async fn finish_checks(&self) {
        let partitions = self.0.engine.partitions();
        let finishing = partitions.ids().map(|partition| {
            partitions.wait_for(partition, CHECK_TIMEOUT, |local| {
                let is_applying = local.awaits_apply || local.can_apply();
                let is_done = local.replica.is_idle() && !is_applying;
                (is_done && !local.condition().has(Flaw::Suspect)).then_some(())
            })
        });
        join_all(finishing).await;
    }
}
