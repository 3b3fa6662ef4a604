//! [`CopiesClient`]: a client that replicates its writes itself. `cargo xtask example` runs it
//! through a failure and a join.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_client::http::{HttpClient, HttpError, HttpRequest};
use clusterkit_client::merge::{HybridClock, Version, last_write};
use clusterkit_client::{Client, Target, TargetRole, UnixMillis};
use clusterkit_http::headers;
use clusterkit_http::query::escape;
use futures_util::future::join_all;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Which replicas a request waits for.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum Mode {
    /// More than half of them, and all that are copying the partition.
    Majority,
    /// The primary, which replicates a write after acknowledging it. Its failure can lose that
    /// write.
    Primary,
}

pub(super) struct CopiesClient {
    client: Client,
    http: HttpClient,
    clock: Mutex<HybridClock>,
    mode: Mode,
}

impl CopiesClient {
    /// Connects to the cluster. `writer` breaks ties between writes with the same timestamp, so
    /// each client needs a different value.
    pub(super) async fn connect(
        seeds: Vec<String>,
        mode: Mode,
        writer: u64,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            client: Client::connect(seeds).await?,
            http: HttpClient::default(),
            clock: Mutex::new(HybridClock::new(writer)),
            mode,
        })
    }

    /// Writes `value` under `key`. After an error, some replicas may have the write. It is safe to
    /// retry.
    pub(super) async fn write(
        &self,
        key: &str,
        value: String,
        now: UnixMillis,
    ) -> anyhow::Result<()> {
        let version = self
            .clock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .write(now, value);
        let pass_on = matches!(self.mode, Mode::Primary);
        self.send(key, |target| {
            put(&self.http, target, key, &version, pass_on)
        })
        .await
        .map(drop)
    }

    /// Reads `key`. Two majorities overlap, so the newest of the responses is at least as new as
    /// the last acknowledged write.
    pub(super) async fn read(&self, key: &str) -> anyhow::Result<Option<String>> {
        let found = self
            .send(key, |target| get(&self.http, target, key))
            .await?;
        Ok(found
            .into_iter()
            .flatten()
            .reduce(last_write)
            .and_then(|version| version.value))
    }

    async fn send<T, F: Future<Output = Result<T, HttpError>>>(
        &self,
        key: &str,
        request: impl Fn(Target) -> F,
    ) -> anyhow::Result<Vec<T>> {
        if matches!(self.mode, Mode::Primary) {
            return Ok(vec![
                self.client
                    .call(key.as_bytes())
                    .idempotent(true)
                    .send(request)
                    .await?,
            ]);
        }
        let targets = self
            .client
            .write_set(self.client.topology().partition(key.as_bytes()));
        let responses = join_all(targets.iter().cloned().map(request)).await;
        if let Err(error) = check_majority(
            &targets,
            &Vec::from_iter(responses.iter().map(Result::is_ok)),
        ) {
            // The nodes reject a client whose topology lacks a new replica, so the topology is
            // refreshed.
            self.client.refresh().await?;
            return Err(error);
        }
        Ok(responses.into_iter().flatten().collect())
    }
}

/// Checks that more than half of the members, and all nodes that are copying the partition, have
/// acknowledged.
fn check_majority(targets: &[Target], done: &[bool]) -> anyhow::Result<()> {
    let target = targets.first().context("no replica is up")?;
    let members = target.topology().members(target.partition()).count();
    let answers = || targets.iter().zip(done);
    let missing: BTreeSet<String> = answers()
        .filter(|(_, done)| !**done)
        .map(|(target, _)| target.id().to_string())
        .collect();
    let have = answers().filter(|(target, done)| target.role() != TargetRole::Joining && **done);
    let is_joined = answers().all(|(target, done)| target.role() != TargetRole::Joining || *done);
    ensure!(
        have.count() > members / 2 && is_joined,
        "no response from {missing:?}"
    );
    Ok(())
}

async fn put(
    http: &HttpClient,
    target: Target,
    key: &str,
    version: &Version<String>,
    pass_on: bool,
) -> Result<(), HttpError> {
    let partition = target.partition();
    let epoch = target.topology().epoch();
    let path = format!("/copies/{partition}?pass_on={pass_on}&key={}", escape(key));
    let request = HttpRequest::post(path)
        .header(headers::EPOCH, epoch.to_string())
        .json_body(version)
        .timeout(ATTEMPT_TIMEOUT);
    let response = http.send(target.address(), request).await?;
    response.require_success(target.address()).map(drop)
}

async fn get(
    http: &HttpClient,
    target: Target,
    key: &str,
) -> Result<Option<Version<String>>, HttpError> {
    let path = format!("/copies/{}?key={}", target.partition(), escape(key));
    let request = HttpRequest::get(path).timeout(ATTEMPT_TIMEOUT);
    let found: Vec<(String, Version<String>)> = http.json(target.address(), request).await?;
    Ok(found.into_iter().next().map(|(_, version)| version))
}
