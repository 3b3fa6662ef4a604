//! The scenario of a secured cluster: its CA is rotated under load, a node is removed, and every
//! copy of the CA key is lost.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clusterkit_base::net::TcpNetwork;
use clusterkit_client::{Grant, Token, secured_http};
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use tokio::task::JoinSet;
use xtask::harness::{Cluster, build_key_eraser};
use xtask::kv::Records;

use super::{FAILOVER_TIMEOUT, RECOVERY_TIMEOUT, Test};

/// How long clients trust the previous CA. The nodes get new certificates in the first quarter of
/// this time.
const OVERLAP: Duration = Duration::from_secs(20);
/// Timeout for one request of the load.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two requests to the same node.
const REQUEST_EVERY: Duration = Duration::from_millis(100);
/// Timeout for nodes to exit after SIGTERM, even if all of them stop at once.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Test {
    pub(super) async fn replace_ca(&mut self) -> anyhow::Result<()> {
        let first = self.ids.first().context("no node")?.clone();
        let eraser = build_key_eraser()?;
        self.form_secured(&first).await?;
        self.replace_under_load(&first).await?;
        self.remove_one(&first).await?;
        self.lose_every_copy(&first, &eraser).await
    }

    /// Starts all nodes with the same join token, and then creates a token with which the harness
    /// uses the cluster.
    pub(super) async fn form_secured(&mut self, first: &str) -> anyhow::Result<()> {
        let shared = Token::generate(Grant::Join)?.to_string();
        for id in &self.ids {
            self.cluster.set_option(id, "TOKEN", &shared)?;
        }
        let seeds = self.addresses(&self.ids.clone())?;
        for id in &self.ids {
            self.cluster.start(id, &seeds)?;
        }
        let token = self.new_token(first, "operate", "before").await?;
        self.healed("the cluster to form").await?;
        self.write_with(&token).await
    }

    pub(super) async fn new_token(
        &mut self,
        id: &str,
        grant: &str,
        name: &str,
    ) -> anyhow::Result<String> {
        let made = self
            .cluster
            .wait_for_token(id, grant, name, FAILOVER_TIMEOUT)
            .await?;
        if grant != "join" {
            self.cluster.authenticate_with(&made)?;
            let known = async |cluster: &Cluster| cluster.views().await.map(drop);
            self.cluster
                .wait_until("all nodes to know the token", FAILOVER_TIMEOUT, known)
                .await?;
        }
        Ok(made)
    }

    /// Lets the writer use `token` from now on.
    async fn write_with(&mut self, token: &str) -> anyhow::Result<()> {
        self.writer.finish().await?;
        let token = token.parse()?;
        let seeds = self.cluster.seeds();
        let records = Records::connect_over(TcpNetwork::shared(), &token, &seeds).await?;
        let records = Arc::new(records);
        self.writer.start(&records, &self.scenario.name());
        self.records = Some(records);
        self.more_writes().await
    }

    fn no_write_failed(&self) -> anyhow::Result<()> {
        let failed = self.writer.failed();
        let error = self.writer.last_error();
        ensure!(failed == 0, "{failed} writes failed, the last: {error}");
        Ok(())
    }

    async fn replace_under_load(&mut self, first: &str) -> anyhow::Result<()> {
        let leader = self.leader().await?;
        let old = self.cluster.ca_certificates(first).await?;
        let addresses = self.addresses(&self.ids.clone())?;
        let token = self.new_token(first, "operate", "old").await?;
        let old_clients = Requests::start(&token, &addresses);
        self.note("rotating the CA");
        let until = self.cluster.rotate_ca(first, OVERLAP).await?;
        ensure!(
            until.is_some(),
            "the previous CA is not trusted during the overlap"
        );
        let token = self.new_token(first, "operate", "new").await?;
        let new_clients = Requests::start(&token, &addresses);
        self.write_with(&token).await?;
        // By then, all nodes have certificates of the new CA, and clients still trust both.
        tokio::time::sleep(OVERLAP / 2).await;
        let answered = old_clients.end()?;

        self.note("waiting for the previous CA to expire");
        let is_alone = async |cluster: &Cluster| {
            for id in cluster.up() {
                let now = cluster.ca_certificates(&id).await?;
                ensure!(now.len() == 1, "{id} shows {} CAs", now.len());
                ensure!(now != old, "{id} shows the previous CA");
            }
            Ok(())
        };
        self.cluster
            .wait_until("only the new CA to be left", RECOVERY_TIMEOUT, is_alone)
            .await?;
        self.more_writes().await?;
        let answered = answered + new_clients.end()?;
        ensure!(answered > 100, "only {answered} requests were answered");
        self.no_write_failed()?;
        let now = self.leader().await?;
        ensure!(now == leader, "the leader changed from {leader} to {now}");
        Ok(())
    }

    /// Removes a node whose disk was copied. The node is paused meanwhile, so that it still runs
    /// with its connections when the others know of the removal. A process that starts on the
    /// copied disk must be rejected too.
    async fn remove_one(&mut self, first: &str) -> anyhow::Result<()> {
        let leader = self.leader().await?;
        let mut others = self.ids.iter();
        let victim = others.find(|id| *id != first && **id != leader);
        let victim = victim.context("no node is left to remove")?.clone();
        self.note(&format!("{victim} is removed"));
        self.cluster.duplicate(&victim, "thief")?;
        self.cluster.pause(&victim)?;
        self.cluster.remove(&victim).await?;
        self.cluster.resume(&victim)?;
        let took = self.cluster.gone(&victim, FAILOVER_TIMEOUT).await?;
        self.measured("removed", took);
        let seeds = self.cluster.seeds();
        self.cluster.start("thief", &seeds)?;
        let log = self.cluster.refused("thief", FAILOVER_TIMEOUT).await?;
        ensure!(log.contains("it was removed"), "{log}");
        self.healed("the other nodes to replace it").await
    }

    async fn lose_every_copy(&mut self, first: &str, eraser: &Path) -> anyhow::Result<()> {
        let rest = self.cluster.up();
        self.writer.finish().await?;
        self.no_write_failed()?;
        self.note("every copy of the CA key is lost");
        self.cluster.stop_together(&rest, SHUTDOWN_TIMEOUT).await?;
        for id in &rest {
            self.cluster.erase_ca_key(id, eraser)?;
        }
        for id in &rest {
            self.cluster.restart(id)?;
        }
        self.healed("the cluster to return without the key").await?;
        let copies = self.cluster.ca_key_copies().await?;
        ensure!(copies == 0, "{copies} nodes still have the key");
        let records = Arc::clone(self.records.as_ref().context("no client")?);
        self.writer.start(&records, "without");
        self.more_writes().await?;
        // The writer stops, because its client has to get a new token.
        self.writer.finish().await?;
        self.no_write_failed()?;

        let until = self.cluster.rotate_ca(first, OVERLAP).await?;
        ensure!(until.is_none(), "no node could sign for the new CA");
        let token = self.new_token(first, "operate", "again").await?;
        self.write_with(&token).await?;
        let joins = self.new_token(first, "join", "late").await?;
        self.cluster.add("late")?;
        self.cluster.set_option("late", "TOKEN", joins)?;
        let seeds = self.cluster.seeds();
        self.cluster.start("late", &seeds)?;
        self.healed("a new node to join").await?;
        let all = async |cluster: &Cluster| {
            let copies = cluster.ca_key_copies().await?;
            let nodes = cluster.up().len();
            ensure!(copies == nodes, "{copies} of {nodes} nodes have the key");
            Ok(())
        };
        self.cluster
            .wait_until("every node to have the key", FAILOVER_TIMEOUT, all)
            .await?;
        Ok(())
    }
}

/// Clients that send reads and writes to every node. Every fourth request uses a new connection.
struct Requests {
    seen: Arc<Mutex<Result<usize, String>>>,
    _tasks: JoinSet<()>,
}

impl Requests {
    fn start(token: &str, addresses: &[String]) -> Self {
        let seen = Arc::new(Mutex::new(Ok(0)));
        let mut tasks = JoinSet::new();
        for address in addresses {
            let token = token.to_owned();
            let address = address.clone();
            let seen = Arc::clone(&seen);
            tasks.spawn(async move {
                let mut http = secured_http(&token);
                for number in 0..usize::MAX {
                    if number % 4 == 3 {
                        http = secured_http(&token);
                    }
                    let answered = match &http {
                        Ok(http) => ask(http, &address, number).await,
                        Err(error) => Err(anyhow::anyhow!("{error}")),
                    };
                    note(&seen, &address, answered);
                    tokio::time::sleep(REQUEST_EVERY).await;
                }
            });
        }
        Self {
            seen,
            _tasks: tasks,
        }
    }

    /// Returns how many requests were answered, or the error of the first request that failed.
    fn end(self) -> anyhow::Result<usize> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        match &*seen {
            Ok(count) => Ok(*count),
            Err(failed) => bail!("{failed}"),
        }
    }
}

/// Counts a response, or keeps the first failure.
fn note(seen: &Mutex<Result<usize, String>>, address: &str, answered: anyhow::Result<()>) {
    let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
    match (&mut *seen, answered) {
        (Ok(count), Ok(())) => *count += 1,
        (Ok(count), Err(error)) => {
            let failed = format!("request {count} to {address} failed: {error:#}");
            *seen = Err(failed);
        }
        (Err(_), _) => {}
    }
}

async fn ask(http: &HttpClient, address: &str, number: usize) -> anyhow::Result<()> {
    let request = match number % 4 {
        0 => HttpRequest::new(Method::Put, "/v1/data/load").body(vec![1]),
        _ => HttpRequest::get("/v1/topology"),
    };
    let response = http.send(address, request.timeout(REQUEST_TIMEOUT)).await?;
    response.require_success(address)?;
    Ok(())
}
