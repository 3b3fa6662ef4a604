//! The scenario for request ids and the change feed: a counter and its events stay exact while
//! nodes fail and move.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clusterkit_client::Client;
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest};
use serde_json::Value;
use tokio::task::JoinSet;
use xtask::harness::Cluster;

use super::{RECOVERY_TIMEOUT, Test};

const KILLS: usize = 10;
const COUNTERS: usize = 8;

/// The load on the counters.
struct Load {
    client: Client,
    http: HttpClient,
    is_over: AtomicBool,
    /// For each counter, the last value that its writer has received. `seen` has the last value in
    /// the feed.
    written: [AtomicU64; COUNTERS],
    seen: [AtomicU64; COUNTERS],
}

impl Load {
    /// Increments one counter. Each call must succeed, and add exactly 1.
    async fn count(self: Arc<Self>, counter: usize) -> anyhow::Result<()> {
        let key = format!("counter-{counter}");
        while !self.is_over.load(Ordering::Relaxed) {
            let call = self.client.call(key.as_bytes()).service("kv");
            let call = call.deduplicated().deadline(RECOVERY_TIMEOUT);
            let request = HttpRequest::post(format!("/kv/incr?key={key}"));
            let response = call.send_http(&self.http, request).await?;
            let value = &serde_json::from_slice::<Value>(response.body())?["value"];
            let calls = self.written[counter].fetch_add(1, Ordering::Relaxed) + 1;
            ensure!(*value == calls, "`{key}` is {value} after {calls} calls");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Follows the feed, and continues on the next node whenever a stream ends. The feed must have
    /// every value exactly once.
    async fn watch(self: Arc<Self>, mut last_id: String) -> anyhow::Result<()> {
        for turn in 0.. {
            let topology = self.client.topology();
            let node = topology.nodes().iter().cycle().nth(turn);
            let address = node
                .and_then(|node| node.service("kv"))
                .context("no node")?;
            let request = HttpRequest::get("/kv/watch?prefix=counter-");
            let request = request.header("last-event-id", &last_id);
            let mut events = match self.http.events(address, request, RECOVERY_TIMEOUT).await {
                Err(
                    error @ HttpError::Status {
                        status: 400..500, ..
                    },
                ) => return Err(error.into()),
                events => events.ok(),
            };
            while let Some(events) = &mut events
                && let Ok(Some(event)) = events.next().await
            {
                let (counter, value) = read_event(&event.data).context("a malformed event")?;
                let before = self.seen[counter].swap(value, Ordering::Relaxed);
                ensure!(value == before + 1, "{} follows {before}", event.data);
                last_id = event.id.context("an event has no id")?;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Returns the id of an event that precedes all increments.
    async fn first_id(&self, address: &str) -> anyhow::Result<String> {
        let request = HttpRequest::get("/kv/watch?prefix=start");
        let mut events = self.http.events(address, request, RECOVERY_TIMEOUT).await?;
        let request = HttpRequest::post("/kv/set?key=start");
        self.http.send(address, request).await?;
        let event = events.next().await?;
        event
            .and_then(|event| event.id)
            .context("the stream has ended")
    }
}

fn read_event(data: &str) -> Option<(usize, u64)> {
    let event: Value = serde_json::from_str(data).ok()?;
    let counter = event["key"].as_str()?.strip_prefix("counter-")?;
    Some((
        counter.parse().ok()?,
        event["value"].as_str()?.parse().ok()?,
    ))
}

fn total(counters: &[AtomicU64]) -> u64 {
    counters
        .iter()
        .map(|counter| counter.load(Ordering::Relaxed))
        .sum()
}

impl Test {
    pub(super) async fn exactly_once(&mut self) -> anyhow::Result<()> {
        let ids = self.ids.clone();
        let (late, first) = ids.split_last().context("no node")?;
        self.form_of(first).await?;
        let load = Arc::new(Load {
            client: Client::connect(self.cluster.seeds()).await?,
            http: HttpClient::default(),
            is_over: AtomicBool::new(false),
            written: Default::default(),
            seen: Default::default(),
        });
        let address = self.cluster.member(&first[0])?.kv_address();
        let mut writers = JoinSet::new();
        let mut watcher = JoinSet::new();
        watcher.spawn(Arc::clone(&load).watch(load.first_id(&address).await?));
        for counter in 0..COUNTERS {
            writers.spawn(Arc::clone(&load).count(counter));
        }
        for kill in 0..KILLS {
            if kill == KILLS / 2 {
                let seeds = self.cluster.seeds();
                self.cluster.start(late, &seeds)?;
                self.healed(&format!("{late} to join")).await?;
            }
            let victim = self.rng.choice(self.cluster.up()).context("no node")?;
            self.cluster.kill(&victim)?;
            self.failed_over(&victim).await?;
            self.cluster.restart(&victim)?;
            self.healed(&format!("{victim} to return")).await?;
        }
        self.drain_one().await?;
        load.is_over.store(true, Ordering::Relaxed);
        while let Some(ended) = writers.join_next().await {
            ended??;
        }
        let written = total(&load.written);
        let has_all = async |_: &Cluster| {
            let seen = total(&load.seen);
            ensure!(
                seen == written,
                "the feed has {seen} of {written} increments"
            );
            Ok(())
        };
        let caught_up = self
            .cluster
            .wait_until("the feed", RECOVERY_TIMEOUT, has_all);
        tokio::select! {
            caught_up = caught_up => drop(caught_up?),
            Some(ended) = watcher.join_next() => ended??,
        }
        self.note(&format!("{written} increments were counted and seen once"));
        Ok(())
    }
}
