//! The sections `library` and `placement`: calls of the library, which the program `measure` times
//! in its own process.

use std::time::Duration;

use clusterkit_http::client::{HttpClient, HttpRequest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use xtask::harness::{NodeArgs, Store};

use super::throughput::{Access, KV_CLIENTS, Keys, on_kv, with_store};
use crate::generator::Sample;
use crate::nodes::{FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::row::{Outcome, Row};
use crate::turns::{Turns, Workload, on_nodes, rate};
use crate::usage::cpu_seconds;

const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The name and the route of each lookup that loads the current topology.
const LOOKUPS: [(&str, &str); 3] = [
    ("ClusterKit::locate", "node-locate"),
    ("ClusterKit::is_primary", "is-primary"),
    ("Client::locate", "client-locate"),
];

/// The name, the partitions and the nodes of each placement.
const PLACEMENTS: [(&str, u32, u32); 3] = [
    ("1,024 partitions on 100 nodes", 1_024, 100),
    ("16,384 partitions on 1,000 nodes", 16_384, 1_000),
    ("65,536 partitions on 300 nodes", 65_536, 300),
];

#[derive(Deserialize)]
struct Writes {
    count: f64,
    seconds: f64,
}

/// Lets the first node run the measurement `name`.
async fn measure<T: DeserializeOwned>(nodes: &Nodes, name: &str) -> anyhow::Result<T> {
    let address = nodes.cluster.member(FIRST)?.address();
    let request = HttpRequest::post(format!("/measure/{name}")).timeout(MEASUREMENT_TIMEOUT);
    Ok(HttpClient::default().json(&address, request).await?)
}

pub(crate) async fn writes(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let mut rows = Vec::new();
    for (name, store) in [("in memory", Store::Memory), ("on disk", Store::Disk)] {
        let start = |program| Nodes::three(programs.path(program), with_store(store));
        let library = start(Program::Measure).await;
        let kv = start(Program::Kv).await;
        let workloads = [
            ("without HTTP", direct_writes(&library)),
            ("through `kv`", on_kv(&kv, Access::Write, Keys::Owned).await),
        ];
        let what = format!("`Replica::write` {name}");
        let [library, kv] = turns.compare(&what, workloads).await;
        let what = format!("replicated writes per second without HTTP, {name}");
        rows.push(Row::new(what, rate(&library)).against("`kv`", rate(&kv)));
    }
    rows
}

fn direct_writes(nodes: &Outcome<Nodes>) -> Outcome<Workload<'_>> {
    let nodes = nodes.as_ref()?;
    let pids = nodes.cluster.pids();
    Ok(on_nodes(nodes, move |lasts| {
        let name = format!("writes/{KV_CLIENTS}/{}", lasts.as_millis());
        let cpu_before = cpu_seconds(&pids)?;
        let writes: Writes = Handle::current().block_on(measure(nodes, &name))?;
        Ok(Sample {
            per_second: writes.count / writes.seconds,
            server_cpu_us: (cpu_seconds(&pids)? - cpu_before) * 1e6 / writes.count,
            // The writers are part of the first node.
            generator_cpu_us: 0.0,
        })
    }))
}

pub(crate) async fn placement(programs: &Programs) -> Vec<Row> {
    let node_args = NodeArgs {
        partitions: Some(4_096),
        ..with_store(Store::Memory)
    };
    let nodes = Nodes::three(programs.path(Program::Measure), node_args).await;
    let times = async |name: &str| {
        let both: Outcome<[f64; 2]> = async { Ok(measure(nodes.as_ref()?, name).await?) }.await;
        [0, 1].map(|at| both.clone().map(|both| both[at]))
    };
    let [locate, hash] = times("topology-locate").await;
    let row = Row::new("`Topology::locate`, ns", locate).against("hashing the key", hash);
    let mut rows = vec![row.at_most(1.5)];
    for (name, route) in LOOKUPS {
        for (threads, words) in [(1, ""), (2, " on two threads")] {
            let [lookup, hash] = times(&format!("{route}/{threads}")).await;
            let row = Row::new(format!("`{name}`{words}, ns"), lookup);
            rows.push(row.against("hashing the key", hash));
        }
    }
    for (name, partitions, count) in PLACEMENTS {
        let [plan, rendezvous] = times(&format!("placement/{partitions}/{count}")).await;
        let row = Row::new(format!("planning a join, {name}, ms"), plan);
        rows.push(row.against("rendezvous hashing", rendezvous));
    }
    rows
}
