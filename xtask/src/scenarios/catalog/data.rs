//! Scenarios with changed disks or addresses: a store is lost or old, a data directory is copied,
//! or every node gets a new address.

use std::time::Duration;

use anyhow::Context as _;

use super::{FAILOVER_TIMEOUT, Test};

impl Test {
    pub(super) async fn lose_one_store(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let victim = self.any()?;
        self.kill_all()?;
        self.cluster.lose_store(&victim)?;
        self.start_in_any_order().await
    }

    pub(super) async fn restore_old_store(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let victim = self.any()?;
        self.writer.finish().await?;
        let backup = self.cluster.back_up_store(&victim)?;
        // The backup has an older value for every key.
        let records = self.records.as_ref().context("no client")?;
        self.writer.write_again(records).await?;
        self.kill_all()?;
        self.cluster.restore_store(&victim, &backup)?;
        self.start_in_any_order().await?;
        self.healed("the nodes to compare their records").await?;
        self.write().await
    }

    pub(super) async fn all_new_addresses(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.end_all().await?;
        for id in &self.ids {
            self.cluster.readdress(id)?;
        }
        self.return_elsewhere().await
    }

    pub(super) async fn swap_addresses(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.end_all().await?;
        self.cluster.swap_addresses()?;
        self.return_elsewhere().await
    }

    pub(super) async fn copied_directory(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.mark().await?;
        let original = self.any()?;
        let copy = format!("{original}-copy");
        self.cluster.duplicate(&original, &copy)?;
        let seeds = self.cluster.seeds();
        self.note(&format!("a clone of {original} starts"));
        self.cluster.start(&copy, &seeds)?;
        self.cluster.refused(&copy, FAILOVER_TIMEOUT).await?;
        self.more_writes().await
    }

    fn kill_all(&mut self) -> anyhow::Result<()> {
        let ids = self.ids.iter();
        ids.into_iter().try_for_each(|id| self.cluster.kill(id))
    }

    /// Stops or kills every node. Also stops the client, which only knows the old addresses.
    async fn end_all(&mut self) -> anyhow::Result<()> {
        self.writer.finish().await?;
        if self.rng.bool() {
            return self.kill_all();
        }
        let timeout = Duration::from_secs(2);
        self.cluster.stop_together(&self.ids, timeout).await?;
        Ok(())
    }

    async fn return_elsewhere(&mut self) -> anyhow::Result<()> {
        let seeds = self.addresses(&self.ids)?;
        for id in &self.ids {
            self.cluster.set_seeds(id, &seeds)?;
        }
        self.start_in_any_order().await?;
        self.healed("the nodes to find each other").await?;
        self.write().await
    }
}
