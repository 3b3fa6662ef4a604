//! Runs many seeds in several worker processes: first the regressions, then the requested seeds.
//!
//! A worker is another process of this binary that prints one line per seed. If a worker dies or
//! prints nothing for too long, the seed that it was running gets a violation, and another worker
//! runs the remaining seeds.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use clusterkit_base::clock::Stopwatch;
use clusterkit_sim::{FaultSchedule, Level, OpenChecks, SeedOutcome, Violation};
use console::style;
use indicatif::{ProgressBar, ProgressStyle};
use sim_lab::CheckTable;

use crate::cli::Cli;
use crate::regressions;

/// Timeout for one seed, which detects infinite loops. A cluster of 1,100 nodes takes over four
/// minutes on a slow machine. Each hour of `--hours` adds the same time again.
const SEED_MAX: Duration = Duration::from_secs(1_200);
/// Number of violations that are shrunk and printed in full. Further ones are only counted.
const SHOWN_MAX: usize = 5;
/// Maximum number of runs for shrinking one schedule.
const SHRINK_TRIES: u32 = 400;

/// Without `--level`, one seed of `full` runs for this many seeds of `core`.
const CORE_SEEDS_PER_FULL: u64 = 20;

/// Totals over all seeds that ran.
#[derive(Default)]
struct Tally {
    seeds: u64,
    violations: usize,
    virtual_time: Duration,
    /// The checks of the current level.
    table: CheckTable,
}

/// Runs the regressions and the requested seeds. Returns true if every invariant held and no check
/// ran too rarely.
pub(crate) fn run(cli: &Cli) -> Result<bool, String> {
    let watch = Stopwatch::start();
    let mut tally = Tally::default();
    let levels = match cli.level {
        Some(level) => vec![(level, cli.seeds)],
        None => vec![
            (Level::Core, cli.seeds),
            (Level::Full, cli.seeds.div_ceil(CORE_SEEDS_PER_FULL)),
        ],
    };
    let mut reaches_floors = true;
    for (level, seeds) in levels {
        // With these options, some checks can never run.
        let is_narrowed = cli.nodes.is_some() || cli.hours.is_some() || cli.external_log;
        tally.table = if is_narrowed {
            CheckTable::default()
        } else {
            CheckTable::with_floors(level, cli.objects)
        };
        if !is_narrowed && !cli.objects && !cli.on_disk {
            run_regressions(cli, level, &mut tally)?;
        }
        let on_etcd = if level == Level::Full && !cli.external_log {
            seeds / 3
        } else {
            0
        };
        let mut cli = Cli {
            level: Some(level),
            seeds: seeds - on_etcd,
            ..cli.clone()
        };
        run_level(&cli, level, &mut tally)?;
        if on_etcd > 0 {
            cli.from = cli.from.saturating_add(cli.seeds);
            cli.seeds = on_etcd;
            cli.external_log = true;
            println!("on etcd, from seed {}:", cli.from);
            run_level(&cli, level, &mut tally)?;
        }
        println!("\n{}", tally.table);
        for checker in tally.table.too_rare() {
            println!(
                "{} `{checker}` is below its floor",
                style("too rare:").red().bold()
            );
            reaches_floors = false;
        }
    }
    let Tally {
        seeds,
        violations,
        virtual_time,
        ..
    } = tally;
    let hours = virtual_time.as_secs_f64() / 3_600.0;
    let wall = watch.elapsed().as_secs_f64();
    println!(
        "{seeds} seeds, {violations} violations, {hours:.1} virtual hours, {wall:.1} wall seconds"
    );
    Ok(violations == 0 && reaches_floors)
}

fn run_regressions(cli: &Cli, level: Level, tally: &mut Tally) -> Result<(), String> {
    let mut all = regressions::read()?;
    all.retain(|regression| regression.level == level);
    let run = |regression: &regressions::Regression| {
        let cli = Cli {
            level: Some(level),
            nodes: regression.nodes,
            external_log: regression.external_log,
            objects: regression.objects,
            ..cli.clone()
        };
        Pool::new(&cli).once(regression.seed, Some(&regression.faults))
    };
    for group in all.chunks(cli.jobs.max(1)) {
        let outcomes = std::thread::scope(|scope| {
            let threads = Vec::from_iter(
                group
                    .iter()
                    .map(|regression| scope.spawn(|| run(regression))),
            );
            Vec::from_iter(threads.into_iter().map(|thread| thread.join()))
        });
        for (regression, outcome) in group.iter().zip(outcomes) {
            let outcome = outcome.expect("invariant: only workers panic")?;
            tally.virtual_time += outcome.virtual_time;
            if let Some(violation) = outcome.violation {
                tally.violations += 1;
                println!("violation: {violation}\n{regression}");
            }
        }
    }
    println!("{level}: ran {} regressions", all.len());
    Ok(())
}

fn run_level(cli: &Cli, level: Level, tally: &mut Tally) -> Result<(), String> {
    let mut found = Vec::new();
    let mut open_checks = OpenChecks::default();
    let mut runs = 0_u32;
    let mut excused_runs = 0_u32;
    let mut hashes: BTreeMap<u64, u64> = BTreeMap::new();

    let pool = Pool::new(cli);
    let times = if cli.twice { 2 } else { 1 };
    let bar = progress(cli.seeds * times);
    let mut ranges = Vec::new();
    for _ in 0..times {
        ranges.extend(chunks(cli));
    }
    pool.run(ranges, |mut outcome| {
        bar.inc(1);
        tally.seeds += 1;
        open_checks += outcome.open_checks;
        runs += 1;
        excused_runs += u32::from(outcome.open_checks.excused > 0);
        tally.virtual_time += outcome.virtual_time;
        let seed = outcome.seed;
        let hash = outcome.trace_hash;
        if !hashes.contains_key(&seed) {
            tally.table.add(&outcome);
        }
        let before = hashes.insert(seed, hash).filter(|before| *before != hash);
        if let Some(before) = before.filter(|_| outcome.violation.is_none()) {
            let detail = format!("trace hash {hash:016x}, but {before:016x} in the first run");
            outcome.violation = Some(Violation::new("same-every-time", detail, Duration::ZERO));
        }
        if outcome.violation.is_some() {
            // `bar.println` is not used, because it prints nothing without a terminal.
            bar.suspend(|| println!("violation: seed {seed}: {}", rule(&outcome)));
            found.push(outcome);
        }
        true
    })?;
    bar.finish_and_clear();
    if cli.hashes {
        for (seed, hash) in &hashes {
            println!("{level} seed {seed} {hash:016x}");
        }
    }
    found.sort_by_key(|outcome| outcome.seed);
    for outcome in found.iter().take(SHOWN_MAX) {
        explain(cli, outcome)?;
    }
    let mut rules: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for outcome in &found {
        rules.entry(rule(outcome)).or_default().push(outcome.seed);
    }
    for (rule, seeds) in rules {
        let some: Vec<String> = seeds.iter().take(8).map(ToString::to_string).collect();
        println!("{rule}: {} seeds, {} ...", seeds.len(), some.join(" "));
    }
    let share = 100.0 * f64::from(excused_runs) / f64::from(runs.max(1));
    println!(
        "{level}: checks: {open_checks}; {excused_runs} of {runs} runs ({share:.1}%) have an \
         excused loss"
    );
    tally.violations += found.len();
    Ok(())
}

fn rule(outcome: &SeedOutcome) -> &str {
    outcome
        .violation
        .as_ref()
        .map_or("", |violation| &violation.rule)
}

fn progress(seeds: u64) -> ProgressBar {
    let bar = ProgressBar::new(seeds);
    let looks = "{bar:30} {pos}/{len} seeds, {per_sec}, {eta} left {msg}";
    if let Ok(style) = ProgressStyle::with_template(looks) {
        bar.set_style(style);
    }
    bar
}

/// Splits the requested seeds into ranges for the workers.
fn chunks(cli: &Cli) -> impl Iterator<Item = (u64, u64)> {
    let size = match cli.level() {
        Level::Core => 250,
        // A new process starts after a few seeds, so that one run cannot influence many later runs.
        Level::Full => 5,
    };
    let end = cli.from.saturating_add(cli.seeds);
    (cli.from..end)
        .step_by(size)
        .map(move |from| (from, (end - from).min(size as u64)))
}

/// Shrinks the fault schedule of a violation and prints the command that repeats the run.
fn explain(cli: &Cli, outcome: &SeedOutcome) -> Result<(), String> {
    let Some(violation) = &outcome.violation else {
        return Ok(());
    };
    let seed = outcome.seed;
    let level = outcome.level;
    println!(
        "\n{} seed {seed}: {violation}",
        style("violation:").red().bold()
    );
    let nodes = cli
        .nodes
        .map(|nodes| format!(" --nodes {nodes}"))
        .unwrap_or_default();
    let hours = cli
        .hours
        .map(|hours| format!(" --hours {hours}"))
        .unwrap_or_default();
    let objects = if cli.objects { " --objects" } else { "" };
    let store = if cli.on_disk { " --on-disk" } else { "" };
    let log = if cli.external_log {
        " --external-log"
    } else {
        ""
    };
    println!(
        "  repeat with: cargo xtask sim --level {level}{nodes}{hours}{log}{objects}{store} --seed \
         {seed} --trace"
    );
    let Some(whole) = faults_of(cli, seed) else {
        return Ok(());
    };
    let pool = Pool::new(cli);
    let mut failed = None;
    let shrunk = whole.shrink(SHRINK_TRIES, |faults| match pool.once(seed, Some(faults)) {
        Ok(again) => rule(&again) == violation.rule,
        Err(error) => {
            failed = Some(error);
            false
        }
    });
    if let Some(error) = failed {
        println!("  cannot shrink the fault schedule: {error}");
    }
    let left = shrunk.schedule.faults().len();
    let all = whole.faults().len();
    println!(
        "  {left} of {all} faults still cause this violation ({} runs). Pass them on standard \
         input with --faults:",
        shrunk.tries
    );
    for fault in shrunk.schedule.faults() {
        println!("    {fault}");
    }
    Ok(())
}

/// Returns the faults that `seed` draws, or `None` if they depend on a run that panics.
fn faults_of(cli: &Cli, seed: u64) -> Option<FaultSchedule> {
    crate::worker::faults(cli, seed)
}

/// Runs seeds in worker processes, `--jobs` at a time.
pub(crate) struct Pool<'a> {
    cli: &'a Cli,
}

impl<'a> Pool<'a> {
    pub(crate) const fn new(cli: &'a Cli) -> Self {
        Self { cli }
    }

    /// Runs every range of seeds, `(from, count)`, and passes each outcome to `each`. Stops when
    /// `each` returns false.
    pub(crate) fn run(
        &self,
        ranges: Vec<(u64, u64)>,
        mut each: impl FnMut(SeedOutcome) -> bool,
    ) -> Result<(), String> {
        let queue = Mutex::new(ranges.into_iter());
        let next = || queue.lock().ok().and_then(|mut queue| queue.next());
        std::thread::scope(|scope| {
            let (send, outcomes) = channel();
            for _ in 0..self.cli.jobs.max(1) {
                let send = send.clone();
                let next = &next;
                scope.spawn(move || {
                    while let Some((from, count)) = next() {
                        if !self.work_off(from, count, &send) {
                            return;
                        }
                    }
                });
            }
            drop(send);
            for outcome in outcomes {
                if !each(outcome?) {
                    // The workers stop when they cannot send their next outcome.
                    break;
                }
            }
            Ok(())
        })
    }

    /// Runs `count` seeds, starting at `from`, and starts a new worker whenever one dies. Returns
    /// false if the receiver of the outcomes is closed.
    fn work_off(&self, from: u64, count: u64, send: &Sender<Result<SeedOutcome, String>>) -> bool {
        let end = from + count;
        let mut at = from;
        while at < end {
            let mut worker = match self.start(at, end - at, None) {
                Ok(worker) => worker,
                Err(error) => {
                    let _ = send.send(Err(error));
                    return false;
                }
            };
            let lines = lines_of(&mut worker);
            while at < end {
                let outcome = match lines.recv_timeout(self.seed_max()) {
                    Ok(line) => line
                        .parse::<SeedOutcome>()
                        .map_err(|error| error.to_string()),
                    Err(RecvTimeoutError::Timeout) => {
                        Ok(self.died(at, &format!("no outcome within {:?}", self.seed_max())))
                    }
                    Err(RecvTimeoutError::Disconnected) => {
                        let status = worker
                            .wait()
                            .map_or_else(|error| error.to_string(), |s| s.to_string());
                        Ok(self.died(at, &format!("the worker process ended: {status}")))
                    }
                };
                at += 1;
                let died = matches!(&outcome, Ok(outcome) if rule(outcome) == "processes-live");
                if send.send(outcome).is_err() {
                    let _ = worker.kill();
                    let _ = worker.wait();
                    return false;
                }
                if died {
                    let _ = worker.kill();
                    break;
                }
            }
            let _ = worker.wait();
        }
        true
    }

    /// Runs one seed in its own process.
    pub(crate) fn once(
        &self,
        seed: u64,
        faults: Option<&FaultSchedule>,
    ) -> Result<SeedOutcome, String> {
        let mut worker = self.start(seed, 1, faults)?;
        let lines = lines_of(&mut worker);
        let line = lines.recv_timeout(self.seed_max());
        let _ = worker.kill();
        let _ = worker.wait();
        match line {
            Ok(line) => line
                .parse::<SeedOutcome>()
                .map_err(|error| error.to_string()),
            Err(_) => Ok(self.died(seed, "the worker process ended without an outcome")),
        }
    }

    /// Returns the timeout for one seed.
    fn seed_max(&self) -> Duration {
        SEED_MAX * (1 + self.cli.hours.unwrap_or(0))
    }

    fn died(&self, seed: u64, how: &str) -> SeedOutcome {
        let violation = Violation::new("processes-live", how, Duration::ZERO);
        SeedOutcome::new(seed, self.cli.level(), Some(violation), Duration::ZERO, 0)
    }

    fn start(
        &self,
        from: u64,
        seeds: u64,
        faults: Option<&FaultSchedule>,
    ) -> Result<Child, String> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut command = Command::new(program);
        command
            .arg("--worker")
            .args(["--level", self.cli.level().name()]);
        command.args(["--from", &from.to_string(), "--seeds", &seeds.to_string()]);
        if let Some(nodes) = self.cli.nodes {
            command.args(["--nodes", &nodes.to_string()]);
        }
        if let Some(hours) = self.cli.hours {
            command.args(["--hours", &hours.to_string()]);
        }
        if self.cli.objects {
            command.arg("--objects");
        }
        if self.cli.on_disk {
            command.arg("--on-disk");
        }
        if self.cli.external_log {
            command.arg("--external-log");
        }
        if let Some(bug) = &self.cli.plant {
            command.args(["--plant", bug]);
        }
        let stdin = if faults.is_some() {
            Stdio::piped()
        } else {
            Stdio::null()
        };
        if faults.is_some() {
            command.arg("--faults");
        }
        // A panic is part of the outcome. Its backtrace would only hide the other output.
        command
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut worker = command
            .spawn()
            .map_err(|error| format!("cannot start a worker: {error}"))?;
        if let (Some(faults), Some(mut stdin)) = (faults, worker.stdin.take()) {
            let written = stdin.write_all(faults.to_string().as_bytes());
            written.map_err(|error| format!("cannot send the faults to a worker: {error}"))?;
        }
        Ok(worker)
    }
}

/// Reads the output lines of a worker in a thread, so that the receiver can wait with a timeout.
fn lines_of(worker: &mut Child) -> Receiver<String> {
    let (send, lines) = channel();
    if let Some(stdout) = worker.stdout.take() {
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if send.send(line).is_err() {
                    return;
                }
            }
        });
    }
    lines
}
