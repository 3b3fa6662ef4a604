//! `cargo xtask bench writes`: counts the writes that a cluster of three nodes acknowledges in a
//! second.
//!
//! With `--against`, a second binary runs in turn with the measured one. With `--secured`, the same
//! binary also runs in a secured cluster. Only the ratios say something about the binaries: the
//! rest depends on the machine. The rows "no write" show the cost of a request that does nothing:
//! no write can be faster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use clusterkit_base::clock::Stopwatch;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::task::block_in_place;
use xtask::harness::{Cluster, Member};
use xtask::kv::Records;
use xtask::runtime;

use crate::command::CommandArgs;
use crate::figures::{median, print_table, ratios};
use crate::generator::{self, Operation};
use crate::nodes::Nodes;
use crate::protocol::{Protocol, http};
use crate::turns::rotate;

const NODES: usize = 3;
/// Number of different keys in the measurements of speed.
const KEYS: u32 = 3_000;
/// The value of every write.
pub(super) const VALUE: &str = match str::from_utf8(&[b'v'; 100]) {
    Ok(text) => text,
    Err(_) => unreachable!(),
};
/// Timeout for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `cargo xtask bench writes`.
#[derive(Args)]
pub(crate) struct WritesArgs {
    /// Numbers of concurrent writers.
    #[arg(long, value_delimiter = ',', default_values_t = [16, 64, 256])]
    writers: Vec<u16>,
    /// Seconds that each measurement takes. On a noisy machine, many rounds of 0.1 give the best
    /// ratios.
    #[arg(long, default_value = "2", value_parser = seconds)]
    seconds: Duration,
    /// Number of rounds. The result is the median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Measure this binary, too: for example `kv` of an earlier commit.
    #[arg(long, value_name = "PATH")]
    against: Option<PathBuf>,
    /// Measure a secured cluster, too. All writers then use `clusterkit-client`, which lowers the
    /// throughput.
    #[arg(long)]
    secured: bool,
    #[command(flatten)]
    command: CommandArgs,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.05..=255.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or("must be 0.05 to 255")
}

/// What is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    Records,
    /// Records whose keys are all in one partition.
    OnePartition,
    /// Nothing: the requests ask for `/health`.
    Nothing,
}

/// One measurement of speed.
#[derive(Clone, Copy, Debug)]
struct Load {
    writers: u16,
    what: What,
}

pub(crate) fn run(args: &WritesArgs) -> anyhow::Result<()> {
    args.command
        .run(|binary| runtime::run(measure(binary, args)))
}

async fn measure(binary: &Path, args: &WritesArgs) -> anyhow::Result<Value> {
    let mut programs = vec![(binary, false)];
    programs.extend(args.against.as_deref().map(|path| (path, false)));
    programs.extend(args.secured.then_some((binary, true)));
    let mut clusters = Vec::new();
    for (path, is_secured) in programs {
        let cluster = Nodes::prepare(path, args.command.node_args, NODES)?;
        clusters.push(Nodes::with_client(cluster, is_secured).await?);
    }
    let mut rows = Vec::new();
    for load in loads(args) {
        let write = async |(cluster, records): &(Cluster, Records)| {
            if args.secured {
                return rate(records, load, args.seconds).await;
            }
            let requests = prepared(cluster, records, load)?;
            Ok(block_in_place(|| requests.run(args.seconds))?.per_second)
        };
        let rates = rotate(args.rounds.into(), &clusters, write).await?;
        rows.push(row(load, &rates));
    }
    for (cluster, _) in &mut clusters {
        cluster.check_alive()?;
    }
    println!();
    print_table("load writes_per_s ratios", &rows);
    Ok(json!({"loads": rows}))
}

fn loads(args: &WritesArgs) -> Vec<Load> {
    let most = args.writers.iter().max().copied().unwrap_or(1);
    let each = |what| {
        let writers = args.writers.iter();
        writers.map(move |&writers| Load { writers, what })
    };
    let mut loads: Vec<Load> = each(What::Records).collect();
    loads.push(Load {
        writers: most,
        what: What::OnePartition,
    });
    if !args.secured {
        loads.extend(each(What::Nothing));
    }
    loads
}

/// Returns the row for `load`. `rates` has each program's rate in every round. The ratios compare
/// the first program with each of the others.
fn row(load: Load, rates: &[Vec<f64>]) -> Value {
    let what = match load.what {
        What::Records => "",
        What::OnePartition => ", one partition",
        What::Nothing => ", no write",
    };
    json!({
        "load": format!("{} writers{what}", load.writers),
        "writers": load.writers,
        "one_partition": load.what == What::OnePartition,
        "no_write": load.what == What::Nothing,
        "writes_per_s": Vec::from_iter(rates.iter().map(|rounds| median(rounds).round())),
        "ratios": Vec::from_iter(rates[1..].iter().map(|other| median(&ratios(&rates[0], other)))),
    })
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
async fn rate(records: &Records, load: Load, lasts: Duration) -> anyhow::Result<f64> {
    let keys = &keys(records, load.what == What::OnePartition);
    let watch = Stopwatch::start();
    let writing = (0..load.writers).map(|writer| async move {
        let mut done = 0_u32;
        let all = keys.iter().cycle().skip(writer.into());
        let mut keys = all.step_by(load.writers.into());
        while watch.elapsed() < lasts {
            let key = keys.next().context("there are keys")?;
            records.put(key, VALUE.as_bytes(), WRITE_TIMEOUT).await?;
            done += 1;
        }
        anyhow::Ok(done)
    });
    let done: u32 = try_join_all(writing).await?.into_iter().sum();
    ensure!(done > 0, "no write was acknowledged");
    Ok(f64::from(done) / watch.elapsed().as_secs_f64())
}

/// Prepares the requests of `load` for the generator.
fn prepared(cluster: &Cluster, records: &Records, load: Load) -> anyhow::Result<generator::Load> {
    let keys = keys(records, load.what == What::OnePartition).into_iter();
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
    Ok(generator::Load {
        protocol: Protocol::Http,
        servers: cluster.members().map(Member::kv_address).collect(),
        operations: operations?,
        clients: load.writers,
        keeps_connections: true,
        pids: cluster.pids(),
    })
}
