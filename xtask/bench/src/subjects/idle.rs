//! The section `idle`: what one process of a cluster of three uses while nothing happens.
//!
//! The clusters and etcd are observed during the same seconds.

use std::time::Duration;

use anyhow::ensure;
use clusterkit_base::clock::Stopwatch;
use tokio::time::sleep;
use xtask::harness::{Etcd, NodeArgs};

use crate::nodes::{self, Nodes};
use crate::programs::{Program, Programs};
use crate::row::{Missing, Outcome, Row};
use crate::usage::{Traffic, cores_during, resident_memory};

const CPU_WINDOW: Duration = Duration::from_secs(10);
/// Traffic is measured in a window of its own after the CPU, because reading the counters keeps the
/// machine busy.
const TRAFFIC_WINDOW: Duration = Duration::from_secs(5);
/// The counter of a connection disappears with the connection, so the counters are read often.
const READ_TRAFFIC_EVERY: Duration = Duration::from_millis(100);
/// A process is quiet when it uses less than this share of a core during [`QUIET_FOR`].
const QUIET_SHARE: f64 = 0.05;
const QUIET_FOR: Duration = Duration::from_secs(1);
const QUIET_TIMEOUT: Duration = Duration::from_secs(60);

/// The mean usage of the processes.
struct Usage {
    megabytes: f64,
    cpu_percent: f64,
    bytes_per_second: Outcome<f64>,
}

pub(crate) async fn rows(programs: &Programs) -> Vec<Row> {
    let start = |partitions| {
        let node_args = NodeArgs {
            partitions: Some(partitions),
            ..NodeArgs::default()
        };
        Nodes::three(programs.path(Program::Hooks), node_args)
    };
    let etcd = nodes::etcd();
    let large = start(16_384).await;
    let small = start(256).await;
    let of_nodes = |nodes: &Outcome<Nodes>| -> Outcome<_> { Ok(nodes.as_ref()?.cluster.pids()) };
    let of_etcd = etcd.as_ref().map(Etcd::pids).map_err(Missing::from);
    let mut groups = [of_nodes(&large), of_nodes(&small), of_etcd];
    for group in &mut groups {
        if let Ok(pids) = group
            && let Err(error) = wait_until_quiet(pids).await
        {
            *group = Err(error.into());
        }
    }
    let [of_large, of_small, of_etcd] = groups.map(observe);
    let (of_large, of_small, etcd) = tokio::join!(of_large, of_small, of_etcd);
    let if_stable = async |nodes: &Outcome<Nodes>, usage: Outcome<Usage>| -> Outcome<Usage> {
        nodes.as_ref()?.check_unchanged().await?;
        usage
    };
    let large = if_stable(&large, of_large).await;
    let small = if_stable(&small, of_small).await;

    let row = |what: &str, ours: &Outcome<Usage>, figure: fn(&Usage) -> Outcome<f64>| {
        let of = |usage: &Outcome<Usage>| figure(usage.as_ref()?);
        Row::new(what, of(ours)).against("etcd", of(&etcd))
    };
    let memory = |usage: &Usage| Ok(usage.megabytes);
    let traffic = |usage: &Usage| usage.bytes_per_second.clone();
    vec![
        row("idle resident memory, 256 partitions, MB", &small, memory).at_most(0.9),
        row(
            "idle resident memory, 16,384 partitions, MB",
            &large,
            memory,
        )
        .at_most(1.3),
        row("idle CPU, % of a core", &small, |usage| {
            Ok(usage.cpu_percent)
        })
        .at_most(1.2),
        row("idle traffic, bytes sent per second", &small, traffic).at_most(4.0),
    ]
}

/// Waits until the processes are quiet. Hooks still run for a while after a cluster has settled.
pub(super) async fn wait_until_quiet(pids: &[u32]) -> anyhow::Result<()> {
    let watch = Stopwatch::start();
    loop {
        let share = cores_during(pids, QUIET_FOR).await? / pids.len() as f64;
        if share < QUIET_SHARE {
            return Ok(());
        }
        ensure!(
            watch.elapsed() < QUIET_TIMEOUT,
            "a process still uses {share:.2} cores after {QUIET_TIMEOUT:?}"
        );
    }
}

async fn observe(pids: Outcome<Vec<u32>>) -> Outcome<Usage> {
    let pids = pids?;
    let count = pids.len() as f64;
    let cores = cores_during(&pids, CPU_WINDOW).await?;
    let resident: anyhow::Result<u64> = pids.iter().map(|&pid| resident_memory(pid)).sum();
    let sent = bytes_per_second(&pids).await.map_err(Missing::from);
    Ok(Usage {
        megabytes: resident? as f64 / 1e6 / count,
        cpu_percent: cores * 100.0 / count,
        bytes_per_second: sent.map(|all| all / count),
    })
}

async fn bytes_per_second(pids: &[u32]) -> anyhow::Result<f64> {
    let mut before = Traffic::of(pids)?;
    let watch = Stopwatch::start();
    let mut sent = 0;
    while watch.elapsed() < TRAFFIC_WINDOW {
        sleep(READ_TRAFFIC_EVERY).await;
        let now = Traffic::of(pids)?;
        sent += now.since(&before);
        before = now;
    }
    Ok(sent as f64 / watch.elapsed().as_secs_f64())
}
