//! `cargo xtask bench failover`: measures the time from `kill -9` of a primary until the hook of
//! its successor is called, and until the successor accepts a write.
//!
//! Only this process reads the clock. It reads hooks, elections and removals from the logs of the
//! nodes as they are written, and writes through an ordinary client. Half of the killed nodes are
//! the leader. Every few runs the bench forms a new cluster, because a node that fails
//! repeatedly gets its partitions back later each time, which is not what the bench measures.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use clusterkit_base::clock::Stopwatch;
use fastrand::Rng;
use serde_json::{Value, json};
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::bench::command::CommandArgs;
use crate::bench::figures::{millis, print_table};
use crate::bench::nodes::{Nodes, wait_healthy};
use crate::harness::{Cluster, Line, NodeArgs};
use crate::kv::Records;
use crate::times::{human, seed_of_now};
use crate::{runtime, ui};

/// Number of runs per cluster. Every node then fails about twice within a minute.
const RUNS_PER_CLUSTER: usize = 6;
/// Timeout for a cluster to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a failover.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Options of `cargo xtask bench failover`.
#[derive(Args)]
pub(crate) struct FailoverArgs {
    /// Number of nodes to kill, one after another.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    runs: u16,
    /// Number of nodes in the cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,
    /// Seed that determines the killed nodes (default: from the clock; always printed).
    #[arg(long)]
    seed: Option<u64>,
    /// Secure the clusters.
    #[arg(long)]
    secured: bool,
    #[command(flatten)]
    command: CommandArgs,
}

/// The measurements of one failover run. All times start at the kill.
#[derive(Clone, Debug)]
pub(super) struct Run {
    /// Whether the killed node was the leader.
    leader: bool,
    /// Until another node became the leader, if the killed node was it.
    elected: Option<Duration>,
    /// Until the leader marked the node down.
    marked_down: Duration,
    /// Until the new primary called its hook.
    hook: Duration,
    /// Until all partitions of the node had a new primary, by their hooks.
    last_hook: Duration,
    /// Until the new primary accepted a write.
    pub(super) write: Duration,
}

/// The name of a step of a failover, and its time in a run.
type Step = (&'static str, fn(&Run) -> Option<Duration>);

const STEPS: [Step; 5] = [
    ("elected", |run| run.elected),
    ("marked_down", |run| Some(run.marked_down)),
    ("hook", |run| Some(run.hook)),
    ("last_hook", |run| Some(run.last_hook)),
    ("write", |run| Some(run.write)),
];

pub(crate) fn run(args: &FailoverArgs) -> anyhow::Result<()> {
    let node_args = args.command.node_args;
    let profile = node_args.profile;
    args.command.run(|binary| {
        let seed = args.seed.unwrap_or_else(seed_of_now);
        let allowed = human(profile.removal());
        println!("  seed {seed}; the profile allows {allowed} for a follower, and an election more for the leader\n");
        let mut rng = Rng::with_seed(seed);
        let progress = ui::bar("killing primaries", args.runs.into());
        let mut runs = Vec::new();
        let killing = async {
            while runs.len() < args.runs.into() {
                let mut watched = Watched::form(binary, node_args, args.nodes, args.secured).await?;
                for _ in 0..RUNS_PER_CLUSTER.min(usize::from(args.runs) - runs.len()) {
                    runs.push(watched.fail_over(runs.len().is_multiple_of(2), &mut rng).await?);
                    progress.inc(1);
                }
            }
            Ok(())
        };
        // After a failure or Ctrl-C, the finished runs are still shown.
        let ended = runtime::run(Box::pin(killing));
        progress.finish_and_clear();
        let (document, rows) = summarize(&runs, profile.name());
        print_table("from_kill_to killed runs min_ms p50_ms p99_ms max_ms", &rows);
        ended.map(|()| document)
    })
}

/// Returns the JSON document, in which `p50_ms` and `p99_ms` are the times until the first write, and the rows of the table.
fn summarize(runs: &[Run], profile: &str) -> (Value, Vec<Value>) {
    let mut document = json!({"profile": profile});
    let mut rows = Vec::new();
    for (prefix, leader) in [
        ("", None),
        ("follower_", Some(false)),
        ("leader_", Some(true)),
    ] {
        let is_chosen = |run: &&Run| leader.is_none_or(|leader| run.leader == leader);
        let chosen = runs.iter().filter(is_chosen);
        document[format!("{prefix}runs")] = json!(chosen.clone().count());
        for (step, time) in STEPS {
            let times = Vec::from_iter(chosen.clone().filter_map(time));
            let [min, p50, p99, max] = [0, 50, 99, 100].map(|percent| millis(&times, percent));
            if leader.is_some() && !times.is_empty() {
                rows.push(json!({
                    "from_kill_to": step, "killed": prefix.trim_end_matches('_'), "runs": times.len(),
                    "min_ms": min, "p50_ms": p50, "p99_ms": p99, "max_ms": max,
                }));
            }
            document[format!("{prefix}{step}_p50_ms")] = p50;
            document[format!("{prefix}{step}_p99_ms")] = p99;
        }
    }
    document["p50_ms"] = document["write_p50_ms"].clone();
    document["p99_ms"] = document["write_p99_ms"].clone();
    (document, rows)
}

/// A cluster whose log lines are read as they are written.
pub(super) struct Watched {
    pub(super) cluster: Cluster,
    pub(super) records: Records,
    pub(super) lines: Receiver<Line>,
    pub(super) watch: Stopwatch,
}

impl Watched {
    pub(super) async fn form(
        binary: &Path,
        node_args: NodeArgs,
        nodes: u8,
        is_secured: bool,
    ) -> anyhow::Result<Self> {
        let mut cluster = Nodes::prepare(binary, node_args, nodes.into())?;
        let watch = Stopwatch::start();
        let lines = cluster.listen(watch);
        let (cluster, records) = Nodes::with_client(cluster, is_secured).await?;
        Ok(Self {
            cluster,
            records,
            lines,
            watch,
        })
    }

    /// Kills the leader or a follower. The cluster is healthy before and after that.
    pub(super) async fn fail_over(
        &mut self,
        of_leader: bool,
        rng: &mut Rng,
    ) -> anyhow::Result<Run> {
        let run = Box::pin(self.kill_one(of_leader, rng)).await;
        run.with_context(|| format!("logs in {}", self.cluster.keep_directory().display()))
    }

    async fn kill_one(&mut self, of_leader: bool, rng: &mut Rng) -> anyhow::Result<Run> {
        let leader = self.cluster.leader().await?;
        let victim = if of_leader {
            leader
        } else {
            let ids = self.cluster.up();
            let followers: Vec<String> = ids.into_iter().filter(|id| *id != leader).collect();
            rng.choice(&followers).context("no follower")?.clone()
        };
        let view = self.cluster.newest_view().await?;
        let owned = view.partitions.iter().enumerate();
        let owned = owned.filter(|(_, row)| row.primary.as_ref() == Some(&victim));
        let owned: Vec<u64> = owned.map(|(partition, _)| partition as u64).collect();
        let partition = *rng
            .choice(&owned)
            .with_context(|| format!("{victim} is not the primary of any partition"))?;
        let key = self.key_of(partition, rng)?;
        self.records.put(&key, b"before", FAILOVER_TIMEOUT).await?;

        while self.lines.try_recv().is_ok() {}
        let killed = self.watch.elapsed();
        self.cluster.kill(&victim)?;
        let mut notes = Notes::new(&victim, owned, partition, of_leader);
        let write = async {
            loop {
                let accepted = self.records.write(&key, b"after", FAILOVER_TIMEOUT).await?;
                // The victim may have sent a response just before it was killed.
                if accepted.node != victim {
                    return anyhow::Ok((accepted, self.watch.elapsed()));
                }
            }
        };
        let read = async {
            while !notes.is_complete() {
                let line = self.lines.recv().await;
                notes.take(&line.context("the logs of the nodes have ended")?);
            }
            anyhow::Ok(())
        };
        let both = async { tokio::try_join!(write, read) };
        let ended = Box::pin(timeout(FAILOVER_TIMEOUT, both)).await;
        let Ok(done) = ended else {
            bail!("{victim} was not replaced within {FAILOVER_TIMEOUT:?}: {notes:?}");
        };
        let ((accepted, written), ()) = done?;
        ensure!(
            accepted.partition == partition,
            "the write went to partition {}, not {partition}",
            accepted.partition
        );
        let run = notes.run(of_leader, killed, written, &accepted.node)?;

        self.cluster.restart(&victim)?;
        wait_healthy(&mut self.cluster, RECOVERY_TIMEOUT).await?;
        Ok(run)
    }

    /// Returns an unused key of `partition`.
    fn key_of(&self, partition: u64, rng: &mut Rng) -> anyhow::Result<String> {
        for _ in 0..1_000_000 {
            let key = format!("bench/{:016x}", rng.u64(..));
            if self.records.locate(&key).0 as u64 == partition {
                return Ok(key);
            }
        }
        bail!("no key of partition {partition} was found");
    }
}

/// The events that the logs of the surviving nodes have shown.
#[derive(Debug)]
struct Notes {
    victim: String,
    partition: u64,
    /// Partitions of the victim whose new primary has not called its hook yet.
    waiting: Vec<u64>,
    /// When another node became the leader. Only needed if the victim was the leader.
    elected: Option<Duration>,
    needs_election: bool,
    marked_down: Option<Duration>,
    /// The node and the time of the hook for `partition`.
    hook: Option<(String, Duration)>,
    last_hook: Option<Duration>,
}

impl Notes {
    fn new(victim: &str, owned: Vec<u64>, partition: u64, needs_election: bool) -> Self {
        Self {
            victim: victim.to_owned(),
            partition,
            waiting: owned,
            elected: None,
            needs_election,
            marked_down: None,
            hook: None,
            last_hook: None,
        }
    }

    fn is_complete(&self) -> bool {
        let elected = !self.needs_election || self.elected.is_some();
        elected && self.marked_down.is_some() && self.waiting.is_empty()
    }

    fn take(&mut self, line: &Line) {
        if line.node == self.victim {
            return;
        }
        if line.text.contains("leads the cluster term=") {
            self.elected = Some(line.at);
        } else if marks_down(&line.text) && line.text.contains(&self.victim) {
            self.marked_down.get_or_insert(line.at);
        } else if let Some(partition) = promotion(&line.text) {
            self.waiting.retain(|waiting| *waiting != partition);
            self.last_hook = Some(line.at);
            if partition == self.partition {
                self.hook
                    .get_or_insert_with(|| (line.node.clone(), line.at));
            }
        }
    }

    fn run(
        self,
        leader: bool,
        killed: Duration,
        written: Duration,
        writer: &str,
    ) -> anyhow::Result<Run> {
        let (hooked, hook) = self.hook.context("the hook was not called")?;
        ensure!(
            hooked == writer,
            "the hook was called on {hooked}, the write was accepted by {writer}"
        );
        let since = |at: Duration| at.saturating_sub(killed);
        Ok(Run {
            leader,
            elected: self.elected.map(since),
            marked_down: since(
                self.marked_down
                    .context("the killed node was not marked down")?,
            ),
            hook: since(hook),
            last_hook: since(self.last_hook.context("no hook was called")?),
            write: since(written),
        })
    }
}

/// Returns true if this log line says that nodes were marked down.
pub(super) fn marks_down(line: &str) -> bool {
    line.contains("and was marked down")
}

/// Returns the partition if this log line is the hook call of its new primary after a failover.
fn promotion(line: &str) -> Option<u64> {
    let (_, hook) = line.split_once(" hook ")?;
    let field = |name: &str| {
        let mut words = hook.split(' ');
        words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    };
    let is_promotion = field("stage") == Some("Switched")
        && field("role") == Some("Primary")
        && field("reason") == Some("Failover");
    field("partition")?.parse().ok().filter(|_| is_promotion)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hook_of_a_new_primary_is_recognised() {
        let line = |stage: &str, role: &str| {
            format!(
                "2026-11-21T14:00:00.000001Z DEBUG kv: hook \
                 partition=12 stage={stage} role={role} reason=Failover epoch=9"
            )
        };
        assert_eq!(promotion(&line("Switched", "Primary")), Some(12));
        assert_eq!(promotion(&line("Switched", "Replica")), None);
        assert_eq!(promotion(&line("Syncing", "Primary")), None);
        assert_eq!(promotion("INFO started"), None);
    }

    #[test]
    fn late_log_lines_of_the_victim_are_ignored() {
        let ms = Duration::from_millis;
        let say = |notes: &mut Notes, node: &str, at: u64, text: &str| {
            notes.take(&Line {
                node: node.into(),
                at: ms(at),
                text: text.into(),
            });
        };
        let mut notes = Notes::new("node-1", vec![4, 5], 5, true);
        say(&mut notes, "node-1", 10, " leads the cluster term=2");
        assert_eq!(notes.elected, None);
        say(&mut notes, "node-2", 110, " leads the cluster term=3");
        say(
            &mut notes,
            "node-2",
            300,
            " a node is unreachable and was marked down node=node-1",
        );
        for (partition, at) in [(5, 310), (4, 320)] {
            assert!(!notes.is_complete());
            let text =
                format!(" hook partition={partition} stage=Switched role=Primary reason=Failover");
            say(&mut notes, "node-3", at, &text);
        }
        assert!(notes.is_complete());
        let run = notes.run(true, ms(100), ms(330), "node-3").unwrap();
        let parts = [run.marked_down, run.hook, run.last_hook, run.write];
        assert_eq!(parts, [ms(200), ms(210), ms(220), ms(230)]);
        assert_eq!(run.elected, Some(ms(10)));
    }

    fn run(leader: bool, write: u64) -> Run {
        let ms = Duration::from_millis;
        Run {
            leader,
            elected: leader.then_some(ms(50)),
            marked_down: ms(write - 20),
            hook: ms(write - 10),
            last_hook: ms(write - 5),
            write: ms(write),
        }
    }

    #[test]
    fn leaders_and_followers_are_separate() {
        let runs = [run(false, 100), run(true, 300), run(false, 200)];
        let (document, rows) = summarize(&runs, "fast");
        assert_eq!(document["runs"], 3);
        assert_eq!(document["p50_ms"], 200.0);
        assert_eq!(document["p99_ms"], 300.0);
        assert_eq!(document["leader_runs"], 1);
        assert_eq!(document["follower_write_p50_ms"], 100.0);
        assert_eq!(document["leader_hook_p50_ms"], 290.0);
        assert_eq!(document["follower_elected_p50_ms"], Value::Null);
        assert_eq!(rows.len(), 9);
    }
}
