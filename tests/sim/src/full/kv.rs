//! The example key-value service as the [`Program`] of a run, and custom data in the cluster.
//!
//! `workload` and `services` have the calls of its clients, and `restores` has the calls of an
//! operator. [`clusterkit_sim::check`] verifies their history at the end.

#[cfg(clusterkit_planted)]
pub(super) mod bugs;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::Hooks;
use clusterkit::load::BalanceMode;
use clusterkit_client::{Client as Router, HttpSource, HttpSourceTimeouts};
use clusterkit_core::id::RaftId;
use clusterkit_core::node::Node;
use clusterkit_examples::kv::{KvLimits, KvNode, Medium};
use clusterkit_http::api::v1::RebalanceDocument;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use clusterkit_sim::check::records::{self, Copies, Losses};
use clusterkit_sim::check::{ClientOperation, Outcome, Value};
use clusterkit_sim::internal::{
    COPIES_MAX, COPIES_PAUSE, Cast, Cause, Verdicts, check_equal, check_served,
};
use clusterkit_sim::{Checker, Process, Program, ProgramError, Rng, SimClient, Violation};

use super::order::check_order;
use super::restores::Restores;
use super::services::{LOCK_TTL, Services};
use super::tenants;
use super::workload::{self, NEW_KEYS, Workload};

/// Port of the key-value service.
const KV_PORT: u16 = 9_080;

/// Timeout for reading one replica.
const LOOK_LIMIT: Duration = Duration::from_secs(2);

/// The stores from which a run draws one. A store that is listed more often is drawn more often.
const MEDIA: [Medium; 6] = [
    Medium::Disk,
    Medium::Disk,
    Medium::Disk,
    Medium::Database,
    Medium::Database,
    Medium::Memory,
];
/// The sizes of the change feed's history, in bytes. Cursors expire with the first size, and never
/// with the last.
const FEED_BYTES: [usize; 3] = [6 << 10, 32 << 20, 32 << 20];
/// The load balancing modes from which a run draws one. A mode that is listed more often is drawn
/// more often.
const MODES: [BalanceMode; 4] = [
    BalanceMode::Off,
    BalanceMode::Primaries,
    BalanceMode::All,
    BalanceMode::All,
];
/// Number of runs in a thousand with a backup and restores.
const RESTORES_PERMILLE: u32 = 333;

/// The checks that send requests after the last fault.
const NEED_A_CLUSTER: &[Checker] = &[
    Checker::NoWriteIsLost,
    Checker::LossIsShown,
    Checker::ReplicasEndEqual,
    Checker::EntityTags,
    Checker::QuietIsBalanced,
    Checker::WritesResume,
    Checker::FinalCounters,
    Checker::FeedCatchesUp,
    Checker::TimersFire,
    Checker::LockWaiters,
];

/// The service on all nodes, and its clients.
#[derive(Debug)]
struct Kv {
    shape: Shape,
    workload: Arc<Workload>,
    restores: Restores,
    services: Services,
    /// The number of the client that restores a backup, if the run has one. The client before it
    /// runs `services`.
    operator: u32,
    /// The violation for the first node of a secured cluster that served records on a port without
    /// TLS.
    exposed: OnceLock<Violation>,
}

/// The memory limits of the store from which a run draws one. With the smaller limit, a few records
/// fill the write buffer of `OnDisk`.
const STORE_MEMORY: [usize; 3] = [4 << 10, 4 << 10, clusterkit::Options::DEFAULT_STORE_MEMORY];

/// Options that all nodes have in common.
#[derive(Clone, Debug)]
struct Shape {
    partitions: u32,
    copies: u32,
    expect: usize,
    repair_delay: Duration,
    medium: Medium,
    feed_bytes: usize,
    /// Whether the ids of feed events refer to a stored base cursor, as they do with thousands of
    /// partitions.
    has_short_ids: bool,
    balance: BalanceMode,
    scrub_interval: Duration,
    store_memory: usize,
    /// Whether the clients make half of their calls as typed calls.
    has_typed_calls: bool,
}

/// Returns the service for a cluster of `nodes`, with options drawn from `rng`.
pub(super) fn cast(rng: &mut Rng, nodes: u32) -> Cast {
    cast_on(&MEDIA, rng, nodes)
}

/// Like [`cast`], but draws the store from `media`.
pub(super) fn cast_on(media: &[Medium], rng: &mut Rng, nodes: u32) -> Cast {
    let shape = Shape {
        partitions: [4, 8, 8, 16][rng.index(4)],
        copies: nodes.min([3, 3, 3, 2][rng.index(4)]),
        expect: usize::try_from(nodes).unwrap_or(1),
        repair_delay: rng.duration(Duration::from_millis(500)..=Duration::from_secs(4)),
        medium: media[rng.split("medium").index(media.len())],
        feed_bytes: FEED_BYTES[rng.split("feed").index(FEED_BYTES.len())],
        has_short_ids: rng.split("ids").chance(500),
        scrub_interval: Duration::from_secs(rng.split("scrub").below(2)),
        store_memory: STORE_MEMORY[rng.split("memory").index(STORE_MEMORY.len())],
        has_typed_calls: rng.split("typed calls").chance(500),
        balance: MODES[rng.split("balance").index(MODES.len())],
    };
    let has_restores = rng.split("restores").chance(RESTORES_PERMILLE);
    let about = format!("{shape:?}, restores: {has_restores}");
    let has_store = shape.medium != Medium::Memory;
    let keys = rng.within(2..=12);
    let clients = u32::try_from(rng.within(1..=3)).unwrap_or(1);
    let workload = Arc::new(Workload::new(keys, clients, shape.has_typed_calls));
    let kv = Kv {
        services: Services::new(shape.feed_bytes > FEED_BYTES[0], shape.has_typed_calls),
        shape,
        workload,
        restores: Restores::default(),
        operator: clients + 2,
        exposed: OnceLock::new(),
    };
    let cast = Cast::new(kv, about, clients + 2 + u32::from(has_restores));
    Cast {
        has_store,
        has_accidents: true,
        serves_records: true,
        ..cast.with_tokens()
    }
}

#[async_trait]
impl Program for Kv {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let address = process.address(KV_PORT);
        let options = process
            .options()
            .hooks(process.watched(Hooks::new()))
            .partitions(self.shape.partitions)
            .replication_factor(self.shape.copies)
            .repair_delay(self.shape.repair_delay)
            .scrub_interval(self.shape.scrub_interval)
            .store_memory(self.shape.store_memory)
            .lock_grace(LOCK_TTL);
        let options = if process.has_default_bootstrap() {
            options
        } else {
            options.expect(self.shape.expect)
        };
        let options = match self.shape.balance {
            BalanceMode::Off => options,
            mode => tenants::balanced(options, mode),
        };
        let mut limits = KvLimits::default();
        limits.feed_bytes = self.shape.feed_bytes;
        if self.shape.has_short_ids {
            limits.event_id_max_len = 0;
        }
        #[cfg(clusterkit_planted)]
        let (options, limits) = bugs::misconfigure(options, limits);
        let node = KvNode::start_with(options, &address, None, self.shape.medium, limits)
            .await
            .map_err(|error| format!("{error:#}"))?;
        Checker::PortsAreSecured.ran_if(process.is_secured());
        if process.is_secured() && node.address() == address {
            let detail = format!("{} serves records on {address} without TLS", process.id());
            self.exposed
                .get_or_init(|| Violation::new("plain-port", detail, process.true_time()));
        }
        let cluster = node.cluster().clone();
        process.started(&cluster);
        let stopped = process.stopped();
        #[cfg(clusterkit_planted)]
        let stopped = bugs::hide_alarms(&cluster, stopped);
        tokio::select! {
            biased;
            () = stopped => {}
            () = cluster.left() => {}
            () = tenants::run(&process, &cluster), if self.shape.balance != BalanceMode::Off => {}
        }
        node.shutdown().await;
        Ok(())
    }

    async fn client(&self, client: SimClient) {
        match self.operator - client.number() {
            0 => {
                let medium = self.shape.medium;
                let balancing = tenants::balancing(self.shape.balance);
                self.restores
                    .run(client, &self.workload, medium, balancing)
                    .await;
            }
            1 => self.services.run(client).await,
            _ => workload::run(client, Arc::clone(&self.workload)).await,
        }
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        if let Some(exposed) = self.exposed.get() {
            return Err(exposed.clone());
        }
        let (mut history, mut data) = self.workload.take();
        let unexcused = history.clone();
        let restored_at = self.restores.begun();
        let is_restored = |key: &str| restored_at.is_some() && !key.starts_with(NEW_KEYS);
        let meets_restore = |operation: &ClientOperation| {
            is_restored(&operation.key) && operation.returned_at >= restored_at
        };
        data.excuse(meets_restore);
        check_order(&client, &data)?;
        let Verdicts {
            is_cluster_lost,
            excuses,
            must_serve,
            must_know_outcomes,
            ..
        } = client.verdicts().clone();
        // A restore refuses new writes, and raises the epochs while earlier writes are in flight.
        let restore_begins = restored_at.unwrap_or(Duration::MAX);
        for window in must_know_outcomes {
            if restore_begins < window.end {
                Checker::RolloutsFailNoWrite.skip(Cause::Restore);
            }
            let window = window.start..window.end.min(restore_begins);
            Checker::RolloutsFailNoWrite.ran_if(!window.is_empty());
            self.workload.check_outcomes_known(&window)?;
        }
        for window in &must_serve {
            if restore_begins < window.end {
                Checker::Availability.skip(Cause::Restore);
            } else {
                check_served(&history, window)?;
            }
        }
        for cause in excuses
            .cause()
            .into_iter()
            .chain(restored_at.map(|_| Cause::Restore))
        {
            cause.skips(&[Checker::NoWriteIsLost, Checker::Linearizable]);
        }
        history.excuse(meets_restore);
        let mut with_losses = history.clone();
        history.excuse(|operation| excuses.cover(operation));
        let losses = Losses::new();
        Checker::NoWriteIsLost.ran_if(
            history
                .operations()
                .iter()
                .any(|operation| matches!(operation.outcome, Outcome::Done(_))),
        );
        records::check(&history, &losses)?;
        client.find_losses(&with_losses, |history| records::check(history, &losses));
        check_order(&client, &history)?;
        self.services.check_history(&client, restored_at)?;
        if is_cluster_lost {
            Cause::QuorumLoss.skips(NEED_A_CLUSTER);
            return Ok(());
        }
        let router = self.router(&client).await?;
        self.check_tags(&client, &router).await?;
        check_balanced(&client, &router).await?;
        self.restores.finish(&client).await?;
        self.services
            .check_end(&client, restored_at.is_some())
            .await?;
        with_losses.excuse(|operation| is_restored(&operation.key));
        history.excuse(|operation| is_restored(&operation.key));
        let until = client.true_time() + COPIES_MAX;
        loop {
            let checking = async {
                let mut copies = self.copies(&client, &router).await?;
                let check = |history: &_| {
                    records::check_final(history, &losses, &copies, client.true_time())
                };
                check(&history)?;
                client.find_losses(&with_losses, check);
                copies.retain(|copy| {
                    is_restored(&copy.key)
                        && client.is_intact(Checker::Restores, client.partition(&copy.key))
                });
                self.restores
                    .check(&unexcused, &copies, client.true_time())?;
                check_equal(&client).await
            };
            let checked = checking.await;
            match checked {
                // These failures can be transient: the primary may still be finishing a write that
                // some replicas lack, and a drained member may leave while it is being read.
                Err(found)
                    if matches!(&*found.rule, "replicas-differ" | "copy-unreadable")
                        && client.true_time() < until =>
                {
                    tokio::time::sleep(COPIES_PAUSE).await;
                }
                checked => return checked,
            }
        }
    }
}

impl Kv {
    /// Returns a client with the current topology.
    async fn router(&self, client: &SimClient) -> Result<Router, Violation> {
        let source = HttpSource::over(client.network(), HttpSourceTimeouts::default());
        let seeds = client.seeds().iter().map(String::as_str);
        let router = Router::builder(seeds).source(source).connect().await;
        router.map_err(|error| Violation::new("no-topology", error, client.true_time()))
    }

    /// Checks that every node answers correctly to a topology request with an old entity tag.
    async fn check_tags(&self, client: &SimClient, router: &Router) -> Result<(), Violation> {
        let Some(tag) = self.workload.tag() else {
            return Ok(());
        };
        let http = HttpClient::over(client.network(), ClientLimits::default());
        let topology = router.topology();
        let epoch = topology.epoch();
        let right = if tag == format!("\"{epoch}\"") {
            304
        } else {
            200
        };
        let until = client.true_time() + COPIES_MAX;
        for node in topology.nodes().iter().filter(|node| node.status.is_live()) {
            Checker::EntityTags.ran();
            let ask = async || {
                let request = HttpRequest::get("/v1/topology")
                    .header("if-none-match", tag.as_str())
                    .timeout(LOOK_LIMIT);
                let answer = http.send(&node.address, request).await;
                answer.map(|answer| answer.status())
            };
            let mut answer = ask().await;
            // After a CA rotation without an overlap, the operator needs a moment for new tokens.
            while answer.is_err() && client.true_time() < until {
                tokio::time::sleep(COPIES_PAUSE).await;
                answer = ask().await;
            }
            if !matches!(answer, Ok(status) if status == right) {
                let detail = format!(
                    "{} at epoch {epoch} answers {answer:?} to a request with entity tag {tag}, \
                     expected {right}",
                    node.id
                );
                return Err(Violation::new("etag-lies", detail, client.true_time()));
            }
        }
        Ok(())
    }

    /// Reads the copy of every key on every node, and the ledger on the primaries.
    async fn copies(&self, client: &SimClient, router: &Router) -> Result<Vec<Copies>, Violation> {
        let topology = router.topology();
        let http = HttpClient::over(client.network(), ClientLimits::default());
        let mut all = Vec::new();
        let ledger = self.workload.ledger_keys().into_iter().map(|key| (key, 1));
        let records = self
            .workload
            .record_keys()
            .into_iter()
            .map(|key| (key, usize::MAX));
        for (key, members) in records.chain(ledger) {
            let partition = topology.partition(key.as_bytes());
            let mut copies: BTreeMap<RaftId, Option<Value>> = BTreeMap::new();
            for member in topology.members(partition).take(members) {
                let address = client.service(member, "kv");
                let found = look(&http, address, &key).await.map_err(|error| {
                    let detail = format!("`{key}` at {address}: {error}");
                    Violation::new("copy-unreadable", detail, client.true_time())
                })?;
                copies.insert(member.raft_id, found);
            }
            let copies = copies.into_iter().collect();
            all.push(Copies { key, copies });
        }
        Ok(all)
    }
}

/// Checks that a new plan would change nothing.
async fn check_balanced(client: &SimClient, router: &Router) -> Result<(), Violation> {
    let topology = router.topology();
    let takes = |node: &&Arc<Node>| node.takes_data() && node.status.is_live();
    let Some(node) = topology.nodes().iter().find(takes) else {
        Checker::QuietIsBalanced.skip(Cause::TooFewNodes);
        return Ok(());
    };
    Checker::QuietIsBalanced.ran();
    let http = HttpClient::over(client.network(), ClientLimits::default());
    let request = HttpRequest::post("/v1/rebalance?dry_run=true").timeout(LOOK_LIMIT);
    let answer = loop {
        let answer = http
            .json::<RebalanceDocument>(&node.address, request.clone())
            .await;
        // The scrub may find old damage at any time. The audit has its own deadline for repairing
        // that damage.
        let settled = HttpRequest::get("/v1/settled").timeout(LOOK_LIMIT);
        let is_repairing = answer.as_ref().is_ok_and(|plan| !plan.moves.is_empty())
            && http
                .send(&node.address, settled)
                .await
                .is_ok_and(|response| !response.is_success());
        if !is_repairing {
            break answer;
        }
        tokio::time::sleep(LOOK_LIMIT).await;
    };
    let trouble = match answer {
        Ok(plan) if plan.moves.is_empty() => return Ok(()),
        Ok(plan) => {
            let copies = plan.copies;
            let roles = plan.primary_changes.len();
            format!("a new plan would copy {copies} partitions and change {roles} primaries")
        }
        Err(error) => format!("cannot compute a plan: {error}"),
    };
    let detail = format!("{} at epoch {}: {trouble}", node.id, topology.epoch());
    Err(Violation::new("not-balanced", detail, client.true_time()))
}

/// Returns the value of `key` in the copy of the node at `address`.
async fn look(http: &HttpClient, address: &str, key: &str) -> Result<Option<Value>, String> {
    let request = HttpRequest::get(format!("/kv/get?key={key}&local=1"))
        .header("accept", "application/octet-stream")
        .timeout(LOOK_LIMIT);
    match http.send(address, request).await {
        Ok(answer) if answer.status() == 404 => Ok(None),
        Ok(answer) if answer.is_success() => Ok(Some(Value::of(answer.body()))),
        Ok(answer) => Err(format!("status {}", answer.status())),
        Err(error) => Err(error.to_string()),
    }
}
