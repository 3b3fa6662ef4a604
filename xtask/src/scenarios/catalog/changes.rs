//! Scenarios in which an operator changes the cluster: nodes join or leave, or get another weight
//! or zone.

use anyhow::ensure;
use xtask::harness::Cluster;

use super::{RECOVERY_TIMEOUT, Test};

impl Test {
    pub(super) async fn join_one_by_one(&mut self) -> anyhow::Result<()> {
        self.first_node().await?;
        for id in self.ids.clone().iter().skip(1) {
            let seeds = self.cluster.seeds();
            self.mark().await?;
            self.cluster.start(id, &seeds)?;
            self.healed(&format!("{id} to have its share of replicas"))
                .await?;
            self.moved_the_minimum().await?;
        }
        Ok(())
    }

    pub(super) async fn join_all_at_once(&mut self) -> anyhow::Result<()> {
        self.first_node().await?;
        let seeds = self.cluster.seeds();
        for id in self.ids.clone().iter().skip(1) {
            self.cluster.start(id, &seeds)?;
        }
        Ok(())
    }

    pub(super) async fn drain(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        self.drain_one().await
    }

    pub(super) async fn drain_one(&mut self) -> anyhow::Result<()> {
        let victim = self.any()?;
        self.mark().await?;
        self.cluster.drain(&victim).await?;
        self.note(&format!("draining {victim}"));
        let condition = async |cluster: &Cluster| {
            let view = cluster.newest_view().await?;
            let holds = view.primaries_of(&victim) + view.replicas_of(&victim);
            ensure!(holds == 0, "{victim} still has {holds} replicas");
            Ok(())
        };
        self.cluster
            .wait_until("the drained node to be empty", RECOVERY_TIMEOUT, condition)
            .await?;
        self.more_writes().await?;
        self.cluster.leave(&victim, RECOVERY_TIMEOUT).await?;
        Ok(())
    }

    pub(super) async fn leave(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let victim = self.any()?;
        self.mark().await?;
        self.note(&format!("{victim} leaves"));
        self.cluster.leave(&victim, RECOVERY_TIMEOUT).await?;
        let view = self.cluster.newest_view().await?;
        ensure!(
            !view.nodes.contains_key(&victim),
            "{victim} has left, but is still a member"
        );
        Ok(())
    }

    pub(super) async fn weight(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let node = self.any()?;
        for weight in [3, 1] {
            self.mark().await?;
            self.cluster.set_weight(&node, weight).await?;
            let condition = async |cluster: &Cluster| {
                let row = cluster.newest_view().await?.nodes.remove(&node);
                let present = row.map_or(0, |row| row.weight);
                ensure!(present == weight, "{node} has weight {present}");
                Ok(())
            };
            self.rebalanced(
                &format!("{node} to have its share for weight {weight}"),
                condition,
            )
            .await?;
        }
        Ok(())
    }

    /// Each change of a zone is a separate event, and the cluster rebalances after each.
    pub(super) async fn zones(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        let chosen: Vec<String> = self.ids.iter().step_by(3).cloned().collect();
        for (zone, node) in ["north", "south"]
            .iter()
            .flat_map(|zone| chosen.iter().map(move |node| (zone, node)))
        {
            self.mark().await?;
            self.cluster.set_zone(node, zone).await?;
            let condition = async |cluster: &Cluster| {
                let row = cluster.newest_view().await?.nodes.remove(node);
                let present = row.map(|row| row.zone).unwrap_or_default();
                ensure!(present == *zone, "{node} is in zone `{present}`");
                Ok(())
            };
            self.rebalanced(&format!("{node} to be in zone {zone}"), condition)
                .await?;
        }
        Ok(())
    }

    pub(super) async fn replication_factor(&mut self) -> anyhow::Result<()> {
        self.form().await?;
        for copies in [2, 4, 3] {
            self.mark().await?;
            self.cluster.set_replication_factor(copies).await?;
            let condition = async |cluster: &Cluster| {
                let wanted = cluster.newest_view().await?.replication_factor;
                ensure!(wanted == copies, "the replication factor is {wanted}");
                Ok(())
            };
            self.rebalanced(&format!("{copies} replicas of every partition"), condition)
                .await?;
        }
        Ok(())
    }

    /// Waits until a change is visible and carried out, and checks that the cluster copied only the
    /// minimum number of replicas.
    pub(super) async fn rebalanced<F>(&mut self, what: &str, known: F) -> anyhow::Result<()>
    where
        F: AsyncFnMut(&Cluster) -> anyhow::Result<()>,
    {
        self.cluster
            .wait_until(what, RECOVERY_TIMEOUT, known)
            .await?;
        self.healed(what).await?;
        self.more_writes().await?;
        self.moved_the_minimum().await
    }
}
