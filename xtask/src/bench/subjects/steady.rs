//! `cargo xtask bench steady`: checks that no node is marked down or called slow while all nodes run.
//!
//! A cluster accepts writes on a machine whose cores are all kept busy by computing threads. The
//! bench reads removals and elections from the logs of the nodes. It fails if any node is marked
//! down, because all of them run all the time.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, available_parallelism};
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use clusterkit_base::clock::Stopwatch;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::failover_steps::{Watched, marks_down};
use crate::bench::command::CommandArgs;
use crate::bench::figures::{millis, print_table};
use crate::harness::Line;
use crate::{runtime, ui};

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
    let mut watched = Watched::form(binary, args.command.node_args, args.nodes, false).await?;
    while let Ok(line) = watched.lines.try_recv() {
        seen.take(&line);
    }
    // The formation needs an election, so elections before this point do not count as a problem.
    ensure!(
        seen.removals.is_empty(),
        "a node was marked down while the cluster formed"
    );
    let begun = watched.watch.elapsed();
    let (records, watch, bar) = (&watched.records, watched.watch, &bar);
    let writers = (0..=args.writers).map(|writer| async move {
        let (mut ticks, mut results) = (interval(WRITE_EVERY), Vec::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while watch.elapsed() < begun + lasts {
            if writer == 0 {
                bar.set_position((watch.elapsed() - begun).as_secs());
                ticks.tick().await;
            }
            let (key, took) = (
                format!("steady/{}", fastrand::u16(..1_000)),
                Stopwatch::start(),
            );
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

/// Threads that keep cores busy until this value is dropped.
#[derive(Debug)]
pub(crate) struct Burners {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Burners {
    /// Starts `count` threads.
    pub(crate) fn start(count: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let burn = |stop: Arc<AtomicBool>| {
            let mut value = 1_u64;
            while !stop.load(Ordering::Relaxed) {
                for _ in 0..10_000 {
                    value = black_box(value.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1));
                }
            }
        };
        let threads = (0..count)
            .map(|_| {
                let stop = Arc::clone(&stop);
                std::thread::spawn(move || burn(stop))
            })
            .collect();
        Self { stop, threads }
    }
}

impl Drop for Burners {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // The thread only computes and cannot fail.
            let _ = thread.join();
        }
    }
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
            "WARN clusterkit::lead: no heartbeats reach this leader, but other members still reach the node: not marking it down nodes=node-2",
            "WARN clusterkit::logging: a node is unhealthy node=node-2 reason=\"slow: it gets too little CPU\"",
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
