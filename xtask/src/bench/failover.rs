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
use clusterkit_client::{Grant, Token};
use clusterkit_http::net::TcpNetwork;
use indicatif::ProgressBar;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use super::figures::{self, Run};
use super::measured::Measured;
use crate::clock::{Stopwatch, human, seed_of_now};
use crate::harness::{Cluster, Line, NodeArgs};
use crate::kv::Records;
use crate::{convergence, runtime, ui};

/// Number of runs per cluster. Every node then fails about twice within a minute.
const RUNS_PER_CLUSTER: usize = 6;
/// Timeout for a cluster to form or to recover.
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
    measured: Measured,
}

/// Runs the bench.
pub(crate) fn run(args: &FailoverArgs) -> anyhow::Result<()> {
    let binary = args.measured.prepare()?;
    let seed = args.seed.unwrap_or_else(seed_of_now);
    let profile = args.measured.node_args.profile;
    ui::headline(&format!(
        "bench failover: {} runs, {} nodes, profile {}, seed {seed}, load {}",
        args.runs,
        args.nodes,
        profile.name(),
        load()
    ));
    let progress = ui::bar("killing primaries", u64::from(args.runs));
    let watch = Stopwatch::start();
    let mut bench = Bench {
        binary: &binary,
        node_args: args.measured.node_args,
        nodes: usize::from(args.nodes),
        is_secured: args.secured,
        rng: fastrand::Rng::with_seed(seed),
        progress: progress.clone(),
        runs: Vec::new(),
    };
    let ended = runtime::run(bench.run(usize::from(args.runs)));
    progress.finish_and_clear();
    if bench.runs.is_empty() {
        return ended;
    }
    print!("{}", figures::table(&bench.runs));
    println!(
        "\n  {} runs in {}; the profile `{}` allows {} for a follower, and the time of an election more for \
         the leader; load {}",
        bench.runs.len(),
        human(watch.elapsed()),
        profile.name(),
        human(profile.removal()),
        load()
    );
    // After a failure the measured runs are still shown, but the bench has no result.
    ended?;
    if args.measured.json {
        println!("{}", figures::document(&bench.runs, profile.name()));
    }
    Ok(())
}

/// Forms a cluster of three nodes, and measures the failover of its leader and then of a follower.
pub(super) async fn of_leader_and_follower(
    binary: &Path,
    node_args: NodeArgs,
) -> anyhow::Result<Vec<Run>> {
    let mut bench = Bench {
        binary,
        node_args,
        nodes: 3,
        is_secured: false,
        rng: fastrand::Rng::new(),
        progress: ProgressBar::hidden(),
        runs: Vec::new(),
    };
    bench.run(2).await?;
    Ok(bench.runs)
}

/// Returns the average load of the machine over the last minute, which is printed with every
/// result.
pub(super) fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}

struct Bench<'a> {
    binary: &'a Path,
    node_args: NodeArgs,
    nodes: usize,
    is_secured: bool,
    rng: fastrand::Rng,
    progress: ProgressBar,
    runs: Vec<Run>,
}

/// A cluster that is healthy at the start of each run.
pub(super) struct Subject {
    pub(super) cluster: Cluster,
    pub(super) records: Records,
    pub(super) lines: Receiver<Line>,
    pub(super) watch: Stopwatch,
}

impl Subject {
    /// Forms a cluster of `nodes` nodes and waits until it is healthy.
    pub(super) async fn form(
        binary: &Path,
        node_args: NodeArgs,
        nodes: usize,
        is_secured: bool,
    ) -> anyhow::Result<Self> {
        let mut cluster = Cluster::new(binary, node_args)?;
        let watch = Stopwatch::start();
        let lines = cluster.listen(watch);
        let ids: Vec<String> = (1..=nodes).map(|n| format!("node-{n}")).collect();
        for id in &ids {
            cluster.add(id)?;
        }
        let seeds: anyhow::Result<Vec<String>> = ids
            .iter()
            .map(|id| Ok(cluster.member(id)?.address()))
            .collect();
        let seeds = seeds?;
        let shared = is_secured.then(|| Token::generate(Grant::Join));
        let shared = shared.transpose()?.map(|token| token.to_string());
        for id in &ids {
            if let Some(token) = &shared {
                cluster.set_option(id, "TOKEN", token)?;
            }
            cluster.start(id, &seeds)?;
        }
        let token = match is_secured {
            true => Some(operate(&mut cluster, &ids[0]).await?),
            false => None,
        };
        healthy(&mut cluster).await?;
        let seeds = cluster.seeds();
        let records = match token {
            Some(token) => Records::connect_over(TcpNetwork::shared(), &token, &seeds).await?,
            None => Records::connect(&seeds).await?,
        };
        Ok(Self {
            cluster,
            records,
            lines,
            watch,
        })
    }
}

/// Creates a token for the bench through `id`, as soon as the cluster is formed.
async fn operate(cluster: &mut Cluster, id: &str) -> anyhow::Result<Token> {
    let mut made = String::new();
    let make = async |cluster: &Cluster| {
        made = cluster.create_token(id, "operate", "bench").await?;
        Ok(())
    };
    cluster
        .wait_until("a token", RECOVERY_TIMEOUT, make)
        .await?;
    cluster.authenticate_with(&made)?;
    Ok(made.parse()?)
}

impl Bench<'_> {
    async fn run(&mut self, runs: usize) -> anyhow::Result<()> {
        while self.runs.len() < runs {
            self.progress.set_message("forming a cluster");
            let mut subject =
                Subject::form(self.binary, self.node_args, self.nodes, self.is_secured).await?;
            for _ in 0..RUNS_PER_CLUSTER.min(runs - self.runs.len()) {
                let measured = Box::pin(self.kill_one(&mut subject)).await;
                let run = measured.with_context(|| {
                    let kept = subject.cluster.keep_directory();
                    format!("run {}, logs in {}", self.runs.len() + 1, kept.display())
                })?;
                self.runs.push(run);
                self.progress.inc(1);
            }
        }
        Ok(())
    }

    /// Does one run. The cluster is healthy before and after it.
    async fn kill_one(&mut self, subject: &mut Subject) -> anyhow::Result<Run> {
        let of_leader = self.runs.len().is_multiple_of(2);
        let leader = subject.cluster.leader().await?;
        let victim = if of_leader {
            leader
        } else {
            let ids = subject.cluster.up();
            let followers: Vec<String> = ids.into_iter().filter(|id| *id != leader).collect();
            self.rng.choice(&followers).context("no follower")?.clone()
        };
        let whom = if of_leader { "leader" } else { "follower" };
        self.progress
            .set_message(format!("killing {victim}, {whom}"));
        let view = subject.cluster.newest_view().await?;
        let owned = view.partitions.iter().enumerate();
        let owned = owned.filter(|(_, row)| row.primary.as_ref() == Some(&victim));
        let owned: Vec<u64> = owned.map(|(partition, _)| partition as u64).collect();
        let partition = *self
            .rng
            .choice(&owned)
            .with_context(|| format!("{victim} is not the primary of any partition"))?;
        let key = self.key_of(&subject.records, partition)?;
        subject
            .records
            .put(&key, b"before", FAILOVER_TIMEOUT)
            .await?;

        while subject.lines.try_recv().is_ok() {}
        let killed = subject.watch.elapsed();
        subject.cluster.kill(&victim)?;
        let mut notes = Notes::new(&victim, owned, partition, of_leader);
        let write = async {
            loop {
                let accepted = subject
                    .records
                    .write(&key, b"after", FAILOVER_TIMEOUT)
                    .await?;
                // The victim may have sent a response just before it was killed.
                if accepted.node != victim {
                    return anyhow::Ok((accepted, subject.watch.elapsed()));
                }
            }
        };
        let read = async {
            while !notes.is_complete() {
                let line = subject.lines.recv().await;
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

        self.progress.set_message("healing");
        subject.cluster.restart(&victim)?;
        healthy(&mut subject.cluster).await?;
        Ok(run)
    }

    /// Returns an unused key of `partition`.
    fn key_of(&mut self, records: &Records, partition: u64) -> anyhow::Result<String> {
        for _ in 0..1_000_000 {
            let key = format!("bench/{:016x}", self.rng.u64(..));
            if records.locate(&key).0 as u64 == partition {
                return Ok(key);
            }
        }
        bail!("no key of partition {partition} was found");
    }
}

async fn healthy(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster
        .wait_until("a healthy cluster", RECOVERY_TIMEOUT, check_health)
        .await?;
    Ok(())
}

/// Checks that all running nodes are ready and show the same recovered cluster.
pub(super) async fn check_health(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.all_ready().await?;
    convergence::healed(&cluster.views().await?, &cluster.up())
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
}
