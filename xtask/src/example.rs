//! `cargo xtask example`: runs one of three ways to replicate data, while a node fails and another
//! one joins.
//!
//! `sync`: the client writes to all replicas. `async`: the client writes to the primary, which
//! replicates the write after acknowledging it. `server-side`: the client sends to any node, and
//! the nodes do the rest. With the first two strategies the nodes run the example `copies`, and
//! with the last one they run `kv`.

#[path = "../../clusterkit-examples/src/bin/copies-client/client.rs"]
mod copies_client;

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use clusterkit_base::clock::{Stopwatch, wall};
use clusterkit_client::RoundRobinClient;
use clusterkit_client::http::{HttpClient, HttpError, HttpRequest};
use futures_util::StreamExt;
use futures_util::stream;
use serde_json::{Value, json};
use tokio::time::sleep;
use xtask::harness::{Cluster, NodeArgs, ProgramArgs};
use xtask::times::{human, percentile};
use xtask::{convergence, runtime, ui};

use self::copies_client::{CopiesClient, Mode};

/// Timeout for one message.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a write or a read is tried again.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a node may be down before its partitions are copied to other nodes. It is short, so
/// that the example can show the repair.
const REPAIR_DELAY: Duration = Duration::from_secs(2);
/// Timeout for a write or a read with all attempts, and for the cluster to recover.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A way to replicate data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Strategy {
    /// The client writes to all replicas, and waits for a quorum of them.
    Sync,
    /// The client writes to the primary, which replicates the write after acknowledging it.
    Async,
    /// The client sends to any node, and the nodes do the rest.
    ServerSide,
}

/// Options of `cargo xtask example`.
#[derive(Args)]
pub(crate) struct ExampleArgs {
    /// The way to replicate.
    strategy: Strategy,
    /// Number of nodes at the start.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u8).range(4..=10))]
    nodes: u8,
    /// Number of writes.
    #[arg(
        long,
        default_value_t = 1_000,
        value_parser = clap::value_parser!(u32).range(10..=1_000_000)
    )]
    operations: u32,
    /// Number of concurrent writes.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    writers: u16,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    program: ProgramArgs,
}

/// Runs the example.
pub(crate) fn run(args: &ExampleArgs) -> anyhow::Result<()> {
    let program = match args.strategy {
        Strategy::Sync | Strategy::Async => "copies",
        Strategy::ServerSide => "kv",
    };
    let binary = args.program.prepare_program(program)?;
    runtime::run(async {
        let mut cluster = Cluster::new(&binary, args.node_args)?;
        if args.strategy != Strategy::ServerSide {
            cluster.run_program(&binary);
        }
        let outcome = show(&mut cluster, args).await;
        if outcome.is_err() {
            ui::say(&format!("logs: {}", cluster.keep_directory().display()));
        }
        outcome
    })
}

async fn show(cluster: &mut Cluster, args: &ExampleArgs) -> anyhow::Result<()> {
    let ids: Vec<String> = (1..=args.nodes).map(|id| format!("node-{id}")).collect();
    ui::headline(&format!("{} nodes", ids.len()));
    let watch = Stopwatch::start();
    for id in &ids {
        cluster.add(id)?;
    }
    let seed = [cluster.member("node-1")?.address()];
    for id in &ids {
        cluster.start(id, if id == "node-1" { &[] } else { &seed })?;
    }
    healed(cluster).await?;
    ui::say(&format!("ready after {}", human(watch.elapsed())));
    cluster.set_repair_delay(REPAIR_DELAY).await?;

    let service = Service::connect(cluster, args.strategy).await?;
    let count = args.operations;
    ui::headline(&format!("{count} writes, {} at a time", args.writers));
    let killed = "node-2";
    let joins = format!("node-{}", ids.len() + 1);
    let phases = [
        "all nodes run".to_owned(),
        format!("after kill -9 of {killed}"),
        format!("after the start of {joins}"),
    ];
    let bar = ui::bar("writing", u64::from(count));
    let mut writes = stream::iter(0..count)
        .map(|number| service.write(number))
        .buffer_unordered(usize::from(args.writers));
    let mut figures: Vec<(Duration, Vec<Duration>)> = Vec::new();
    for (index, phase) in phases.iter().enumerate() {
        let watch = Stopwatch::start();
        let until = usize::try_from(count)? * (index + 1) / phases.len();
        let mut took = Vec::new();
        let before: usize = figures.iter().map(|(_, took)| took.len()).sum();
        while before + took.len() < until {
            took.push(writes.next().await.context("too few writes")??);
            bar.inc(1);
        }
        figures.push((watch.elapsed(), took));
        match index {
            0 => cluster.kill(killed)?,
            1 => {
                cluster.add(&joins)?;
                cluster.start(&joins, &seed)?;
            }
            _ => {}
        }
        bar.println(format!("  {until} writes: {phase}"));
    }
    drop(writes);
    bar.finish_and_clear();
    healed(cluster).await?;

    let bar = ui::bar("reading", u64::from(count));
    let mut reads = stream::iter(0..count)
        .map(|number| service.has(number))
        .buffer_unordered(usize::from(args.writers));
    let mut found = 0;
    while let Some(has) = reads.next().await {
        found += u32::from(has?);
        bar.inc(1);
    }
    bar.finish_and_clear();
    print!("{}", table(&phases, &figures));
    ui::say(&format!("records verified: {found} of {count}"));
    if args.strategy == Strategy::Async {
        // The killed node may have acknowledged writes that it had not replicated yet.
        ui::say("`async` may lose the last writes of a node that fails");
        ensure!(found >= count - count / 10, "too many records are lost");
    } else {
        ensure!(
            found == count,
            "{} acknowledged records are lost",
            count - found
        );
    }
    cluster.check_no_panic()
}

/// Waits until all running nodes agree, and every partition is fully replicated.
async fn healed(cluster: &mut Cluster) -> anyhow::Result<()> {
    let condition =
        async |cluster: &Cluster| convergence::healed(&cluster.views().await?, &cluster.up());
    let waiting = ui::spinner("waiting for all replicas".to_owned());
    cluster
        .wait_until("all replicas", TIMEOUT, condition)
        .await?;
    waiting.finish_and_clear();
    Ok(())
}

fn table(phases: &[String], figures: &[(Duration, Vec<Duration>)]) -> String {
    let header = ["", "writes", "per second", "p50", "p99", "max"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    for (phase, (whole, took)) in phases.iter().zip(figures) {
        let count = u32::try_from(took.len()).unwrap_or(u32::MAX);
        let rate = f64::from(count) / whole.as_secs_f64();
        let mut row = vec![phase.clone(), count.to_string(), format!("{rate:.0}")];
        row.extend([50, 99, 100].map(|percent| percentile(took, percent).map_or_default(human)));
        rows.push(row);
    }
    ui::table(&rows)
}

/// A client of the running service.
enum Service {
    /// A client of `copies`.
    Copies(CopiesClient),
    /// A client of `kv`.
    Any {
        client: RoundRobinClient,
        http: HttpClient,
    },
}

impl Service {
    async fn connect(cluster: &Cluster, strategy: Strategy) -> anyhow::Result<Self> {
        let http = HttpClient::default();
        if strategy == Strategy::ServerSide {
            let addresses = cluster.members().map(|member| member.kv_address());
            let client = RoundRobinClient::new(addresses)?;
            return Ok(Self::Any { client, http });
        }
        let mode = if strategy == Strategy::Sync {
            Mode::Majority
        } else {
            Mode::Primary
        };
        Ok(Self::Copies(
            CopiesClient::connect(cluster.seeds(), mode, 1).await?,
        ))
    }

    /// Writes record `number`, and returns how long that took.
    async fn write(&self, number: u32) -> anyhow::Result<Duration> {
        let watch = Stopwatch::start();
        while let Err(error) = self.try_write(number).await {
            if watch.elapsed() > TIMEOUT {
                return Err(error.context(format!("cannot write record {number}")));
            }
            sleep(PAUSE).await;
        }
        Ok(watch.elapsed())
    }

    /// Returns whether record `number` has its value.
    async fn has(&self, number: u32) -> anyhow::Result<bool> {
        let watch = Stopwatch::start();
        loop {
            match self.read(number).await {
                Ok(found) => return Ok(found == Some(value(number))),
                Err(error) if watch.elapsed() > TIMEOUT => {
                    return Err(error.context(format!("cannot read record {number}")));
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    async fn try_write(&self, number: u32) -> anyhow::Result<()> {
        let key = key(number);
        let value = value(number);
        match self {
            Self::Copies(client) => client.write(&key, value, wall()).await,
            Self::Any { client, http } => {
                let document = json!({"key": key, "value": value});
                let send = client.send(|address| {
                    let request = HttpRequest::post("/kv/set").json_body(&document);
                    async move {
                        let response = http
                            .send(&address, request.timeout(ATTEMPT_TIMEOUT))
                            .await?;
                        response.require_success(&address).map(drop)
                    }
                });
                Ok(send.await?)
            }
        }
    }

    async fn read(&self, number: u32) -> anyhow::Result<Option<String>> {
        let key = key(number);
        match self {
            Self::Copies(client) => client.read(&key).await,
            Self::Any { client, http } => {
                let path = format!("/kv/get?key={key}");
                let send = client.send(|address| {
                    let request = HttpRequest::get(path.clone()).timeout(ATTEMPT_TIMEOUT);
                    async move {
                        let response = http.send(&address, request).await?;
                        if response.status() == 404 {
                            return Ok(None);
                        }
                        let document: Value = response.require_success(&address)?.json(&address)?;
                        Ok::<_, HttpError>(document["value"].as_str().map(str::to_owned))
                    }
                });
                Ok(send.await?)
            }
        }
    }
}

fn key(number: u32) -> String {
    format!("record-{number}")
}

fn value(number: u32) -> String {
    format!("the value of record {number}")
}
