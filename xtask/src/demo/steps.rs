//! The steps of the demo, in order.
//!
//! `convergence` checks whether the cluster has recovered. The harness starts and kills processes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clusterkit_base::clock::Stopwatch;
use console::style;
use futures_util::{StreamExt, stream};
use xtask::harness::{Cluster, Mark, View};
use xtask::kv::Records;
use xtask::times::human;
use xtask::ui::{self, headline, say};
use xtask::{convergence, picture};

use super::Demo;

/// Timeout for the recovery after a step.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for one record, including a failover.
const RECORD_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of records that are written or read at the same time.
const IN_FLIGHT: usize = 16;
/// Number of writes that wait for the failover.
const PROBES: usize = 4;

impl Demo {
    /// Runs all steps.
    pub(super) async fn steps(&mut self) -> anyhow::Result<()> {
        let whole = Stopwatch::start();
        self.form().await?;
        self.load().await?;
        let killed = self.kill_leader().await?;
        self.bring_back(&killed).await?;
        self.stop_and_start("node-2").await?;
        self.add("node-4").await?;
        self.add("node-5").await?;
        self.reweigh("node-5", 2).await?;
        self.share_a_zone(&["node-1", "node-4"], "rack-a").await?;
        self.replicate(2).await?;
        self.replicate(3).await?;
        self.drain("node-2").await?;
        self.show(&self.cluster.newest_view().await?);
        self.cluster.check_no_panic()?;
        say(&format!("all steps took {}", human(whole.elapsed())));
        Ok(())
    }

    async fn form(&mut self) -> anyhow::Result<()> {
        headline("1. form: three processes at once");
        let ids = ["node-1", "node-2", "node-3"];
        for id in ids {
            self.cluster.add(id)?;
        }
        let seed = [self.cluster.member("node-1")?.address()];
        let watch = Stopwatch::start();
        self.cluster.start("node-1", &[])?;
        self.cluster.start("node-2", &seed)?;
        self.cluster.start("node-3", &seed)?;
        let ready = async |cluster: &Cluster, id: &str, nodes: u64| {
            let seen = cluster.readiness(id).await?;
            ensure!(
                seen.ready && seen.nodes >= nodes,
                "{id} is not ready: {seen:?}"
            );
            Ok(())
        };
        let wait = ui::spinner("waiting for the first node".to_owned());
        let condition = async |cluster: &Cluster| ready(cluster, "node-1", 1).await;
        self.cluster
            .wait_until("the first node to be ready", RECOVERY_TIMEOUT, condition)
            .await?;
        let first = watch.elapsed();
        wait.set_message("waiting for three nodes");
        let condition = async |cluster: &Cluster| {
            for id in ids {
                ready(cluster, id, 3).await?;
            }
            Ok(())
        };
        self.cluster
            .wait_until("three nodes to be ready", RECOVERY_TIMEOUT, condition)
            .await?;
        let three = watch.elapsed();
        wait.finish_and_clear();
        if let Ok(etcd) = self.cluster.etcd() {
            say(&format!("etcd    {}", etcd.urls()));
        }
        for member in self.cluster.members() {
            let pid = member.pid().unwrap_or_default();
            say(&format!(
                "{}  http://{}  kv on port {}  pid {pid}",
                member.id,
                member.address(),
                member.kv_port
            ));
        }
        self.note(format!(
            "first node ready after {}",
            style(human(first)).green()
        ));
        self.note(format!(
            "three nodes ready after {}",
            style(human(three)).green()
        ));
        let view = self.healed("three nodes with every replica").await?;
        self.records = Some(Records::connect(&self.cluster.seeds()).await?);
        self.show(&view);
        self.row("form three nodes", watch.elapsed(), None, 0);
        Ok(())
    }

    async fn load(&mut self) -> anyhow::Result<()> {
        let count = self.input.records.len();
        headline(&format!("2. load: {count} records, {}", self.input.origin));
        let watch = Stopwatch::start();
        let bar = ui::bar("writing", u64::try_from(count)?);
        let records = self.records()?;
        let mut writes = stream::iter(&self.input.records)
            .map(|(key, value)| records.put(key, value, RECORD_TIMEOUT))
            .buffer_unordered(IN_FLIGHT);
        while let Some(written) = writes.next().await {
            written?;
            bar.inc(1);
        }
        drop(writes);
        bar.finish_and_clear();
        let took = watch.elapsed();
        let rate = f64::from(u32::try_from(count)?) / took.as_secs_f64();
        say(&format!(
            "{count} records, {} kB in {} ({rate:.0}/s)",
            self.input.bytes() / 1000,
            human(took)
        ));
        let verified = self.verify().await?;
        self.row("load", took, None, verified);
        Ok(())
    }

    async fn kill_leader(&mut self) -> anyhow::Result<String> {
        let leader = self.cluster.leader().await?;
        headline(&format!("3. kill -9 {leader}, the leader"));
        let mark = self.cluster.mark().await?;
        let before = &mark.view;
        let most = before
            .nodes
            .keys()
            .map(|id| before.primaries_of(id))
            .max()
            .unwrap_or_default();
        say(&format!(
            "{leader} is the primary of {} of {} partitions (highest number of a node: {most})",
            before.primaries_of(&leader),
            before.partitions.len()
        ));
        let probes = self.keys_owned_by(&leader)?;
        let value = b"written after the kill".to_vec();
        let watch = Stopwatch::start();
        self.cluster.kill(&leader)?;
        let wait = ui::spinner("writing to partitions that lost their primary".to_owned());
        let records = self.records()?;
        let mut writes: stream::FuturesUnordered<_> = probes
            .iter()
            .map(|key| records.put(key, &value, RECOVERY_TIMEOUT))
            .collect();
        let mut first = None;
        while let Some(written) = writes.next().await {
            written?;
            first.get_or_insert_with(|| watch.elapsed());
        }
        let last = watch.elapsed();
        drop(writes);
        wait.finish_and_clear();
        let first = first.context("the leader is not the primary of any key")?;
        self.note(format!(
            "writes are accepted again {} after kill -9 of {leader} (all {} probed partitions \
             after {})",
            style(human(first)).green(),
            probes.len(),
            human(last)
        ));
        self.input
            .records
            .extend(probes.into_iter().map(|key| (key, value.clone())));
        let dead = leader.clone();
        let condition = async |cluster: &Cluster| {
            let views = cluster.views().await?;
            convergence::agreed(&views)?;
            views
                .values()
                .try_for_each(|view| convergence::served(view, &dead))
        };
        self.cluster
            .wait_until(
                "every partition to have a live primary",
                RECOVERY_TIMEOUT,
                condition,
            )
            .await?;
        let took = watch.elapsed();
        say(&format!("new leader: {}", self.cluster.leader().await?));
        let view = self.cluster.newest_view().await?;
        self.show(&view);
        let moved = self.moved(&mark, &view).await?;
        let verified = self.verify().await?;
        self.row(&format!("kill -9 {leader}"), took, Some(moved), verified);
        Ok(leader)
    }

    async fn bring_back(&mut self, id: &str) -> anyhow::Result<()> {
        headline(&format!("4. restart {id} on its disk"));
        let mark = self.cluster.mark().await?;
        let watch = Stopwatch::start();
        // The node that bootstrapped the cluster was started without seeds. It finds the cluster
        // through its disk.
        self.cluster.restart(id)?;
        let view = self.healed("the cluster to recover").await?;
        self.finish(&format!("restart {id}"), watch, &mark, &view)
            .await
    }

    /// Stops and starts a node, as a service manager does for a restart.
    async fn stop_and_start(&mut self, id: &str) -> anyhow::Result<()> {
        headline(&format!("{}. stop {id} and start it", self.rows.len() + 1));
        let mark = self.cluster.mark().await?;
        let watch = Stopwatch::start();
        self.cluster.stop(id, Duration::from_secs(10)).await?;
        say(&format!("{id} stopped within {}", human(watch.elapsed())));
        self.cluster.restart(id)?;
        let view = self.healed("the cluster to recover").await?;
        self.finish(&format!("stop and start {id}"), watch, &mark, &view)
            .await
    }

    async fn add(&mut self, id: &str) -> anyhow::Result<()> {
        headline(&format!("{}. add {id}", self.rows.len() + 1));
        let mark = self.cluster.mark().await?;
        let watch = Stopwatch::start();
        let seeds = self.cluster.seeds();
        self.cluster.add(id)?;
        self.cluster.start(id, &seeds)?;
        let view = self
            .healed("the new node to have its share of replicas")
            .await?;
        self.finish(&format!("add {id}"), watch, &mark, &view).await
    }

    async fn reweigh(&mut self, id: &str, weight: u32) -> anyhow::Result<()> {
        headline(&format!(
            "{}. set the weight of {id} to {weight}",
            self.rows.len() + 1
        ));
        let mark = self.cluster.mark().await?;
        let watch = Stopwatch::start();
        self.cluster.set_weight(id, weight).await?;
        let view = self
            .healed("the node to have its new share of replicas")
            .await?;
        self.finish(&format!("weight {weight} for {id}"), watch, &mark, &view)
            .await
    }

    /// Puts nodes into one zone. From then on no partition may have two replicas on them.
    async fn share_a_zone(&mut self, ids: &[&str], zone: &str) -> anyhow::Result<()> {
        let who = ids.join(" and ");
        headline(&format!("{}. put {who} into one zone", self.rows.len() + 1));
        let mark = self.cluster.mark().await?;
        let watch = Stopwatch::start();
        for id in ids {
            self.cluster.set_zone(id, zone).await?;
        }
        let known = async |cluster: &Cluster| {
            let view = cluster.newest_view().await?;
            for id in ids {
                let present = view.nodes.get(*id).map(|row| row.zone.as_str());
                ensure!(present == Some(zone), "{id} is in zone {present:?}");
            }
            Ok(())
        };
        self.cluster
            .wait_until("the zone to be known", RECOVERY_TIMEOUT, known)
            .await?;
        let view = self
            .healed("at most one replica of each partition in the zone")
            .await?;
        self.finish(&format!("zone {zone}"), watch, &mark, &view)
            .await
    }

    async fn replicate(&mut self, copies: usize) -> anyhow::Result<()> {
        headline(&format!(
            "{}. set the replication factor to {copies}",
            self.rows.len() + 1
        ));
        let mark = self.cluster.mark().await?;
        let watch = Stopwatch::start();
        self.cluster.set_replication_factor(copies).await?;
        let wanted = async |cluster: &Cluster| {
            let view = cluster.newest_view().await?;
            ensure!(
                view.replication_factor == copies,
                "the replication factor is {}",
                view.replication_factor
            );
            Ok(())
        };
        self.cluster
            .wait_until("the change to be known", RECOVERY_TIMEOUT, wanted)
            .await?;
        let view = self.healed("all replicas to be in place").await?;
        self.finish(&format!("{copies} replicas"), watch, &mark, &view)
            .await
    }

    async fn drain(&mut self, id: &str) -> anyhow::Result<()> {
        headline(&format!("{}. drain {id}", self.rows.len() + 1));
        let mark = self.cluster.mark().await?;
        let watch = Stopwatch::start();
        self.cluster.drain(id).await?;
        let wait = ui::spinner(format!("moving data away from {id}"));
        let condition = async |cluster: &Cluster| {
            let view = cluster.newest_view().await?;
            let holds = view.primaries_of(id) + view.replicas_of(id);
            ensure!(holds == 0, "{id} still has {holds} replicas");
            Ok(())
        };
        self.cluster
            .wait_until("the drained node to be empty", RECOVERY_TIMEOUT, condition)
            .await?;
        wait.finish_and_clear();
        say(&format!(
            "{id} has no replicas after {}",
            human(watch.elapsed())
        ));
        self.cluster.leave(id, RECOVERY_TIMEOUT).await?;
        let view = self.healed("the other nodes to have all replicas").await?;
        self.finish(&format!("drain {id}"), watch, &mark, &view)
            .await
    }

    /// Prints a line immediately, and once more below the table at the end.
    fn note(&mut self, text: String) {
        say(&text);
        self.notes.push(text);
    }

    /// Waits until every running node shows the same recovered cluster.
    async fn healed(&mut self, what: &str) -> anyhow::Result<View> {
        let bar = ui::bar("replicas in place", 0);
        let condition = async |cluster: &Cluster| {
            let views = cluster.views().await?;
            let up = cluster.up();
            if let Some(view) = views.values().next() {
                let (done, wanted) = convergence::replicas_in_place(view, &up);
                bar.set_length(u64::try_from(wanted)?);
                bar.set_position(u64::try_from(done)?);
            }
            convergence::healed(&views, &up)
        };
        self.cluster
            .wait_until(what, RECOVERY_TIMEOUT, condition)
            .await?;
        bar.finish_and_clear();
        self.cluster.newest_view().await
    }

    async fn finish(
        &mut self,
        step: &str,
        watch: Stopwatch,
        mark: &Mark,
        view: &View,
    ) -> anyhow::Result<()> {
        let took = watch.elapsed();
        say(&format!("recovered after {}", style(human(took)).green()));
        print!("{}", picture::balance(&mark.view, view, ui::is_terminal()));
        let moved = self.moved(mark, view).await?;
        let verified = self.verify().await?;
        self.row(step, took, Some(moved), verified);
        Ok(())
    }

    /// Prints the number of replicas copied and the minimum. Fails if the cluster copied more than
    /// necessary or cannot prove the minimum.
    async fn moved(&self, mark: &Mark, view: &View) -> anyhow::Result<(usize, usize)> {
        let movement = self.cluster.moved_since(mark).await?;
        let moved = movement.copied;
        let minimum = movement.minimum()?;
        say(&format!(
            "moved {}, minimum {minimum}{}",
            style(moved).green(),
            match movement.plans.len() {
                0 => " (no plan was made)",
                _ => " (proven by the certificate of the plan)",
            }
        ));
        convergence::moved_the_minimum(&mark.view, view, &movement)?;
        Ok((moved, minimum))
    }

    /// Reads every record and compares it byte for byte.
    async fn verify(&self) -> anyhow::Result<usize> {
        let count = self.input.records.len();
        let records = self.records()?;
        let bar = ui::bar("reading back", u64::try_from(count)?);
        let mut reads = stream::iter(&self.input.records)
            .map(async |(key, value)| (key, value, records.get(key, RECORD_TIMEOUT).await))
            .buffer_unordered(IN_FLIGHT);
        let mut verified = 0;
        let mut wrong = Vec::new();
        while let Some((key, value, read)) = reads.next().await {
            bar.inc(1);
            match read {
                Ok(Some(found)) if found == *value => verified += 1,
                Ok(Some(found)) => {
                    wrong.push(format!(
                        "{key}: {} bytes, expected {}",
                        found.len(),
                        value.len()
                    ));
                }
                Ok(None) => wrong.push(format!("{key}: lost")),
                Err(error) => wrong.push(format!("{key}: {error:#}")),
            }
        }
        bar.finish_and_clear();
        if !wrong.is_empty() {
            let shown = wrong.iter().take(5).cloned().collect::<Vec<_>>().join("; ");
            bail!("{} of {count} records are wrong: {shown}", wrong.len());
        }
        say(&format!(
            "{verified} of {count} records read back byte for byte"
        ));
        Ok(verified)
    }

    fn keys_owned_by(&self, node: &str) -> anyhow::Result<Vec<String>> {
        let records = self.records()?;
        let mut partitions = BTreeSet::new();
        let mut keys = Vec::new();
        for number in 0..100_000 {
            let key = format!("demo/after-the-kill-{number}");
            let (partition, primary) = records.locate(&key);
            if primary.as_deref() == Some(node) && partitions.insert(partition) {
                keys.push(key);
                if keys.len() == PROBES {
                    break;
                }
            }
        }
        Ok(keys)
    }
}
