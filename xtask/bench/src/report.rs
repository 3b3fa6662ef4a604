//! `cargo xtask bench` without a subcommand: the performance report, beside etcd and Valkey.
//!
//! Each section returns rows, and `row` prints them. docs/reference/performance.md explains the
//! method.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::json;
use xtask::workspace::root;
use xtask::{runtime, ui};

use super::command::framed;
use super::programs::{Program, Programs};
use super::row::{self, Row};
use super::subjects::{
    agent, balancing, calls, failover, footprint, formation, idle, library, objects, records, resp,
    services, sqlite, throughput,
};
use super::turns::Turns;

/// Options of the report.
#[derive(Args)]
pub(crate) struct ReportArgs {
    /// Measure only these sections.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "SECTIONS")]
    only: Vec<Section>,
    /// Build nothing, and take `kv`, `resp`, `hooks`, `embed`, `measure`, `measure-calls`,
    /// `measure-hiqlite`, `sqlite`, `clusterkit`, `clusterkit-agent`, `kv-f3c2f78` and
    /// `kv-56d6c244` from this directory. Rows whose program is missing are skipped.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Number of runs of each section, each on new processes. A row shows their median and range.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=99))]
    runs: u8,
    /// Number of rounds of each load in a run, and of kills of each kind. The figure of the run is
    /// their median.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Seconds that one round of a load takes.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=20))]
    seconds: u8,
    /// Print the results as one JSON object on the last line. It is always saved as
    /// target/bench.json.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Section {
    /// Commits of the control plane, against etcd.
    Commits,
    /// Typed calls, against Valkey with three primaries and the same batching.
    Calls,
    /// Inserts and reads of `clusterkit new --sqlite`, against hiqlite, which is built for it.
    Sqlite,
    /// Writes and reads of `kv`, against Valkey.
    Kv,
    /// `OnDisk` with 200,000 records, against etcd and against the release 56d6c244, which is built
    /// for it.
    Records,
    /// `OnDisk` with 2 million records. Needs 15 GB of disk space.
    ManyRecords,
    /// Writes and reads of `resp`, against Valkey, with the same requests.
    Resp,
    /// The latency of `resp`'s writes on disk over a minute, against Valkey.
    RespLatency,
    /// What request ids, subscribers and timers cost `kv`.
    Services,
    /// How even the balancer makes the load, and with how many handovers.
    Balancing,
    /// Replicated writes through the library, without HTTP.
    Library,
    /// Writes of the Go releases' clients, against the release f3c2f78, which is built for it.
    GoClients,
    /// Memory, CPU and traffic of an idle cluster, against etcd.
    Idle,
    /// The time from `kill -9` to the first write and read, against etcd.
    Failover,
    /// Requests through `clusterkit-agent`, against nginx, and the failover when its application
    /// dies.
    Agent,
    /// A FastAPI handler on the objects of the agent, against the same on Valkey.
    Objects,
    /// The CPU and the memory that a million idle objects cost.
    IdleObjects,
    /// Lookups of keys, and the planning of a rebalance.
    Placement,
    /// The time and the CPU to form a cluster.
    Formation,
    /// The size of a binary.
    Footprint,
}

impl Section {
    const fn programs(self) -> &'static [Program] {
        match self {
            Self::Commits | Self::Idle => &[Program::Hooks],
            Self::Kv | Self::Services | Self::Balancing | Self::ManyRecords => &[Program::Kv],
            Self::Calls => &[Program::MeasureCalls],
            Self::Sqlite => &[
                Program::Sqlite,
                Program::MeasureCalls,
                Program::MeasureHiqlite,
            ],
            Self::Records => &[Program::Kv, Program::UnbufferedKv],
            Self::Resp | Self::RespLatency => &[Program::Resp],
            Self::Library => &[Program::Kv, Program::Measure],
            Self::GoClients => &[Program::Kv, Program::FirstKv],
            Self::Failover => &[Program::Kv, Program::Cli],
            Self::Agent | Self::Objects | Self::IdleObjects => &[Program::Agent],
            Self::Placement => &[Program::Measure],
            Self::Formation => &[Program::Kv, Program::Hooks],
            Self::Footprint => &[Program::Embed, Program::Hooks],
        }
    }

    /// Measures the section `runs` times. Every run returns the same rows in the same order.
    fn repeat(self, runs: u8, programs: &Programs, turns: &mut Turns) -> anyhow::Result<Vec<Row>> {
        let mut run = || runtime::run(async { Ok(self.measure(programs, turns).await) });
        let mut rows = run()?;
        for _ in 1..runs {
            for (row, later) in rows.iter_mut().zip(run()?) {
                row.add_run(later);
            }
        }
        Ok(rows)
    }

    async fn measure(self, programs: &Programs, turns: &mut Turns) -> Vec<Row> {
        match self {
            Self::Commits => Box::pin(throughput::commits(programs, turns)).await,
            Self::Calls => Box::pin(calls::rows(programs, turns)).await,
            Self::Sqlite => Box::pin(sqlite::rows(programs, turns)).await,
            Self::Kv => Box::pin(throughput::kv(programs, turns)).await,
            Self::Records => Box::pin(records::rows(programs)).await,
            Self::ManyRecords => Box::pin(records::growth(programs)).await,
            Self::Resp => Box::pin(resp::rates(programs, turns)).await,
            Self::RespLatency => Box::pin(resp::latency(programs)).await,
            Self::Services => Box::pin(services::rows(programs, turns)).await,
            Self::Balancing => Box::pin(balancing::rows(programs)).await,
            Self::Library => Box::pin(library::writes(programs, turns)).await,
            Self::GoClients => Box::pin(throughput::go_clients(programs, turns)).await,
            Self::Idle => Box::pin(idle::rows(programs)).await,
            Self::Failover => Box::pin(failover::rows(programs, turns.rounds)).await,
            Self::Agent => Box::pin(agent::rows(programs, turns)).await,
            Self::Objects => Box::pin(objects::handlers(programs, turns)).await,
            Self::IdleObjects => Box::pin(objects::idle(programs)).await,
            Self::Placement => Box::pin(library::placement(programs)).await,
            Self::Formation => Box::pin(formation::rows(programs)).await,
            Self::Footprint => footprint::rows(programs),
        }
    }
}

/// Prints the report. A failed row makes it an error; a skipped row or a missed target does not.
pub(crate) fn run(args: &ReportArgs) -> anyhow::Result<()> {
    let mut sections = Section::value_variants().to_vec();
    sections.retain(|section| args.only.is_empty() || args.only.contains(section));
    let needed = sections.iter().flat_map(|section| section.programs());
    let programs = Programs::prepare(needed.copied().collect(), args.programs.as_deref())?;
    let mut turns = Turns::new(args.rounds, Duration::from_secs(args.seconds.into()));
    let mut rows = Vec::new();
    let mut documents = Vec::new();
    framed(args.json, |machine| {
        println!("{}", row::HEADER);
        for section in sections {
            let spinner = ui::spinner(format!("measuring {section:?}"));
            let measured = section.repeat(args.runs, &programs, &mut turns);
            spinner.finish_and_clear();
            for row in measured? {
                println!("{row}");
                let mut document = row.document();
                document["section"] = json!(section);
                documents.push(document);
                rows.push(row);
            }
        }
        print!("{}{}", row::notes(&rows), turns.table());

        let document = json!({
            "machine": machine,
            "runs": args.runs,
            "rounds": args.rounds,
            "seconds": args.seconds,
            "rows": documents,
            "loads": turns.document(),
        });
        let target = root()?.join("target");
        let path = target.join("bench.json");
        std::fs::create_dir_all(&target)
            .and_then(|()| std::fs::write(&path, format!("{document:#}\n")))
            .with_context(|| format!("cannot write {}", path.display()))?;
        println!("\nsaved as target/bench.json");
        Ok(document)
    })?;
    let failed = rows.iter().filter(|row| row.has_failed()).count();
    ensure!(failed == 0, "{failed} of {} rows failed", rows.len());
    Ok(())
}
