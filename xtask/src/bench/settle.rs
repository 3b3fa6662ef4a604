//! `cargo xtask bench settle`: measures the time from the start of empty nodes until every
//! partition is fully replicated.
//!
//! All nodes start at once. With `--alone` the first node runs alone for a while, so its partitions
//! may have data that must be copied to the other nodes.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::sleep;

use super::failover::load;
use super::figures::{millis, percentile, rounded};
use super::measured::Measured;
use super::report::nodes::{FIRST, Nodes};
use crate::clock::Stopwatch;
use crate::harness::{Cluster, Member};
use crate::{runtime, ui};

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
    let alone = Duration::from_secs(args.alone.into());
    let mut times = Vec::new();
    let measuring = async {
        for _ in 0..args.runs {
            let cluster = Nodes::prepare(&binary, args.measured.node_args, args.nodes.into())?;
            times.push(time_to_settle(cluster, alone).await?);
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

async fn time_to_settle(mut cluster: Cluster, alone: Duration) -> anyhow::Result<Duration> {
    let seeds = Vec::from_iter(cluster.members().map(Member::address));
    let mut watch = Stopwatch::start();
    cluster.start(FIRST, &seeds)?;
    if !alone.is_zero() {
        cluster = Nodes::settle_within(cluster, SETTLE_TIMEOUT).await?.cluster;
        sleep(alone).await;
        watch = Stopwatch::start();
    }
    for number in 2..=seeds.len() {
        cluster.start(&format!("node-{number}"), &seeds)?;
    }
    let nodes = Nodes::settle_within(cluster, SETTLE_TIMEOUT).await?;
    let took = watch.elapsed();
    nodes.check_replicated().await?;
    Ok(took)
}
