//! Scenarios without a fault, but with a high load.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use clusterkit_base::clock::Stopwatch;
use xtask::harness::{Burners, Cluster, HOOK_LOG_FILTER};

use super::{RECOVERY_TIMEOUT, Test};

/// Number of threads that compute beside the cluster, and their duration.
const BUSY_THREADS: usize = 14;
const BUSY_FOR: Duration = Duration::from_secs(30);

impl Test {
    pub(super) async fn busy_machine(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let mark = self.cluster.mark().await?;
        self.note("all cores are busy");
        let busy = Burners::start(BUSY_THREADS);
        tokio::time::sleep(BUSY_FOR).await;
        drop(busy);
        self.healed("the cluster to be fully replicated").await?;
        self.cluster.no_node_left_since(&mark, None).await
    }

    pub(super) async fn many_partitions(&mut self) -> anyhow::Result<()> {
        for id in &self.ids {
            self.cluster.set_option(id, "RUST_LOG", HOOK_LOG_FILTER)?;
            self.cluster
                .set_option(id, "CLUSTERKIT_PARTITIONS", "16384")?;
        }
        let watch = Stopwatch::start();
        self.form_healthy(&self.ids.clone()).await?;
        self.measured("settled in", watch.elapsed());
        self.every_hook_called().await?;
        self.write().await
    }

    /// Waits until the hooks of every node were called for each partition of which it has a
    /// replica.
    pub(super) async fn every_hook_called(&mut self) -> anyhow::Result<()> {
        let view = self.cluster.newest_view().await?;
        let ids = self.ids.clone();
        // The view shows the replicas before the hooks of the application are called.
        let condition = async |cluster: &Cluster| {
            for id in &ids {
                let told = cluster.member(id)?.partitions_with_hooks()?;
                let held = view.partitions.iter().enumerate();
                let held = held.filter(|(_, row)| row.holders().any(|holder| holder == id));
                let held: BTreeSet<usize> = held.map(|(partition, _)| partition).collect();
                let missed = held.difference(&told).count();
                ensure!(
                    missed == 0,
                    "no hook of {id} was called for {missed} of {} partitions of which it has a \
                     replica",
                    held.len()
                );
            }
            Ok(())
        };
        self.cluster
            .wait_until("the hook of every partition", RECOVERY_TIMEOUT, condition)
            .await?;
        Ok(())
    }
}
