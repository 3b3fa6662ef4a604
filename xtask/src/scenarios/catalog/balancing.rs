//! The scenarios in which all hot keys begin on one node, and the cluster balances them.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use xtask::harness::{Browser, Cluster};
use xtask::kv::Records;
use xtask::skew::{self, Skew};

use super::{RECOVERY_TIMEOUT, Test};

impl Test {
    /// Forms the cluster, and starts the load. Returns the load and the id of the hot node.
    async fn form_skewed(&mut self) -> anyhow::Result<(Skew, String)> {
        self.cluster.set_for_all(&skew::OPTIONS)?;
        self.form_healthy(&self.ids.clone()).await?;
        let records = Records::connect(&self.cluster.seeds()).await?;
        let hot = self.any()?;
        Ok((Skew::start(&Arc::new(records), &hot), hot))
    }

    pub(super) async fn balancing(&mut self) -> anyhow::Result<()> {
        let (skew, hot) = self.form_skewed().await?;
        skew.balance(&mut self.cluster).await?;
        self.cluster.kill(&hot)?;
        self.failed_over(&hot).await?;
        self.cluster.restart(&hot)?;
        let has_returned = async |cluster: &Cluster| {
            ensure!(cluster.is_healthy(&hot).await?, "{hot} is not back");
            Ok(())
        };
        let waiting = self
            .cluster
            .wait_until("a healthy cluster", RECOVERY_TIMEOUT, has_returned);
        waiting.await?;
        skew.balance(&mut self.cluster).await?;
        let writes = skew.finish().await?;
        self.note(&format!("none of {writes} writes has failed or is lost"));
        Ok(())
    }

    pub(super) async fn dashboard_load(&mut self) -> anyhow::Result<()> {
        let (skew, hot) = self.form_skewed().await?;
        let url = format!("http://{}/ui/", self.cluster.member(&hot)?.address());
        let browser = Browser::open(self.cluster.directory(), &url).await?;
        let looked = self.look_at_load(&browser, &skew, &hot).await;
        browser.close().await?;
        looked.and(skew.finish().await.map(drop))
    }

    async fn look_at_load(
        &mut self,
        browser: &Browser,
        skew: &Skew,
        hot: &str,
    ) -> anyhow::Result<()> {
        self.shows(browser, "#load-text", &format!("{hot} is hot"), "hot")
            .await?;
        self.shows(browser, "#load-text", "balancing is off", "hot")
            .await?;
        self.shows(browser, "#hottest", "“tenant-", "hot").await?;
        self.cluster.set_balancing("primaries").await?;
        let is_halved = async |cluster: &Cluster| {
            let imbalance = skew.imbalance(cluster.up().len());
            ensure!(imbalance < 3.0, "the imbalance is {imbalance:.2}");
            Ok(())
        };
        let waiting = self
            .cluster
            .wait_until("three rounds", RECOVERY_TIMEOUT, is_halved);
        waiting.await?;
        self.shows(browser, "#hottest ol", &format!("{hot} →"), "balancing")
            .await?;
        skew.balance(&mut self.cluster).await?;
        self.shows(browser, "#load-text", "No node is hot", "load-balanced")
            .await?;
        browser
            .run("document.querySelector('#hottest ol button').click()", &[])
            .await?;
        self.shows(browser, "#details", "had a load of", "step")
            .await?;
        browser.emulate_phone().await?;
        self.shows(browser, "#balancing", "primaries", "load-telephone")
            .await?;
        let (width, _) = browser.look().await.context("no width")?;
        ensure!(width <= 390, "the page is {width} px wide");
        Ok(())
    }
}
