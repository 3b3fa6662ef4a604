//! The section `formation`: from the start of empty nodes until their cluster has settled.

use clusterkit_base::clock::Stopwatch;
use xtask::harness::{NodeArgs, Profile};

use crate::nodes::{FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::row::{Outcome, Rounds, Row};
use crate::usage::cpu_seconds;

const FORMATIONS_OF_KV: usize = 10;
const FORMATIONS_OF_EACH_SIZE: usize = 3;

/// The cost of one formation.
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
        let times = kv.values(|formation| formation.seconds);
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

/// Starts three nodes at once. The first bootstraps the cluster, and is the only seed of the
/// others.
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
    // This profile has the longest timeouts, which are needed because 50 processes share the cores
    // of one machine.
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
    let seconds = watch.elapsed().as_secs_f64();
    let pids = nodes.cluster.pids();
    let cpu_ms_per_node = cpu_seconds(&pids)? * 1e3 / pids.len() as f64;
    nodes.check_replicated().await?;
    Ok(Formation {
        seconds,
        cpu_ms_per_node,
    })
}
