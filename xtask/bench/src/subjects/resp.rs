//! The sections `resp` and `resp-latency`: the example `resp` and Valkey get the same bytes from
//! the same generator.

use std::time::Duration;

use anyhow::{Context, ensure};
use resp_rs::cluster::hash_slot;
use tokio::task::block_in_place;
use xtask::harness::{Store, Valkey, valkey_command};

use super::throughput::{Access, KV_CLIENTS, keys, resp_load, with_store};
use crate::generator::Load;
use crate::nodes::{self, FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::row::{Outcome, Row};
use crate::turns::{Turns, generated, on_nodes, rate};

/// The number of keys, which is a multiple of the length of a pipeline.
const KEYS: usize = 1_024;

/// Enough data for a compaction to take a while.
const LATENCY_KEYS: usize = 100_000;

/// The number of turns. The systems take turns, and each runs for a minute in total.
const LATENCY_TURNS: usize = 12;
const LATENCY_TURN: Duration = Duration::from_secs(5);

/// The name, access, connections, length of a pipeline and target of a row.
type Case = (&'static str, Access, u16, usize, f64);

const IN_MEMORY: &[Case] = &[
    (
        "writes per second in memory, 64 connections",
        Access::Write,
        KV_CLIENTS,
        1,
        1.1,
    ),
    (
        "writes per second in memory, 1 connection",
        Access::Write,
        1,
        1,
        0.7,
    ),
    (
        "reads per second, 64 connections",
        Access::Read,
        KV_CLIENTS,
        1,
        1.0,
    ),
    (
        "pipelines of 16 writes per second in memory",
        Access::Write,
        KV_CLIENTS,
        16,
        0.7,
    ),
];

const ON_DISK: &[Case] = &[
    (
        "writes per second on disk, 64 connections",
        Access::Write,
        KV_CLIENTS,
        1,
        1.3,
    ),
    (
        "writes per second on disk, 1 connection",
        Access::Write,
        1,
        1,
        1.1,
    ),
    (
        "pipelines of 16 writes per second on disk",
        Access::Write,
        KV_CLIENTS,
        16,
        0.7,
    ),
];

struct Systems {
    nodes: Nodes,
    address: String,
    valkey: Valkey,
    /// Keys whose primary is the node at `address`.
    keys: Vec<String>,
}

impl Systems {
    async fn start(programs: &Programs, store: Store, key_count: usize) -> Outcome<Self> {
        let valkey = nodes::valkey(matches!(store, Store::Disk)).await?;
        let mut cluster = Nodes::prepare(programs.path(Program::Resp)?, with_store(store), 3)?;
        cluster.run_script(r#"PORT=$KV_PORT exec "$0""#);
        let nodes = Nodes::start_together(cluster).await?;
        let address = nodes.cluster.member(FIRST)?.kv_address();
        let slots = own_slots(&address).await?;
        let owned = keys().filter(|key| slots.binary_search(&hash_slot(key.as_bytes())).is_ok());
        Ok(Self {
            nodes,
            address,
            valkey,
            keys: owned.take(key_count).collect(),
        })
    }

    /// Returns the same load for `resp` and for Valkey.
    fn loads(&self, access: Access, clients: u16, depth: usize) -> [Load; 2] {
        let servers = [
            (self.address.clone(), self.nodes.cluster.pids()),
            (self.valkey.address(), self.valkey.pids()),
        ];
        servers.map(|(address, pids)| Load {
            clients,
            ..resp_load(address, pids, self.keys.chunks(depth), access)
        })
    }
}

/// Returns the slots of the node at `address`, in ascending order.
async fn own_slots(address: &str) -> anyhow::Result<Vec<u16>> {
    let nodes = valkey_command(address, "CLUSTER NODES").await?;
    let own = nodes
        .lines()
        .find(|line| line.contains("myself"))
        .and_then(|line| line.split_once("connected "));
    let mut slots = Vec::new();
    for range in own.context("the node has no slots")?.1.split(' ') {
        let (first, last) = range.split_once('-').context("no range of slots")?;
        slots.extend(first.parse::<u16>()?..=last.parse()?);
    }
    Ok(slots)
}

pub(crate) async fn rates(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let mut rows = Vec::new();
    for (store, cases) in [(Store::Memory, IN_MEMORY), (Store::Disk, ON_DISK)] {
        let systems = Systems::start(programs, store, KEYS).await;
        for &(name, access, clients, depth, target) in cases {
            let [ours, valkey] = match &systems {
                Ok(systems) => {
                    let [ours, valkey] = systems.loads(access, clients, depth).map(generated);
                    let ours = ours.map(|load| on_nodes(&systems.nodes, load));
                    turns
                        .compare(name, [("`resp`", ours), ("Valkey", valkey)])
                        .await
                }
                Err(missing) => [Err(missing.clone()), Err(missing.clone())],
            };
            let row = Row::new(format!("`resp` {name}"), rate(&ours));
            rows.push(row.against("Valkey", rate(&valkey)).at_least(target));
        }
    }
    rows
}

pub(crate) async fn latency(programs: &Programs) -> Vec<Row> {
    let measured: Outcome<_> = async {
        let systems = Systems::start(programs, Store::Disk, LATENCY_KEYS).await?;
        Ok(measure_p99(&systems).await?)
    }
    .await;
    let figure = |index: usize| Ok(measured.as_ref()?[index]);
    let row = Row::new(
        "`resp` p99 of writes on disk at half of Valkey's peak rate, ms",
        figure(0),
    );
    vec![row.against("Valkey", figure(1)).at_most(1.0)]
}

/// Returns the 99th percentile of `resp` and of Valkey, in milliseconds.
async fn measure_p99(systems: &Systems) -> anyhow::Result<[f64; 2]> {
    let loads = systems.loads(Access::Write, KV_CLIENTS, 1);
    let valkey = systems.valkey.address();
    block_in_place(|| loads.iter().try_for_each(Load::fill))?;
    let rate = block_in_place(|| loads[1].run(LATENCY_TURN))?.per_second / 2.0;
    // Valkey is given the same rule by which ClusterKit compacts its WAL.
    valkey_command(
        &valkey,
        "CONFIG SET auto-aof-rewrite-percentage 100 auto-aof-rewrite-min-size 8mb",
    )
    .await?;
    let mut latencies = [Vec::new(), Vec::new()];
    for _ in 0..LATENCY_TURNS {
        for (load, all) in loads.iter().zip(&mut latencies) {
            all.extend(block_in_place(|| load.latencies(rate, LATENCY_TURN))?);
        }
    }
    systems.nodes.check_unchanged().await?;
    let info = valkey_command(&valkey, "INFO persistence").await?;
    ensure!(
        !info.contains("aof_rewrites:0"),
        "Valkey has not compacted its log"
    );
    Ok(latencies.map(|mut all| {
        all.sort_unstable();
        all[all.len() * 99 / 100].as_secs_f64() * 1e3
    }))
}
