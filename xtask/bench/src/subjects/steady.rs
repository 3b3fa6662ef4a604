//! `cargo xtask bench steady`: checks that no node is marked down or called slow while all nodes
//! run.
//!
//! A cluster accepts writes on a machine whose cores are all kept busy by computing threads. The
//! bench reads removals and elections from the logs of the nodes. It fails if any node is marked
//! down, because all of them run all the time.

use std::path::Path;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use clusterkit_base::clock::Stopwatch;
use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::mpsc::Receiver;
use tokio::time::{MissedTickBehavior, interval, timeout};
use xtask::harness::{Burners, Cluster, Line, NodeArgs};
use xtask::kv::Records;
use xtask::{runtime, ui};

use crate::command::CommandArgs;
use crate::figures::{millis, print_table};
use crate::nodes::Nodes;

/// Interval between two writes.
const WRITE_EVERY: Duration = Duration::from_millis(20);
/// Timeout for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `cargo xtask bench steady`.
#[derive(Args)]
pub(crate) struct SteadyArgs {
    /// Duration of the measurement, in minutes.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=600))]
    minutes: u16,
    /// Number of nodes in the cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Number of threads that compute all the time [default: one per core].
    #[arg(long)]
    burners: Option<usize>,
    /// Number of further clients, which write as fast as they can.
    #[arg(long, default_value_t = 0)]
    writers: u8,
    #[command(flatten)]
    command: CommandArgs,
}

/// The results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Seen {
    /// Log lines about nodes that were marked down or called slow.
    removals: Vec<String>,
    /// Number of times that a node became the leader.
    elections: usize,
    /// Duration of each accepted write.
    writes: Vec<Duration>,
    /// Number of writes that were not accepted in time.
    failed: usize,
}

impl Seen {
    fn take(&mut self, line: &Line) {
        if marks_down(&line.text)
            || (line.text.contains("a node is unhealthy") && line.text.contains("slow: "))
        {
            self.removals.push(format!("{}: {}", line.node, line.text));
        } else if line.text.contains("leads the cluster term=") {
            self.elections += 1;
        }
    }
}

pub(crate) fn run(args: &SteadyArgs) -> anyhow::Result<()> {
    let cores = available_parallelism().map_or(1, usize::from);
    let burners = args.burners.unwrap_or(cores);
    let mut seen = Seen::default();
    args.command.run(|binary| {
        let _burning = Burners::start(burners);
        runtime::run(watch(binary, args, &mut seen))?;
        let document = json!({
            "profile": args.command.node_args.profile.name(),
            "minutes": args.minutes,
            "burners": burners,
            "removals": seen.removals.len(),
            "elections": seen.elections,
            "writes": seen.writes.len(),
            "failed": seen.failed,
            "p50_ms": millis(&seen.writes, 50),
            "p99_ms": millis(&seen.writes, 99),
            "max_ms": millis(&seen.writes, 100),
        });
        let fields = "burners removals elections writes failed p50_ms p99_ms max_ms";
        print_table(fields, [&document]);
        Ok(document)
    })?;
    ensure!(
        seen.removals.is_empty(),
        "running nodes were marked down or called slow {} times:\n{}",
        seen.removals.len(),
        seen.removals.join("\n")
    );
    Ok(())
}

async fn watch(binary: &Path, args: &SteadyArgs, seen: &mut Seen) -> anyhow::Result<()> {
    let lasts = Duration::from_secs(60 * u64::from(args.minutes));
    let bar = ui::bar("seconds watched", lasts.as_secs());
    let mut watched = Watched::form(binary, args.command.node_args, args.nodes).await?;
    while let Ok(line) = watched.lines.try_recv() {
        seen.take(&line);
    }
    // The formation needs an election, so elections before this point do not count as a problem.
    ensure!(
        seen.removals.is_empty(),
        "a node was marked down while the cluster formed"
    );
    let begun = watched.watch.elapsed();
    let records = &watched.records;
    let watch = watched.watch;
    let bar = &bar;
    let writers = (0..=args.writers).map(|writer| async move {
        let mut ticks = interval(WRITE_EVERY);
        let mut results = Vec::new();
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while watch.elapsed() < begun + lasts {
            if writer == 0 {
                bar.set_position((watch.elapsed() - begun).as_secs());
                ticks.tick().await;
            }
            let key = format!("steady/{}", fastrand::u16(..1_000));
            let took = Stopwatch::start();
            let written = timeout(WRITE_TIMEOUT, records.put(&key, b"value", WRITE_TIMEOUT)).await;
            results.push(matches!(written, Ok(Ok(()))).then(|| took.elapsed()));
        }
        results
    });
    let mut writing = Box::pin(join_all(writers));
    let results = loop {
        tokio::select! {
            results = &mut writing => break results,
            Some(line) = watched.lines.recv() => seen.take(&line),
        }
    };
    drop(writing);
    for took in results.into_iter().flatten() {
        seen.failed += usize::from(took.is_none());
        seen.writes.extend(took);
    }
    bar.finish_and_clear();
    watched.cluster.check_alive()?;
    watched.cluster.check_no_panic()?;
    if !seen.removals.is_empty() {
        let kept = watched.cluster.keep_directory();
        ui::say(&format!("logs in {}", kept.display()));
    }
    Ok(())
}

/// A cluster whose log lines are read as they are written.
struct Watched {
    cluster: Cluster,
    records: Records,
    lines: Receiver<Line>,
    watch: Stopwatch,
}

impl Watched {
    async fn form(binary: &Path, node_args: NodeArgs, nodes: u8) -> anyhow::Result<Self> {
        let mut cluster = Nodes::prepare(binary, node_args, nodes.into())?;
        let watch = Stopwatch::start();
        let lines = cluster.listen(watch);
        let (cluster, records) = Nodes::with_client(cluster, false).await?;
        Ok(Self {
            cluster,
            records,
            lines,
            watch,
        })
    }
}

/// Returns true if this log line says that nodes were marked down.
fn marks_down(line: &str) -> bool {
    line.contains("and was marked down")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_and_elections_are_recognised() {
        let mut seen = Seen::default();
        for text in [
            "INFO clusterkit::lead: this node leads the cluster term=2",
            "WARN clusterkit::logging: a node is unreachable and was marked down node=node-2",
            "WARN clusterkit::lead: no heartbeats reach this leader, but other members still \
             reach the node: not marking it down nodes=node-2",
            "WARN clusterkit::logging: a node is unhealthy node=node-2 reason=\"slow: it gets too \
             little CPU\"",
            "INFO started",
        ] {
            seen.take(&Line {
                node: String::from("node-1"),
                at: Duration::ZERO,
                text: text.into(),
            });
        }
        assert_eq!((seen.removals.len(), seen.elections), (2, 1));
    }
}
