//! The section `formation` and `bench settle`: from the start of empty nodes until their cluster has settled.

use std::time::Duration;

use clap::Args;
use clusterkit_base::clock::Stopwatch;
use serde_json::json;
use tokio::time::sleep;

use crate::bench::command::CommandArgs;
use crate::bench::figures::{millis, print_table};
use crate::bench::nodes::{FIRST, Nodes};
use crate::bench::programs::{Program, Programs};
use crate::bench::row::{Outcome, Rounds, Row};
use crate::bench::turns::rotate;
use crate::bench::usage::cpu_seconds;
use crate::harness::{Cluster, Member, NodeArgs, Profile};
use crate::runtime;

const FORMATIONS_OF_KV: usize = 10;
const FORMATIONS_OF_EACH_SIZE: usize = 3;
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
    command: CommandArgs,
}

/// What one formation has taken.
struct Formation {
    seconds: f64,
    cpu_ms_per_node: f64,
}

pub(crate) async fn rows(programs: &Programs) -> Vec<Row> {
    let [mut kv, mut few, mut many] = [const { Rounds::new() }; 3];
    for _ in 0..FORMATIONS_OF_KV {
        kv.run(two_join_the_first(programs)).await;
    }
    for _ in 0..FORMATIONS_OF_EACH_SIZE {
        few.run(start_together(programs, 3)).await;
        many.run(start_together(programs, 50)).await;
    }
    let extreme = |choose: fn(f64, f64) -> f64| {
        let times = kv.values(|it| it.seconds);
        times.map(|times| times.into_iter().reduce(choose).unwrap_or_default())
    };
    let slowest = "slowest of ten formations of 3 `kv` nodes, 16,384 partitions, s";
    let seconds = |formation: &Formation| formation.seconds;
    let cpu = |formation: &Formation| formation.cpu_ms_per_node;
    vec![
        Row::new(slowest, extreme(f64::max))
            .against("the fastest", extreme(f64::min))
            .at_most(1.5),
        Row::new("CPU per node to form 50 nodes, ms", many.median(cpu))
            .against("3 nodes", few.median(cpu))
            .at_most(1.5),
        Row::new("time to form 50 nodes, s", many.median(seconds))
            .against("3 nodes", few.median(seconds)),
    ]
}

/// All three start at once. The first bootstraps the cluster, and is the only seed of the others.
async fn two_join_the_first(programs: &Programs) -> Outcome<Formation> {
    let node_args = NodeArgs {
        partitions: Some(16_384),
        ..NodeArgs::default()
    };
    let mut cluster = Nodes::prepare(programs.path(Program::Kv)?, node_args, 3)?;
    let seeds = [cluster.member(FIRST)?.address()];
    let watch = Stopwatch::start();
    cluster.start(FIRST, &[])?;
    cluster.start("node-2", &seeds)?;
    cluster.start("node-3", &seeds)?;
    Ok(cost(&Nodes::settle(cluster).await?, watch).await?)
}

async fn start_together(programs: &Programs, count: usize) -> Outcome<Formation> {
    // The longest timeouts, because 50 processes share the cores of one machine.
    let node_args = NodeArgs {
        profile: Profile::Wan,
        ..NodeArgs::default()
    };
    let cluster = Nodes::prepare(programs.path(Program::Hooks)?, node_args, count)?;
    let watch = Stopwatch::start();
    Ok(cost(&Nodes::start_together(cluster).await?, watch).await?)
}

/// Returns what `nodes` have used until now, and checks that every partition has all its replicas.
async fn cost(nodes: &Nodes, watch: Stopwatch) -> anyhow::Result<Formation> {
    let (seconds, pids) = (watch.elapsed().as_secs_f64(), nodes.cluster.pids());
    let cpu_ms_per_node = cpu_seconds(&pids)? * 1e3 / pids.len() as f64;
    nodes.check_replicated().await?;
    Ok(Formation {
        seconds,
        cpu_ms_per_node,
    })
}

pub(crate) fn run(args: &SettleArgs) -> anyhow::Result<()> {
    let node_args = args.command.node_args;
    args.command.run(|binary| {
        let form = async |&node_args: &NodeArgs| {
            let cluster = Nodes::prepare(binary, node_args, args.nodes.into())?;
            time_to_settle(cluster, Duration::from_secs(args.alone.into())).await
        };
        let times = runtime::run(rotate(args.runs.into(), &[node_args], form))?.concat();
        let document = json!({
            "partitions": node_args.partitions,
            "nodes": args.nodes,
            "alone_s": args.alone,
            "runs": times.len(),
            "min_ms": millis(&times, 0),
            "p50_ms": millis(&times, 50),
            "max_ms": millis(&times, 100),
        });
        print_table("nodes partitions runs min_ms p50_ms max_ms", [&document]);
        Ok(document)
    })
}

/// If the first node runs `alone` for a while, its partitions may have data that must be copied to the other nodes.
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
