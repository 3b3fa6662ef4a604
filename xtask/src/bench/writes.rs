//! `cargo xtask bench writes`: counts the writes that a cluster of three nodes acknowledges in a second, and measures
//! the memory that records take.
//!
//! With `--against`, a second binary runs in turn with the measured one; with `--secured`, the same binary in a secured
//! cluster. Only the ratios say something about the binaries: the rest depends on the machine. The rows "no write" show
//! the cost of a request that does nothing: no write can be faster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use clusterkit_http::Method;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::task::block_in_place;

use super::failover::{Subject, load};
use super::figures::median;
use super::generator::{self, Operation};
use super::measured::Measured;
use super::protocol::{Protocol, http};
use super::usage::anonymous_memory;
use crate::clock::Stopwatch;
use crate::harness::{Cluster, Member};
use crate::kv::Records;
use crate::{runtime, ui};

const NODES: usize = 3;
/// Number of different keys in the measurements of speed.
const KEYS: u32 = 3_000;
/// The value of every write.
pub(super) const VALUE: &str = match str::from_utf8(&[b'v'; 100]) {
    Ok(text) => text,
    Err(_) => unreachable!(),
};
/// Number of records in the measurement of memory.
const RECORDS: u32 = 20_000;
/// Number of writers that make these records.
const MAKERS: u16 = 64;
/// Timeout for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `cargo xtask bench writes`.
#[derive(Args)]
pub(crate) struct WritesArgs {
    /// Numbers of concurrent writers.
    #[arg(long, value_delimiter = ',', default_values_t = [16, 64, 256])]
    writers: Vec<u16>,
    /// Seconds that each measurement takes. On a noisy machine, many rounds of 0.1 give the best ratios.
    #[arg(long, default_value = "2", value_parser = seconds)]
    seconds: Duration,
    /// Number of rounds. The result is the median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Measure this binary, too: for example `kv` of an earlier commit.
    #[arg(long, value_name = "PATH")]
    against: Option<PathBuf>,
    /// Measure a secured cluster, too. All writers then use `clusterkit-client`, which lowers the throughput.
    #[arg(long)]
    secured: bool,
    #[command(flatten)]
    measured: Measured,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|it| (0.05..=255.0).contains(it));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or("must be 0.05 to 255")
}

/// A cluster that is measured.
#[derive(Debug)]
struct Program {
    path: PathBuf,
    name: &'static str,
    is_secured: bool,
}

/// What is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    Records,
    /// Records whose keys are all in one partition.
    OnePartition,
    /// Custom data: each write is an entry of the Raft log.
    Log,
    /// Records, as the clients of the Go releases write them: to every node, on new connections.
    Earlier,
    /// Nothing: the requests ask for `/health`.
    Nothing,
}

/// One measurement of speed.
#[derive(Clone, Copy, Debug)]
struct Load {
    writers: u16,
    what: What,
}

/// What was measured of one program.
#[derive(Debug, Default)]
struct Found {
    /// Writes per second: one list for each load, with one value for each round.
    rates: Vec<Vec<f64>>,
    /// How much memory a node uses at the start, in bytes.
    begun: u64,
    /// How much memory the records have added to the node that has grown most, in bytes.
    grown: u64,
}

/// Runs the bench.
pub(crate) fn run(args: &WritesArgs) -> anyhow::Result<()> {
    let path = args.measured.prepare()?;
    let program = |path: &Path, name, is_secured| Program {
        path: path.to_owned(),
        name,
        is_secured,
    };
    let mut programs = vec![program(&path, "writes/s", false)];
    let other = args.against.as_deref();
    programs.extend(other.map(|path| program(path, "other program", false)));
    programs.extend(args.secured.then(|| program(&path, "secured", true)));
    let most = args.writers.iter().max().copied().unwrap_or(1);
    let each = |what| {
        let writers = args.writers.iter();
        writers.map(move |&writers| Load { writers, what })
    };
    let mut loads: Vec<Load> = each(What::Records).collect();
    loads.extend([What::OnePartition, What::Log].map(|what| Load {
        writers: most,
        what,
    }));
    if !args.secured {
        loads.extend(each(What::Earlier).take(1).chain(each(What::Nothing)));
    }
    ui::headline(&format!("bench writes: {NODES} nodes, load {}", load()));
    let found = runtime::run(measure(args, &programs, &loads))?;

    let mut header = vec![String::from("writers"), programs[0].name.to_owned()];
    for other in &programs[1..] {
        header.extend([other.name, "ratio"].map(str::to_owned));
    }
    let mut rows = vec![header];
    for (at, load) in loads.iter().enumerate() {
        let what = match load.what {
            What::Records => "",
            What::OnePartition => ", one partition",
            What::Log => ", Raft log entries",
            What::Earlier => ", clients of the Go releases",
            What::Nothing => ", no write",
        };
        let rates: Vec<f64> = found.iter().map(|found| median(&found.rates[at])).collect();
        let mut row = vec![
            format!("{}{what}", load.writers),
            format!("{:.0}", rates[0]),
        ];
        for (other, rate) in found.iter().zip(&rates).skip(1) {
            // Within one round, the machine changes least.
            let rounds = found[0].rates[at].iter().zip(&other.rates[at]);
            let ratio = median(&Vec::from_iter(rounds.map(|(ours, theirs)| ours / theirs)));
            row.extend([format!("{rate:.0}"), format!("{ratio:.2}")]);
        }
        rows.push(row);
    }
    print!("{}", ui::table(&rows));
    println!();
    for (program, found) in programs.iter().zip(&found) {
        let [begun, grown] = [found.begun, found.grown].map(|bytes| bytes.div_ceil(1 << 20));
        println!(
            "  {}: a node uses {begun} MiB, and {grown} MiB more with {RECORDS} records of 100 bytes",
            program.name
        );
    }
    if args.measured.json {
        let rows = loads.iter().enumerate().map(|(at, load)| {
            let rates = found.iter().map(|found| median(&found.rates[at]).round());
            json!({
                "writers": load.writers,
                "one_partition": load.what == What::OnePartition,
                "log": load.what == What::Log,
                "earlier_clients": load.what == What::Earlier,
                "no_write": load.what == What::Nothing,
                "writes_per_s": rates.collect::<Vec<_>>(),
            })
        });
        let grown: Vec<u64> = found.iter().map(|found| found.grown).collect();
        println!(
            "{}",
            json!({"loads": rows.collect::<Vec<_>>(), "grown_bytes": grown})
        );
    }
    Ok(())
}

async fn measure(
    args: &WritesArgs,
    programs: &[Program],
    loads: &[Load],
) -> anyhow::Result<Vec<Found>> {
    let rounds = u64::from(args.rounds) * programs.len() as u64;
    let bar = ui::bar("writing", rounds * loads.len() as u64);
    let mut clusters = Vec::new();
    for program in programs {
        clusters.push(prepare(program, args, loads.len()).await?);
    }
    for _ in 0..args.rounds {
        for (at, load) in loads.iter().enumerate() {
            for (subject, found) in &mut clusters {
                let lasts = args.seconds;
                found.rates[at].push(match args.secured || load.what == What::Log {
                    true => rate(subject, *load, lasts).await?,
                    false => block_in_place(|| prepared(subject, *load)?.run(lasts))?.per_second,
                });
                bar.inc(1);
            }
        }
    }
    bar.finish_and_clear();
    for (subject, _) in &mut clusters {
        subject.cluster.check_alive()?;
    }
    Ok(clusters.into_iter().map(|(_, found)| found).collect())
}

/// Forms a cluster of `program`, and measures the memory that the first records take.
async fn prepare(
    program: &Program,
    args: &WritesArgs,
    loads: usize,
) -> anyhow::Result<(Subject, Found)> {
    let node_args = args.measured.node_args;
    let mut subject = Subject::form(&program.path, node_args, NODES, program.is_secured).await?;
    // The bench does not read the lines of the nodes.
    subject.lines.close();
    let before = memory(&subject.cluster)?;
    let records = &subject.records;
    let makers = (0..MAKERS).map(|maker| async move {
        for number in (u32::from(maker)..RECORDS).step_by(MAKERS.into()) {
            let key = format!("record/{number}");
            records.put(&key, VALUE.as_bytes(), WRITE_TIMEOUT).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(makers).await?;
    let after = memory(&subject.cluster)?;
    let grown = before.iter().zip(&after);
    let grown = grown.map(|(before, after)| after.saturating_sub(*before));
    let found = Found {
        rates: vec![Vec::new(); loads],
        begun: before.iter().max().copied().unwrap_or_default(),
        grown: grown.max().unwrap_or_default(),
    };
    Ok((subject, found))
}

/// Returns the keys of a measurement.
fn keys(records: &Records, is_hot: bool) -> Vec<String> {
    let all = (0..).map(|number: u32| format!("key/{number}"));
    let (hot, _) = records.locate("key/0");
    let chosen = all.filter(|key| !is_hot || records.locate(key).0 == hot);
    let count = if is_hot { KEYS / 10 } else { KEYS };
    chosen.take(count as usize).collect()
}

/// Writes for about `lasts`, and returns the number of acknowledged writes per second.
async fn rate(subject: &Subject, load: Load, lasts: Duration) -> anyhow::Result<f64> {
    let (records, cluster) = (&subject.records, &subject.cluster);
    let keys = &keys(records, load.what == What::OnePartition);
    let leader = &cluster.leader().await?;
    let watch = Stopwatch::start();
    let writing = (0..load.writers).map(|writer| async move {
        let mut done = 0_u32;
        let all = keys.iter().cycle().skip(writer.into());
        let mut keys = all.step_by(load.writers.into());
        while watch.elapsed() < lasts {
            if load.what == What::Log {
                let path = format!("/v1/data/writer-{writer}");
                let value = Some(json!(done));
                cluster.send(Method::Put, leader, &path, value).await?;
            } else {
                let key = keys.next().context("there are keys")?;
                records.put(key, VALUE.as_bytes(), WRITE_TIMEOUT).await?;
            }
            done += 1;
        }
        anyhow::Ok(done)
    });
    let done: u32 = try_join_all(writing).await?.into_iter().sum();
    ensure!(done > 0, "no write was acknowledged");
    Ok(f64::from(done) / watch.elapsed().as_secs_f64())
}

/// Returns a load that writes records to their primaries.
pub(super) fn record_writes(subject: &Subject, writers: u16) -> anyhow::Result<generator::Load> {
    let what = What::Records;
    prepared(subject, Load { writers, what })
}

/// Returns a load that writes as the clients of the Go releases do: to every node, on new connections.
pub(super) fn go_client_writes(
    cluster: &Cluster,
    keys: impl Iterator<Item = String>,
    writers: u16,
) -> generator::Load {
    let operation = |key| {
        let record = json!({"key": key, "value": VALUE}).to_string();
        Operation {
            servers: 0..cluster.members().count(),
            request: http("POST /kv/set", &record),
        }
    };
    generator::Load {
        keeps_connections: false,
        ..on_all_nodes(cluster, keys.map(operation).collect(), writers)
    }
}

/// Prepares the requests of `load` for the generator.
fn prepared(subject: &Subject, load: Load) -> anyhow::Result<generator::Load> {
    let (records, cluster) = (&subject.records, &subject.cluster);
    let keys = keys(records, load.what == What::OnePartition).into_iter();
    if load.what == What::Earlier {
        return Ok(go_client_writes(cluster, keys, load.writers));
    }
    let operation = |key: String| {
        let (_, primary) = records.locate(&key);
        let is_primary = |member: &Member| primary.as_ref() == Some(&member.id);
        let primary = cluster.members().position(is_primary);
        let primary = primary.context("a key has no primary")?;
        let request = match load.what {
            What::Nothing => http("GET /health", ""),
            _ => http(&format!("POST /kv/set?key={key}"), VALUE),
        };
        let servers = primary..primary + 1;
        Ok(Operation { servers, request })
    };
    let operations: anyhow::Result<_> = keys.map(operation).collect();
    Ok(on_all_nodes(cluster, operations?, load.writers))
}

fn on_all_nodes(cluster: &Cluster, operations: Vec<Operation>, clients: u16) -> generator::Load {
    generator::Load {
        protocol: Protocol::Http,
        servers: cluster.members().map(Member::kv_address).collect(),
        operations,
        clients,
        keeps_connections: true,
        pids: cluster.pids(),
    }
}

/// Returns the memory that each node uses, in bytes.
fn memory(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    cluster.pids().into_iter().map(anonymous_memory).collect()
}
