//! The sections `objects` and `idle-objects`: a FastAPI handler on `clusterkit-agent --state`
//! against the same handler on Valkey, and what objects cost while they are idle.

use std::time::Duration;

use tokio::task::block_in_place;
use tokio::time::sleep;
use xtask::harness::{NodeArgs, PythonServer};
use xtask::workspace::root;
use xtask_launcher::works;

use super::idle::wait_until_quiet;
use super::throughput::KV_CLIENTS;
use crate::generator::Load;
use crate::nodes::{self, FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::protocol::{Protocol, http};
use crate::row::{Missing, Outcome, Row};
use crate::turns::{Turns, Workload, generated, on_nodes, rate};
use crate::usage::{cores_during, resident_memory};

const COMMAND: &str = r#"exec "$0" --listen $KV_PORT --upstream $UPSTREAM --key segment:1 --hooks /clusterkit --state"#;
const TOKEN: (&str, &str) = ("CLUSTERKIT_AGENT_TOKEN", "the-token-of-the-benchmark");

/// The number of requests that are prepared for each millisecond of a load. It is more than a
/// single Python process can serve, so that no request id repeats.
const IDS_PER_MS: usize = 20;

const IDLE_OBJECTS: u32 = 1_000_000;
const VALUE_BYTES: usize = 100;
const DAY_MS: u32 = 86_400_000;
const IDLE_WINDOW: Duration = Duration::from_secs(30);

/// Agents as the sidecars of their applications.
struct Agents {
    nodes: Nodes,
    applications: Vec<PythonServer>,
}

impl Agents {
    async fn start(programs: &Programs, count: usize) -> Outcome<Self> {
        let mut cluster =
            Nodes::prepare(programs.path(Program::Agent)?, NodeArgs::default(), count)?;
        cluster.run_script(COMMAND);
        let mut applications = Vec::new();
        for id in Vec::from_iter(cluster.members().map(|member| member.id.clone())) {
            let application = start_application(TOKEN.0, TOKEN.1).await?;
            cluster.set_option(&id, "UPSTREAM", application.address.clone())?;
            cluster.set_option(&id, "CLUSTERKIT_AGENT_API", application.api_address.clone())?;
            cluster.set_option(&id, TOKEN.0, TOKEN.1)?;
            applications.push(application);
        }
        Ok(Self {
            nodes: Nodes::start_together(cluster).await?,
            applications,
        })
    }
}

async fn start_application(name: &str, value: &str) -> Outcome<PythonServer> {
    if !works("python3 -m pip show valkey") {
        return Err(Missing::skipped(
            "it needs `pip install ./clients/python -r clusterkit-agent/tests/requirements.txt`",
        ));
    }
    let script = root()
        .map_err(anyhow::Error::from)?
        .join("clusterkit-agent/bench/counter.py");
    Ok(PythonServer::start(&script, &[(name, value.to_owned())]).await?)
}

pub(crate) async fn handlers(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let prepared: Outcome<_> = async {
        let valkey = nodes::valkey(true).await?;
        let agents = Agents::start(programs, 3).await?;
        let application = start_application("VALKEY", &valkey.address()).await?;
        let (_, keys) = agents.nodes.keys_of(FIRST).await?;
        Ok((agents, (valkey, application), keys))
    }
    .await;
    let load =
        |address, route: &str, keys: &[String], application: &PythonServer, mut pids: Vec<u32>| {
            pids.push(application.pid());
            let requests = keys
                .iter()
                .map(|key| http(&format!("POST /{route}/{key}"), ""));
            generated(Load::on(
                address,
                Protocol::Http,
                requests,
                KV_CLIENTS,
                pids,
            ))
        };
    let on_agent = || -> Outcome<Workload<'_>> {
        let (
            Agents {
                nodes,
                applications,
            },
            _,
            keys,
        ) = prepared.as_ref()?;
        let address = nodes.cluster.member(FIRST)?.kv_address();
        Ok(on_nodes(
            nodes,
            load(
                address,
                "count",
                keys,
                &applications[0],
                nodes.cluster.pids(),
            )?,
        ))
    };
    let with_ids = || -> Outcome<Workload<'_>> {
        let (Agents { nodes, .. }, _, keys) = prepared.as_ref()?;
        let address = nodes.cluster.member(FIRST)?.kv_address();
        Ok(on_nodes(nodes, move |lasts| {
            let count = usize::try_from(lasts.as_millis())? * IDS_PER_MS;
            let requests = keys.iter().cycle().take(count).map(|key| {
                let id = fastrand::u64(..);
                format!(
                    "POST /count/{key} HTTP/1.1\r\nhost: localhost\r\nidempotency-key: \
                     {id}\r\n\r\n"
                )
                .into_bytes()
            });
            Load::on(
                address.clone(),
                Protocol::Http,
                requests,
                KV_CLIENTS,
                nodes.cluster.pids(),
            )
            .run(lasts)
        }))
    };
    let on_valkey = |route| -> Outcome<Workload<'_>> {
        let (_, (valkey, application), keys) = prepared.as_ref()?;
        load(
            application.address.clone(),
            route,
            keys,
            application,
            valkey.pids(),
        )
    };
    let workloads = [
        ("agent", on_agent()),
        ("Valkey with WATCH", on_valkey("count")),
        ("Valkey without", on_valkey("overwrite")),
        ("agent with ids", with_ids()),
    ];
    let [agent, guarded, unguarded, identified] = turns.compare("FastAPI handler", workloads).await;
    let row = || {
        Row::new(
            "FastAPI requests per second that read and change an object",
            rate(&agent),
        )
        .at_least(1.0)
    };
    vec![
        row().against("Valkey with WATCH", rate(&guarded)),
        row().against("Valkey without", rate(&unguarded)),
        Row::new(
            "the same requests with an Idempotency-Key",
            rate(&identified),
        )
        .against("without", rate(&agent)),
    ]
}

struct Idle {
    cpu_percent: f64,
    empty_cpu_percent: f64,
    added_megabytes: f64,
}

pub(crate) async fn idle(programs: &Programs) -> Vec<Row> {
    let idle = measure_idle(programs).await;
    let figure = |field: fn(&Idle) -> f64| Ok(field(idle.as_ref()?));
    let cpu = Row::new(
        "idle CPU of an agent with a million objects and alarms, % of a core",
        figure(|idle| idle.cpu_percent),
    );
    vec![
        cpu.against("no objects", figure(|idle| idle.empty_cpu_percent))
            .at_most(1.2),
        Row::new(
            "resident memory that they add, MB",
            figure(|idle| idle.added_megabytes),
        )
        .at_most(100.0),
    ]
}

/// Observes two clusters of one node during the same seconds.
async fn measure_idle(programs: &Programs) -> Outcome<Idle> {
    let full = Agents::start(programs, 1).await?;
    let empty = Agents::start(programs, 1).await?;
    let token = TOKEN.1;
    let value = "x".repeat(VALUE_BYTES);
    let requests = (0..IDLE_OBJECTS).map(|number| {
        format!(
            "PUT /v1/state/k{number} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer \
             {token}\r\nx-clusterkit-alarm: +{DAY_MS}\r\ncontent-length: \
             {VALUE_BYTES}\r\n\r\n{value}"
        )
        .into_bytes()
    });
    let load = Load::on(
        full.applications[0].api_address.clone(),
        Protocol::Http,
        requests,
        KV_CLIENTS,
        Vec::new(),
    );
    block_in_place(|| load.fill())?;
    let full_pids = full.nodes.cluster.pids();
    let empty_pids = empty.nodes.cluster.pids();
    sleep(IDLE_WINDOW).await;
    wait_until_quiet(&full_pids).await?;
    let (cores, empty_cores) = tokio::try_join!(
        cores_during(&full_pids, IDLE_WINDOW),
        cores_during(&empty_pids, IDLE_WINDOW)
    )?;
    let added = resident_memory(full_pids[0])?.saturating_sub(resident_memory(empty_pids[0])?);
    Ok(Idle {
        cpu_percent: cores * 100.0,
        empty_cpu_percent: empty_cores * 100.0,
        added_megabytes: added as f64 / 1e6,
    })
}
