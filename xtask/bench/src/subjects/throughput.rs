//! The sections `commits`, `kv` and `go-clients`: operations per second, at equal durability.

use std::slice::Chunks;

use serde_json::json;
use xtask::harness::{Etcd, Member, NodeArgs, Store, Valkey, resp};
use xtask::kv::Records;

use super::writes::VALUE;
use crate::generator::{Load, Operation, Sample};
use crate::nodes::{self, FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::protocol::{Protocol, etcd_put, http};
use crate::row::{Outcome, Row};
use crate::turns::{Turns, Workload, generated, on_nodes, rate};

/// Number of different keys of a load on `kv`.
const KEYS: usize = 1_000;
pub(super) const KV_CLIENTS: u16 = 64;
const GO_CLIENTS: u16 = 16;

/// The name, connections, number of keys and target of each row of `commits`. The row with many
/// keys comes last, because its keys stay in the cluster.
const COMMITS: [(&str, u16, usize, f64); 4] = [
    ("1 connection", 1, 1, 1.2),
    ("16 connections", 16, 1, 2.5),
    ("128 connections", 128, 1, 3.5),
    ("1 connection, 1,000 keys", 1, 1_000, 1.2),
];

pub(super) fn keys() -> impl Iterator<Item = String> {
    (0..).map(|number: u32| format!("k{number}"))
}

/// Both systems respond when two of three members have synced the entry. Requests go to the leader.
pub(crate) async fn commits(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let nodes = Nodes::three(programs.path(Program::Hooks), NodeArgs::default()).await;
    let etcd = nodes::etcd();
    let mut rows = Vec::new();
    for (name, clients, count, target) in COMMITS {
        let workloads = [
            ("ClusterKit", set_data(&nodes, clients, count)),
            ("etcd", put(&etcd, clients, count)),
        ];
        let [ours, etcd] = turns.compare(&format!("commit, {name}"), workloads).await;
        let row = Row::new(format!("commits per second, {name}"), rate(&ours));
        rows.push(row.against("etcd", rate(&etcd)).at_least(target));
    }
    rows
}

fn set_data(nodes: &Outcome<Nodes>, clients: u16, count: usize) -> Outcome<Workload<'_>> {
    let nodes = nodes.as_ref()?;
    let leader = nodes.cluster.member(&nodes.leader)?.address();
    let request = |key| http(&format!("PUT /v1/data/{key}"), VALUE);
    let requests = keys().take(count).map(request);
    let pids = nodes.cluster.pids();
    let load = Load::on(leader, Protocol::Http, requests, clients, pids);
    Ok(on_nodes(nodes, generated(load)?))
}

fn put(etcd: &Outcome<Etcd>, clients: u16, count: usize) -> Outcome<Workload<'_>> {
    let etcd = etcd.as_ref()?;
    let (leader, _) = etcd.leader_and_followers()?;
    let requests = keys().take(count).map(|key| etcd_put(&key, VALUE));
    let load = Load::on(leader, Protocol::EtcdPut, requests, clients, etcd.pids());
    generated(load)
}

/// What a load on `kv` or Valkey does.
#[derive(Clone, Copy)]
pub(super) enum Access {
    Write,
    Read,
}

/// The keys of a load on one node of `kv`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    /// The keys for which the node is the primary.
    Owned,
    /// Any keys, so that the node forwards two out of three requests.
    Any,
}

/// Both systems respond when all three replicas have the write, either in memory or synced to disk.
pub(crate) async fn kv(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let kv = programs.path(Program::Kv);
    let nodes = Nodes::three(kv.clone(), with_store(Store::Memory)).await;
    let valkey = nodes::valkey(false).await;
    let mut compare = async |what: &str, access: Access| {
        let workloads = [
            ("`kv`, owner", on_kv(&nodes, access, Keys::Owned).await),
            ("Valkey", on_valkey(&valkey, access)),
            ("`kv`, any node", on_kv(&nodes, access, Keys::Any).await),
        ];
        turns.compare(what, workloads).await
    };
    let [write, valkey_write, any_write] = compare("write in memory", Access::Write).await;
    let [read, valkey_read, any_read] = compare("read", Access::Read).await;
    drop((nodes, valkey));

    let nodes = Nodes::three(kv, with_store(Store::Disk)).await;
    let valkey = nodes::valkey(true).await;
    let workloads = [
        (
            "`kv`, owner",
            on_kv(&nodes, Access::Write, Keys::Owned).await,
        ),
        ("Valkey", on_valkey(&valkey, Access::Write)),
    ];
    let [synced, valkey_synced] = turns.compare("write on disk", workloads).await;

    let cpu = |sample: &Outcome<Sample>| -> Outcome<f64> { Ok(sample.as_ref()?.server_cpu_us) };
    vec![
        Row::new(
            "`kv` writes per second at the owner, in memory",
            rate(&write),
        )
        .against("Valkey", rate(&valkey_write))
        .at_least(0.85),
        Row::new(
            "`kv` writes per second at the owner, on disk",
            rate(&synced),
        )
        .against("Valkey", rate(&valkey_synced))
        .at_least(1.15),
        Row::new("`kv` reads per second at the owner", rate(&read))
            .against("Valkey", rate(&valkey_read))
            .at_least(0.9),
        Row::new("CPU of a `kv` write through any node, µs", cpu(&any_write))
            .against("at the owner", cpu(&write))
            .at_most(1.8),
        Row::new("CPU of a `kv` read through any node, µs", cpu(&any_read))
            .against("at the owner", cpu(&read))
            .at_most(2.2),
    ]
}

pub(super) fn with_store(store: Store) -> NodeArgs {
    NodeArgs {
        store,
        ..NodeArgs::default()
    }
}

pub(super) async fn on_kv(
    nodes: &Outcome<Nodes>,
    access: Access,
    which: Keys,
) -> Outcome<Workload<'_>> {
    let nodes = nodes.as_ref()?;
    let first = nodes.cluster.member(FIRST)?;
    let records = Records::connect(&[first.address()]).await?;
    let is_owned = |key: &str| records.locate(key).1.as_deref() == Some(FIRST);
    let chosen = keys().filter(|key| which == Keys::Any || is_owned(key));
    let requests = chosen.take(KEYS).map(|key| match access {
        Access::Write => http(&format!("POST /kv/set?key={key}"), VALUE),
        Access::Read => http(&format!("GET /kv/get?key={key}"), ""),
    });
    let address = first.kv_address();
    let pids = nodes.cluster.pids();
    let load = Load::on(address, Protocol::Http, requests, KV_CLIENTS, pids);
    Ok(on_nodes(nodes, generated(load)?))
}

fn on_valkey(valkey: &Outcome<Valkey>, access: Access) -> Outcome<Workload<'_>> {
    let valkey = valkey.as_ref()?;
    let keys = Vec::from_iter(keys().take(KEYS));
    generated(resp_load(
        valkey.address(),
        valkey.pids(),
        keys.chunks(1),
        access,
    ))
}

/// Returns a load in Valkey's protocol, with one packet for each of the `pipelines`, which all have
/// the same length. A pipeline of writes ends with `WAIT`.
pub(super) fn resp_load(
    address: String,
    pids: Vec<u32>,
    pipelines: Chunks<'_, String>,
    access: Access,
) -> Load {
    let depth = pipelines.clone().next().map_or(0, <[_]>::len);
    let requests = pipelines.map(|keys| match access {
        Access::Write => {
            let writes = keys.iter().flat_map(|key| resp(&["SET", key, VALUE]));
            writes.chain(resp(&["WAIT", "2", "0"])).collect()
        }
        Access::Read => keys.iter().flat_map(|key| resp(&["GET", key])).collect(),
    });
    let protocol = Protocol::Resp(match access {
        Access::Write => "+OK\r\n".repeat(depth) + ":2\r\n",
        Access::Read => format!("${}\r\n{VALUE}\r\n", VALUE.len()).repeat(depth),
    });
    Load::on(address, protocol, requests, KV_CLIENTS, pids)
}

/// The clients of the Go releases write to every node, on new connections.
pub(crate) async fn go_clients(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let start = |program| Nodes::three(programs.path(program), NodeArgs::default());
    let ours = start(Program::Kv).await;
    let released = start(Program::FirstKv).await;
    let writes = |nodes: &Outcome<Nodes>| -> Outcome<Workload<'static>> {
        let cluster = &nodes.as_ref()?.cluster;
        let operation = |key| Operation {
            servers: 0..cluster.members().count(),
            request: http(
                "POST /kv/set",
                &json!({"key": key, "value": VALUE}).to_string(),
            ),
        };
        generated(Load {
            protocol: Protocol::Http,
            servers: cluster.members().map(Member::kv_address).collect(),
            operations: keys().take(KEYS).map(operation).collect(),
            clients: GO_CLIENTS,
            keeps_connections: false,
            pids: cluster.pids(),
        })
    };
    let workloads = [
        ("`kv`", writes(&ours)),
        ("`kv` of 0.1.0", writes(&released)),
    ];
    let [ours, released] = turns.compare("write of a Go client", workloads).await;
    let row = Row::new("writes per second of the Go releases' clients", rate(&ours));
    vec![row.against("0.1.0", rate(&released)).at_least(1.0)]
}
