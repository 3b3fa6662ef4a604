//! `cargo xtask bench memory`: measures memory, the size of the WAL and the latency of small writes
//! while a cluster with much data is filled, overwritten, restarted and extended.
//!
//! Each of the three nodes has all data. The memory is `RssAnon`, sampled every 10 ms: the page
//! cache does not count.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use clusterkit_base::clock::Stopwatch;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::sleep;
use xtask::harness::Cluster;
use xtask::kv::Records;
use xtask::{runtime, ui};

use crate::command::CommandArgs;
use crate::figures::{millis, print_table};
use crate::nodes::{Nodes, wait_healthy};
use crate::usage::anonymous_memory;

/// Timeout for a write of [`fill`], which may have to wait while gigabytes of data are compacted.
const FILL_TIMEOUT: Duration = Duration::from_secs(600);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const JOINING: &str = "node-4";
const MEGABYTE: f64 = 1e6;
const VALUE_BYTES: usize = 100_000;
const WRITERS: u32 = 3;
const SAMPLE_EVERY: Duration = Duration::from_millis(10);
/// Pause between two small writes.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// Timeout for a request, and for the cluster to become healthy.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Options of `cargo xtask bench memory`.
#[derive(Args)]
pub(crate) struct MemoryArgs {
    /// Size of the data in megabytes, in values of 100,000 bytes.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    megabytes: u32,
    /// How often all values are overwritten.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(0..=20))]
    overwrites: u8,
    #[command(flatten)]
    command: CommandArgs,
}

/// What was measured in one phase. The sizes are the highest of any node, in bytes.
#[derive(Default)]
struct Phase {
    name: &'static str,
    took: Duration,
    memory: u64,
    /// The size of the WAL, including the second file that exists during a compaction.
    wal: u64,
    wal_at_end: u64,
    /// The latencies of the small writes.
    probes: Vec<Duration>,
}

/// Runs the phases, and observes the nodes meanwhile.
struct Bench<'a> {
    records: &'a Records,
    directory: &'a Path,
    /// The process of each node.
    pids: RefCell<BTreeMap<&'static str, u32>>,
    phases: RefCell<Vec<Phase>>,
}

pub(crate) fn run(args: &MemoryArgs) -> anyhow::Result<()> {
    let row = |phase: &Phase| {
        json!({
            "phase": phase.name,
            "took_ms": millis(&[phase.took], 100),
            "memory_bytes": phase.memory,
            "times_data": phase.memory as f64 / (f64::from(args.megabytes) * MEGABYTE),
            "wal_bytes": phase.wal,
            "wal_at_end_bytes": phase.wal_at_end,
            "small_write_p50_ms": millis(&phase.probes, 50),
            "small_write_max_ms": millis(&phase.probes, 100),
        })
    };
    args.command.run(|binary| {
        let phases = runtime::run(Box::pin(measure(binary, args)))?;
        let phases = Vec::from_iter(phases.iter().map(row));
        let fields = "phase took_ms memory_bytes times_data wal_bytes wal_at_end_bytes \
                      small_write_p50_ms small_write_max_ms";
        print_table(fields, &phases);
        Ok(json!({"megabytes": args.megabytes, "phases": phases}))
    })
}

async fn measure(binary: &Path, args: &MemoryArgs) -> anyhow::Result<Vec<Phase>> {
    let cluster = Nodes::prepare(binary, args.command.node_args, NODES.len())?;
    let (ref mut cluster, ref records) = Nodes::with_client(cluster, false).await?;
    let directory = cluster.directory().to_owned();
    let bench = Bench {
        records,
        directory: &directory,
        pids: RefCell::default(),
        phases: RefCell::default(),
    };
    bench.start(cluster, &NODES).await?;
    let keys = args.megabytes * 10;
    let value = |round: u8| vec![b'a' + round; VALUE_BYTES];
    for round in 0..=args.overwrites {
        let name = if round == 0 { "fill" } else { "overwrite" };
        bench
            .phase(name, fill(records, "k", keys, &value(round), WRITERS))
            .await?;
    }
    for (name, nodes) in [
        ("kill and start one", &NODES[2..]),
        ("kill and start all", &NODES[..]),
    ] {
        nodes.iter().try_for_each(|id| cluster.kill(id))?;
        bench.phase(name, bench.start(cluster, nodes)).await?;
    }
    let seeds = cluster.seeds();
    cluster.add(JOINING)?;
    cluster.set_seeds(JOINING, &seeds)?;
    bench
        .phase("a fourth node joins", bench.start(cluster, &[JOINING]))
        .await?;
    let expected = Some(value(args.overwrites));
    for number in (0..keys).step_by(10) {
        let found = records.get(&format!("k{number}"), TIMEOUT).await?;
        ensure!(found == expected, "k{number} does not have its last value");
    }
    Ok(bench.phases.take())
}

impl Bench<'_> {
    /// Starts each of `nodes` that is not running, and waits until the cluster is healthy.
    async fn start(&self, cluster: &mut Cluster, nodes: &[&'static str]) -> anyhow::Result<()> {
        for &id in nodes {
            if !cluster.member(id)?.is_up() {
                cluster.restart(id)?;
            }
            let pid = cluster.member(id)?.pid().context("the node does not run")?;
            self.pids.borrow_mut().insert(id, pid);
        }
        wait_healthy(cluster, TIMEOUT).await
    }

    /// Runs `work`, and meanwhile samples the nodes and sends small writes.
    async fn phase(
        &self,
        name: &'static str,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let watch = Stopwatch::start();
        let spinner = ui::spinner(name.to_owned());
        let mut phase = Phase::default();
        let mut probes = Vec::new();
        let is_done = Cell::new(false);
        let working = async {
            work.await?;
            is_done.set(true);
            anyhow::Ok(watch.elapsed())
        };
        let sampling = async {
            while !is_done.get() {
                sleep(SAMPLE_EVERY).await;
                self.sample(&mut phase);
            }
            Ok(())
        };
        let probing = async {
            while !is_done.get() {
                let key = format!("p{}", probes.len() % 500);
                let watch = Stopwatch::start();
                self.records.put(&key, b"x", TIMEOUT).await?;
                probes.push(watch.elapsed());
                sleep(PROBE_PAUSE).await;
            }
            Ok(())
        };
        let ended = tokio::try_join!(Box::pin(working), sampling, Box::pin(probing));
        spinner.finish_and_clear();
        let (took, (), ()) = ended.with_context(|| format!("in the phase `{name}`"))?;
        self.phases.borrow_mut().push(Phase {
            name,
            took,
            probes,
            ..phase
        });
        Ok(())
    }

    fn sample(&self, phase: &mut Phase) {
        phase.wal_at_end = 0;
        for (id, pid) in self.pids.borrow().iter() {
            let data = self.directory.join(id).join("data");
            let size = |name| {
                data.join(name)
                    .metadata()
                    .map_or(0, |metadata| metadata.len())
            };
            let wal = size("replica.log") + size("replica.log.new");
            phase.wal_at_end = phase.wal_at_end.max(wal);
            phase.wal = phase.wal.max(wal);
            // A process that was killed counts as using no memory.
            phase.memory = phase.memory.max(anonymous_memory(*pid).unwrap_or(0));
        }
    }
}

/// Writes `count` records, whose keys are `prefix` and a number.
async fn fill(
    records: &Records,
    prefix: &str,
    count: u32,
    value: &[u8],
    writers: u32,
) -> anyhow::Result<()> {
    let writing = (0..writers).map(|writer| async move {
        for number in (writer..count).step_by(writers as usize) {
            let key = format!("{prefix}{number}");
            records.put(&key, value, FILL_TIMEOUT).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(writing).await.map(drop)
}
