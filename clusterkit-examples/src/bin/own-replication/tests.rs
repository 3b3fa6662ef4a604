//! No acknowledged write is lost while nodes join with slow copies, fail and restart.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::client::Client;
use clusterkit::client::http::{HttpClient, HttpRequest, Method};
use clusterkit::event::{ChangeStage, Event, NodeRejoined};
use clusterkit::hooks::{HookResult, PartitionChange, Subscriber};
use clusterkit::id::{Epoch, Incarnation, PartitionId};
use clusterkit::options::Profile;
use clusterkit::testing::{Application, ApplicationCluster, HookDefect, TestCluster, check_hooks};
use clusterkit::{ClusterKit, Options};

use crate::replication::Service;
use crate::storage::{Record, Storage};

const LIMIT: Duration = Duration::from_secs(60);

/// A client that writes new keys, each with itself as its value.
#[derive(Default)]
struct Writer {
    http: HttpClient,
    count: AtomicU64,
    acknowledged: Mutex<Vec<String>>,
    slow_copies: AtomicU64,
}

impl Writer {
    fn new_key(&self) -> String {
        format!("key-{}", self.count.fetch_add(1, Ordering::Relaxed))
    }

    async fn send(&self, client: &Client, method: Method, key: &str) -> String {
        let request = HttpRequest::new(method, format!("/keys/{key}")).body(key.to_owned());
        let call = client.call(key.as_bytes()).idempotent(true);
        let call = call.deadline(LIMIT).attempt_timeout(LIMIT);
        let response = call.send_http(&self.http, request.timeout(LIMIT)).await;
        let response = response.unwrap_or_else(|error| panic!("{method} {key}: {error:?}"));
        String::from_utf8_lossy(response.body()).into_owned()
    }

    async fn write(&self, client: &Client, key: String) {
        self.send(client, Method::Put, &key).await;
        self.acknowledged.lock().unwrap().push(key);
    }

    /// Writes until `change` has ended.
    async fn write_during(&self, client: &Client, change: impl Future<Output = ()>) {
        let writing = async {
            loop {
                self.write(client, self.new_key()).await;
            }
        };
        tokio::select! {
            () = writing => {}
            () = change => {}
        }
    }

    /// Checks that every acknowledged key can be read, and that every in-sync replica has it.
    async fn check(&self, client: &Client, cluster: &ApplicationCluster<Instance>) {
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        let mut missing = Vec::new();
        for number in 1..=cluster.running().count() {
            let Instance(node, service) = cluster.application(number);
            for key in &acknowledged {
                let topology = node.topology();
                let partition = node.partition(key.as_bytes());
                let stored = service.storage.get(partition, key.clone()).await.unwrap();
                let is_in_sync =
                    (topology.in_sync(partition)).any(|replica| replica.id == *node.node_id());
                if stored.is_none() && is_in_sync {
                    missing.push(format!("{key} on node-{number}"));
                }
            }
        }
        assert!(missing.is_empty(), "lost: {missing:?}");
        for key in &acknowledged {
            assert_eq!(self.send(client, Method::Get, key).await, *key);
        }
    }
}

/// Delays the end of each copy until its partition has acknowledged writes that were in none of the
/// copied pages.
struct SlowCopies {
    hooks: Arc<dyn Subscriber>,
    service: Service,
    writer: Arc<Writer>,
}

#[async_trait]
impl Subscriber for SlowCopies {
    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        self.hooks.on_partition_change(change.clone()).await?;
        if change.local && change.stage == ChangeStage::Syncing {
            let node = self.service.node.wait().await;
            let client = node.client().connect().await?;
            let keys = std::iter::repeat_with(|| self.writer.new_key());
            let keys = keys.filter(|key| node.partition(key.as_bytes()) == change.partition);
            for key in keys.take(3) {
                self.writer.write(&client, key).await;
            }
            self.writer.slow_copies.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

struct Instance(ClusterKit, Service);

impl Application for Instance {
    fn node(&self) -> &ClusterKit {
        &self.0
    }
}

async fn start(options: Options, writer: Arc<Writer>) -> anyhow::Result<Instance> {
    let (service, options) = crate::open(options.partitions(8).profile(Profile::Lan))?;
    let options = options.wrap_hooks(|hooks| SlowCopies {
        hooks,
        service: service.clone(),
        writer,
    });
    Ok(Instance(crate::start(&service, options).await?, service))
}

async fn settled(cluster: &TestCluster) {
    cluster.node(1).wait_settled(LIMIT).await.unwrap();
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_key_is_lost_while_a_node_is_added_and_another_restarts() {
    let writer = Arc::new(Writer::default());
    let shared = Arc::clone(&writer);
    let start = move |_, options| start(options, Arc::clone(&shared));
    let mut cluster = TestCluster::start_application(3, start).await.unwrap();
    let client = cluster.node(1).client().connect().await.unwrap();
    for _ in 0..32 {
        writer.write(&client, writer.new_key()).await;
    }

    let before = writer.slow_copies.load(Ordering::Relaxed);
    let adding = async {
        cluster.add().await.unwrap();
        settled(&cluster).await;
    };
    writer.write_during(&client, adding).await;
    // The fourth node takes a quarter of the 24 replicas.
    assert!(writer.slow_copies.load(Ordering::Relaxed) >= before + 6);
    writer.check(&client, &cluster).await;

    let restarting = async {
        cluster.kill(2).await;
        cluster.settled().await;
        for _ in 0..32 {
            writer.write(&client, writer.new_key()).await;
        }
        cluster.restart(2).await.unwrap();
        settled(&cluster).await;
    };
    writer.write_during(&client, Box::pin(restarting)).await;
    writer.check(&client, &cluster).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_acknowledged_below_min_in_sync() {
    let start = async |_, options: Options| {
        let (service, options) = crate::open(options.partitions(1).min_in_sync(3))?;
        anyhow::Ok(Instance(crate::start(&service, options).await?, service))
    };
    let mut cluster = TestCluster::start_application(3, start).await.unwrap();
    settled(&cluster).await;
    let primary = cluster.primary(b"key").await;
    let node = cluster.node(primary).clone();
    let service = cluster.application(primary).1.clone();
    let writer = Writer::default();
    let partition = PartitionId(0);

    cluster.kill(primary % 3 + 1).await;
    // This write waits for the dead replica, until that replica leaves the write set.
    let in_flight = service.write(
        partition,
        node.topology().epoch(),
        "early".into(),
        String::new(),
    );
    in_flight.await.unwrap_err();
    cluster.settled().await;
    let request = HttpRequest::new(Method::Put, "/keys/late").timeout(LIMIT);
    let response = writer.http.send(node.address(), request).await.unwrap();
    assert_eq!(response.status(), 503);
    assert_eq!(
        service.storage.get(partition, "late".into()).await.unwrap(),
        None
    );

    cluster.restart(primary % 3 + 1).await.unwrap();
    let client = node.client().connect().await.unwrap();
    writer.write(&client, writer.new_key()).await;
    cluster.shutdown().await;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// A copy replaces the writes that have arrived since it was read.
    ReplacesNewerWrites,
    /// A node clears its data when it rejoins, as with the Go library.
    WipesAtRejoin,
}

struct Mistaken(Service, Option<Mistake>);

#[async_trait]
impl Subscriber for Mistaken {
    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        self.0.on_partition_change(change.clone()).await?;
        if self.1 == Some(Mistake::ReplacesNewerWrites)
            && change.local
            && change.stage == ChangeStage::Syncing
        {
            let storage = &self.0.storage;
            let partition = change.partition;
            let copied = storage.page(partition, None).await?;
            while storage.page(partition, None).await?.len() == copied.len() {
                tokio::task::yield_now().await;
            }
            storage.delete(partition).await?;
            storage.merge(partition, copied).await?;
        }
        Ok(())
    }

    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        let node = self.0.node.wait().await;
        if self.1 == Some(Mistake::WipesAtRejoin) && rejoined.node.id == *node.node_id() {
            for partition in node.topology().partitions() {
                self.0.storage.delete(partition).await?;
            }
        }
        Ok(())
    }
}

async fn check_with(mistake: Option<Mistake>) -> Result<(), HookDefect> {
    let start = move |_, options: Options| async move {
        let (service, options) = crate::open(options)?;
        crate::start(&service, options.hooks(Mistaken(service.clone(), mistake))).await
    };
    let http = HttpClient::default();
    let write = async |node: &ClusterKit, key: &str, value: &str| {
        let request = HttpRequest::new(Method::Put, format!("/keys/{key}")).body(value.to_owned());
        http.send(node.address(), request)
            .await?
            .require_success(node.address())?;
        Ok(())
    };
    let read = async |node: &ClusterKit, key: &str| {
        let response = http
            .send(node.address(), HttpRequest::get(format!("/keys/{key}")))
            .await?;
        if response.status() == 404 {
            return Ok(None);
        }
        Ok(Some(String::from_utf8(
            response.require_success(node.address())?.body().to_vec(),
        )?))
    };
    check_hooks(start, write, read).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hooks_lose_no_write() -> Result<(), HookDefect> {
    check_with(None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_hooks_names_the_step_in_which_a_mistake_loses_writes() {
    for (mistake, step) in [
        (Mistake::ReplacesNewerWrites, "join"),
        (Mistake::WipesAtRejoin, "restart"),
    ] {
        let defect = check_with(Some(mistake)).await.unwrap_err();
        assert!(defect.lost.iter().any(|lost| lost.step == step), "{defect}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_deletes_the_replicas_that_were_rebuilt_elsewhere() {
    let start = async |_, options: Options| {
        let options = options
            .partitions(1)
            .replication_factor(2)
            .repair_delay(Duration::from_millis(100));
        let (service, options) = crate::open(options)?;
        anyhow::Ok(Instance(crate::start(&service, options).await?, service))
    };
    let mut cluster = TestCluster::start_application(3, start).await.unwrap();
    settled(&cluster).await;
    let away = cluster.primary(b"key").await;
    let partition = PartitionId(0);
    let stale = Record {
        key: "stale".into(),
        value: String::new(),
        version: (Epoch(1), Incarnation::first(1), 0),
    };
    let id = cluster.node(away).node_id().clone();
    let storage = cluster.application(away).1.storage.clone();
    cluster.kill(away).await;
    storage.merge(partition, vec![stale]).await.unwrap();
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    let cleaning = async {
        while cluster
            .node(away % 3 + 1)
            .topology()
            .members(partition)
            .any(|member| member.id == id)
        {
            ticks.tick().await;
        }
        cluster.restart(away).await.unwrap();
        while cluster
            .application(away)
            .1
            .storage
            .get(partition, "stale".into())
            .await
            .unwrap()
            .is_some()
        {
            ticks.tick().await;
        }
    };
    tokio::time::timeout(LIMIT, cleaning).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test]
async fn the_newest_version_survives_a_torn_append_and_pages_have_every_record() {
    const ID: PartitionId = PartitionId(3);
    let record = |key: &str, value: &str, epoch| Record {
        key: key.to_owned(),
        value: value.to_owned(),
        version: (Epoch(epoch), Incarnation::first(1), 0),
    };
    let directory = tempfile::tempdir().unwrap();
    let open = || Storage::open(directory.path().to_owned()).unwrap();
    open().merge(ID, vec![record("a", "new", 2)]).await.unwrap();
    let file = directory.path().join("3");
    let torn = std::fs::read_to_string(&file).unwrap() + r#"{"key":"#;
    std::fs::write(file, torn).unwrap();
    let large = "x".repeat(300_000);
    let records = vec![
        record("a", "old", 1),
        record("b", &large, 1),
        record("c", "", 1),
    ];
    open().merge(ID, records).await.unwrap();

    let storage = open();
    assert_eq!(storage.get(ID, "a".into()).await.unwrap().unwrap(), "new");
    for (after, expected) in [(None, "ab"), (Some("b"), "c"), (Some("c"), "")] {
        let page = storage.page(ID, after.map(String::from)).await.unwrap();
        assert_eq!(
            String::from_iter(page.into_iter().map(|record| record.key)),
            expected
        );
    }
    storage.delete(ID).await.unwrap();
    assert!(open().page(ID, None).await.unwrap().is_empty());
}
