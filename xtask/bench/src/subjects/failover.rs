//! The section `failover`: the time from `kill -9` until the surviving servers accept a write.
//!
//! Each kill has a new cluster. `kv` and etcd get the same probes, so no client's backoff is
//! measured.

use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use clusterkit_client::{Client, ReadFrom, Target};
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest};
use data_encoding::BASE64;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use xtask::harness::{Etcd, NodeArgs};

use super::writes::VALUE;
use crate::nodes::{self, Nodes};
use crate::programs::{Program, Programs};
use crate::row::{Outcome, Rounds, Row};

const PROBE_EVERY: Duration = Duration::from_millis(10);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    Follower,
    Leader,
    /// A follower that is the child of `clusterkit run`.
    Supervised,
}

/// The milliseconds from the kill to the first write and to the first read.
struct Recovery {
    write: f64,
    read: f64,
}

pub(crate) async fn rows(programs: &Programs, rounds: u8) -> Vec<Row> {
    let victims = [Victim::Follower, Victim::Leader, Victim::Supervised];
    let mut ours = [const { Rounds::new() }; 3];
    let mut etcd = Rounds::new();
    for _ in 0..rounds {
        for (victim, rounds) in victims.into_iter().zip(&mut ours) {
            rounds.run(Box::pin(of_kv(programs, victim))).await;
        }
        etcd.run(async { Ok(of_etcd(nodes::etcd()?).await?) }).await;
    }
    let row = |what: &str, figure| {
        let row = Row::new(format!("`kill -9` of {what}, ms"), figure);
        row.against("etcd's leader", etcd.median(|millis| *millis))
    };
    let read = ours[0].median(|recovery| recovery.read);
    let [follower, leader, supervised] =
        ours.map(|rounds| rounds.median(|recovery| recovery.write));
    vec![
        row("a follower to the first write", follower).at_most(0.85),
        row("the leader to the first write", leader).at_most(1.05),
        row(
            "a follower under `clusterkit run` to the first write",
            supervised,
        )
        .at_most(0.1),
        row("a follower to the first read from a replica", read).at_most(0.05),
    ]
}

async fn of_kv(programs: &Programs, victim: Victim) -> Outcome<Recovery> {
    let mut cluster = Nodes::prepare(programs.path(Program::Kv)?, NodeArgs::default(), 3)?;
    if victim == Victim::Supervised {
        cluster.run_under(programs.path(Program::Cli)?)?;
    }
    Ok(Box::pin(kill_node(Nodes::start_together(cluster).await?, victim)).await?)
}

async fn kill_node(mut nodes: Nodes, victim: Victim) -> anyhow::Result<Recovery> {
    let mut ids = nodes.cluster.up();
    let mut survivors = Vec::new();
    let is_victim = |id: &String| (*id == nodes.leader) == (victim == Victim::Leader);
    let id = ids.remove(ids.iter().position(is_victim).context("no such node")?);
    for survivor in &ids {
        survivors.push(nodes.cluster.member(survivor)?.kv_address());
    }
    let (client, keys) = nodes.keys_of(&id).await?;
    let key = keys.first();
    let key = key.with_context(|| format!("{id} is the primary of no key"))?;
    let write = || HttpRequest::post(format!("/kv/set?key={key}")).body(VALUE);
    let http = HttpClient::default();
    first_success(&survivors, write).await?;
    let role = read(&client, &http, key).await?;
    ensure!(role == "primary", "a {role} served a read before the kill");
    pause().await;
    nodes.check_unchanged().await?;

    let watch = Stopwatch::start();
    match victim {
        Victim::Supervised => nodes.cluster.kill_application(&id)?,
        Victim::Follower | Victim::Leader => nodes.cluster.kill(&id)?,
    }
    let (write, read) = tokio::try_join!(
        millis_until(first_success(&survivors, write), watch),
        millis_until(read(&client, &http, key), watch),
    )?;
    Ok(Recovery { write, read })
}

/// Reads `key` from its primary, or else from an in-sync replica. Returns the role of the node that
/// has served it.
async fn read(client: &Client, http: &HttpClient, key: &str) -> anyhow::Result<String> {
    let attempt = |target: Target| async move {
        let address = target.service("kv").unwrap_or_else(|| target.address());
        let request = HttpRequest::get(format!("/kv/get?key={key}&local=true"));
        let found: Result<Value, HttpError> = http.json(address, request).await;
        found
    };
    let call = client.call(key.as_bytes()).idempotent(true);
    let call = call.read_from(ReadFrom::PrimaryFirst);
    let found = call.deadline(FAILOVER_TIMEOUT).send(attempt).await?;
    ensure!(found["value"] == VALUE, "a read returned {found}");
    Ok(found["role"].as_str().unwrap_or_default().to_owned())
}

pub(super) async fn of_etcd(mut etcd: Etcd) -> anyhow::Result<f64> {
    let put = json!({"key": BASE64.encode(b"k"), "value": BASE64.encode(VALUE.as_bytes())});
    let write = || HttpRequest::post("/v3/kv/put").json_body(&put);
    let (leader, followers) = etcd.leader_and_followers()?;
    first_success(&followers, write).await?;
    pause().await;
    let watch = Stopwatch::start();
    etcd.kill(&leader)?;
    millis_until(first_success(&followers, write), watch).await
}

/// Lets the cluster become idle. The pause is random, so that it ends at any moment between two
/// heartbeats.
pub(super) async fn pause() {
    sleep(Duration::from_millis(fastrand::u64(300..400))).await;
}

pub(super) async fn millis_until<T>(
    event: impl Future<Output = anyhow::Result<T>>,
    watch: Stopwatch,
) -> anyhow::Result<f64> {
    event.await?;
    Ok(watch.elapsed().as_secs_f64() * 1e3)
}

/// Sends `request` to the `servers` in turn until one succeeds. No probe waits for an earlier one.
pub(super) async fn first_success(
    servers: &[String],
    request: impl Fn() -> HttpRequest,
) -> anyhow::Result<()> {
    let http = HttpClient::default();
    let mut probes = FuturesUnordered::new();
    let mut last_error = String::new();
    let mut servers = servers.iter().cycle();
    let mut ticks = interval(PROBE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let probing = async {
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    let probe = |server|
                        http.json::<Value>(server, request().timeout(PROBE_TIMEOUT));
                    probes.extend(servers.next().map(String::as_str).map(probe));
                }
                Some(response) = probes.next() => match response {
                    Ok(_) => return,
                    Err(error) => last_error = error.to_string(),
                },
            }
        }
    };
    let ended = timeout(FAILOVER_TIMEOUT, probing).await;
    ended.with_context(|| format!("no write succeeded in {FAILOVER_TIMEOUT:?}: {last_error}"))
}
