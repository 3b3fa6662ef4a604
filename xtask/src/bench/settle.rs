//! `cargo xtask bench settle`: measures the time from the start of empty nodes until every
//! partition is fully replicated.
//!
//! All nodes start at once. With `--alone` the first node runs alone for a while, so its partitions
//! may have data that must be copied to the other nodes.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::failover::{check_health, load};
use super::figures::{millis, percentile, rounded};
use super::measured::Measured;
use crate::clock::Stopwatch;
use crate::harness::Cluster;
use crate::{runtime, ui};

/// Interval between two checks. Each check also costs the nodes time.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// Timeout for a cluster to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Options of `cargo xtask bench settle`.
#[derive(Args)]
pub(crate) struct SettleArgs {
    /// Number of clusters to form, one after another.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    runs: u16,
    /// Number of nodes in a cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Seconds for which the first node runs alone. The time is then measured from the start of the
    /// others.
    #[arg(long, default_value_t = 0)]
    alone: u16,
    #[command(flatten)]
    measured: Measured,
}

/// Runs the bench.
pub(crate) fn run(args: &SettleArgs) -> anyhow::Result<()> {
    let binary = args.measured.prepare()?;
    let partitions = args.measured.node_args.partitions;
    let partitions = partitions.map_or_else(|| String::from("default"), |it| it.to_string());
    ui::headline(&format!(
        "bench settle: {} runs, {} nodes, {partitions} partitions, first node alone for {} s, load {}",
        args.runs,
        args.nodes,
        args.alone,
        load()
    ));
    let bar = ui::bar("forming clusters", u64::from(args.runs));
    let mut times = Vec::new();
    let measuring = async {
        for _ in 0..args.runs {
            times.push(settle(&binary, args).await?);
            bar.inc(1);
        }
        anyhow::Ok(())
    };
    let ended = runtime::run(measuring);
    bar.finish_and_clear();
    ended?;

    let shown = |percent| percentile(&times, percent).map_or_else(String::new, millis);
    let header = ["partitions", "runs", "min", "p50", "max"].map(str::to_owned);
    let mut row = vec![partitions, times.len().to_string()];
    row.extend([0, 50, 100].map(shown));
    print!("{}", ui::table(&[header.to_vec(), row]));
    println!("\n  load {} at the end", load());
    if args.measured.json {
        let document = json!({
            "partitions": args.measured.node_args.partitions,
            "nodes": args.nodes,
            "alone_s": args.alone,
            "runs": times.len(),
            "p50_ms": rounded(percentile(&times, 50)),
            "max_ms": rounded(percentile(&times, 100)),
        });
        println!("{document}");
    }
    Ok(())
}

/// Forms one cluster and returns the time until it has settled.
async fn settle(binary: &Path, args: &SettleArgs) -> anyhow::Result<Duration> {
    let mut cluster = Cluster::new(binary, args.measured.node_args)?;
    let ids: Vec<String> = (1..=args.nodes).map(|n| format!("node-{n}")).collect();
    for id in &ids {
        cluster.add(id)?;
    }
    let seeds: Vec<String> = cluster.members().map(|member| member.address()).collect();
    let (first, others) = ids.split_first().context("a cluster has nodes")?;
    let mut watch = Stopwatch::start();
    cluster.start(first, &seeds)?;
    if args.alone > 0 {
        wait(&mut cluster, &watch).await?;
        sleep(Duration::from_secs(u64::from(args.alone))).await;
        watch = Stopwatch::start();
    }
    for id in others {
        cluster.start(id, &seeds)?;
    }
    wait(&mut cluster, &watch).await
}

/// Waits until the running nodes have settled, and returns the time on `watch`.
async fn wait(cluster: &mut Cluster, watch: &Stopwatch) -> anyhow::Result<Duration> {
    let mut looks = interval(POLL_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        cluster.check_alive()?;
        let missing = match check_health(cluster).await {
            Ok(()) => return Ok(watch.elapsed()),
            Err(missing) => missing,
        };
        if watch.elapsed() > SETTLE_TIMEOUT {
            let kept = cluster.keep_directory();
            return Err(missing).with_context(|| {
                format!(
                    "not settled in {SETTLE_TIMEOUT:?}, logs in {}",
                    kept.display()
                )
            });
        }
    }
}
