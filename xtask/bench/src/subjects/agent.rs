//! The section `agent`: `clusterkit-agent` as a proxy, against nginx, and its failover when its
//! application dies.
//!
//! The application is nginx too. It costs less than any other application, and so hides the least
//! of the proxy's cost.

use std::collections::BTreeMap;

use anyhow::Context;
use clusterkit_base::clock::Stopwatch;
use clusterkit_http::client::HttpRequest;
use xtask::harness::{Nginx, NodeArgs};

use super::failover::{first_success, millis_until, of_etcd, pause};
use super::throughput::KV_CLIENTS;
use crate::generator::Load;
use crate::nodes::{self, FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::protocol::{Protocol, http};
use crate::row::{Missing, Outcome, Rounds, Row};
use crate::turns::{Turns, Workload, generated, on_nodes, rate};

const COMMAND: &str = r#"exec "$0" --listen $KV_PORT --upstream $UPSTREAM --stateless --key segment:1 -- nginx -c nginx.conf -e stderr -p "$HOME""#;

/// Three agents, each of which supervises an application.
struct Agents {
    nodes: Nodes,
    applications: BTreeMap<String, Nginx>,
}

pub(crate) async fn rows(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let requests = Box::pin(requests(programs, turns)).await;
    let mut ours = Rounds::new();
    let mut etcd = Rounds::new();
    for _ in 0..turns.rounds {
        ours.run(Box::pin(failover(programs))).await;
        etcd.run(async { Ok(of_etcd(nodes::etcd()?).await?) }).await;
    }
    let what = "`kill -9` of the application on a follower to the first response, ms";
    let failover = Row::new(what, ours.median(|millis| *millis));
    let failover = failover.against("etcd's leader", etcd.median(|millis| *millis));
    vec![requests, failover.at_most(0.2)]
}

async fn requests(programs: &Programs, turns: &mut Turns) -> Row {
    let prepared: Outcome<_> = async {
        let agents = Agents::start(programs).await?;
        let nginx = Nginx::proxy(&agents.applications[FIRST].address)?;
        let paths = agents.paths_of(FIRST).await?;
        Ok((agents, nginx.start().await?, paths))
    }
    .await;
    let load = |address, pid, paths: &[String]| {
        let requests = paths.iter().map(|path| http(&format!("GET {path}"), ""));
        generated(Load::on(
            address,
            Protocol::Http,
            requests,
            KV_CLIENTS,
            vec![pid],
        ))
    };
    let through_agent = || -> Outcome<Workload<'_>> {
        let (agents, _, paths) = prepared.as_ref()?;
        let agent = agents.nodes.cluster.member(FIRST)?;
        let pid = agent.pid().context("the agent does not run")?;
        Ok(on_nodes(
            &agents.nodes,
            load(agent.kv_address(), pid, paths)?,
        ))
    };
    let through_nginx = || -> Outcome<Workload<'_>> {
        let (_, nginx, paths) = prepared.as_ref()?;
        load(nginx.address.clone(), nginx.pid()?, paths)
    };
    let workloads = [("agent", through_agent()), ("nginx", through_nginx())];
    let [agent, nginx] = turns.compare("proxied request", workloads).await;
    let row = Row::new(
        "requests per second through the agent, on the owner",
        rate(&agent),
    );
    row.against("nginx", rate(&nginx)).at_least(0.8)
}

async fn failover(programs: &Programs) -> Outcome<f64> {
    let agents = Agents::start(programs).await?;
    let cluster = &agents.nodes.cluster;
    let mut survivors = Vec::new();
    let mut ids = cluster.up().into_iter();
    let victim = ids
        .find(|id| *id != agents.nodes.leader)
        .context("no follower")?;
    for member in cluster.members().filter(|member| member.id != victim) {
        survivors.push(member.kv_address());
    }
    let path = agents.paths_of(&victim).await?.pop().context("no key")?;
    let request = || HttpRequest::get(path.clone());
    first_success(&survivors, request).await?;
    pause().await;
    agents.nodes.check_unchanged().await?;
    let watch = Stopwatch::start();
    agents.applications[&victim].kill()?;
    Ok(millis_until(first_success(&survivors, request), watch).await?)
}

impl Agents {
    async fn start(programs: &Programs) -> Outcome<Self> {
        Nginx::program().map_err(Missing::skipped)?;
        let agent = programs.path(Program::Agent)?;
        let mut cluster = Nodes::prepare(agent, NodeArgs::default(), 3)?;
        cluster.run_script(COMMAND);
        let mut applications = BTreeMap::new();
        for id in Vec::from_iter(cluster.members().map(|member| member.id.clone())) {
            let application = Nginx::application()?;
            cluster.set_option(&id, "UPSTREAM", application.address.clone())?;
            cluster.set_option(&id, "HOME", application.home())?;
            applications.insert(id, application);
        }
        let nodes = Nodes::start_together(cluster).await?;
        Ok(Self {
            nodes,
            applications,
        })
    }

    /// Returns paths whose keys `id` owns.
    async fn paths_of(&self, id: &str) -> anyhow::Result<Vec<String>> {
        let (_, keys) = self.nodes.keys_of(id).await?;
        Ok(keys.iter().map(|key| format!("/keys/{key}")).collect())
    }
}
