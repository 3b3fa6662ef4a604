//! Tests with one bad disk, volume or clock, on real files: which data is kept, and what the status
//! says.

mod liveness;

use std::fs;
use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use clusterkit::Options;
use clusterkit::cluster::{Instant, UnixMillis};
use clusterkit::id::PartitionId;
use clusterkit::options::{Clock, Environment, SystemClock};
use clusterkit::testing::ReservedPort;
use clusterkit_examples::kv::{KvLimits, KvNode, Medium};
use clusterkit_http::api::v1::StatusDocument;
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use futures_util::future::join_all;
use tempfile::TempDir;

use crate::{LIMIT, eventually};

const DAY_MS: i64 = 86_400_000;
const VALUE: &str = "a value that is easy to find in a file";

#[derive(Debug, Default)]
struct WrongClock {
    system: SystemClock,
    error_ms: AtomicI64,
}

impl Clock for WrongClock {
    fn now(&self) -> Instant {
        self.system.now()
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(
            self.system
                .wall()
                .0
                .saturating_add_signed(self.error_ms.load(Ordering::SeqCst)),
        )
    }
}

struct Machine {
    port: ReservedPort,
    directory: TempDir,
    clock: Arc<WrongClock>,
    node: Option<KvNode>,
}

/// A cluster with one partition.
struct Site {
    machines: Vec<Machine>,
    medium: Medium,
    adjust: fn(Options) -> Options,
}

async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    eventually(LIMIT, what, async || condition().await.then_some(())).await;
}

impl Site {
    async fn form(count: usize, medium: Medium, adjust: fn(Options) -> Options) -> Self {
        let machine = |_| Machine {
            port: ReservedPort::any(),
            directory: tempfile::tempdir().unwrap(),
            clock: Arc::default(),
            node: None,
        };
        let mut site = Self {
            machines: (0..count).map(machine).collect(),
            medium,
            adjust,
        };
        site.start(&Vec::from_iter(0..count)).await;
        until("the cluster is healthy", async || {
            let status = site.node().cluster().status_document();
            status.state == "healthy" && status.quorum.voters.len() == count
        })
        .await;
        site
    }

    fn options(&self, index: usize) -> Options {
        let machine = &self.machines[index];
        let mut environment = Environment::default();
        environment.clock = machine.clock.clone();
        let options = Options::new(format!("node-{index}"), machine.port.address())
            .data_dir(machine.directory.path())
            .environment(environment)
            .partitions(1)
            .expect(self.machines.len());
        (self.adjust)(
            self.machines
                .iter()
                .fold(options, |options, seed| options.join(seed.port.address())),
        )
    }

    async fn launch(&self, options: Options) -> anyhow::Result<KvNode> {
        Box::pin(KvNode::start_with(
            options,
            "127.0.0.1:0",
            None,
            self.medium,
            KvLimits::default(),
        ))
        .await
    }

    async fn start(&mut self, indexes: &[usize]) {
        let nodes = join_all(
            indexes
                .iter()
                .map(|index| self.launch(self.options(*index))),
        )
        .await;
        for (index, node) in indexes.iter().zip(nodes) {
            self.machines[*index].node = Some(node.unwrap());
        }
    }

    async fn stop(&mut self, indexes: &[usize]) {
        for index in indexes {
            self.machines[*index].node.take().unwrap().shutdown().await;
        }
    }

    fn node(&self) -> &KvNode {
        self.machines
            .iter()
            .find_map(|machine| machine.node.as_ref())
            .unwrap()
    }

    fn primary(&self) -> usize {
        let state = &self.node().cluster().log_view().state;
        state.name_of(state.partitions()[0].primary.unwrap())["node-".len()..]
            .parse()
            .unwrap()
    }

    fn file(&self, index: usize, name: &str) -> PathBuf {
        self.machines[index].directory.path().join(name)
    }

    /// Repeats `request` until it has a definite outcome.
    async fn send(&self, request: HttpRequest) -> HttpResponse {
        let client = HttpClient::default();
        let address = self.node().cluster().address();
        eventually(LIMIT, "a response", async || {
            let response = client.send(address, request.clone().timeout(LIMIT)).await;
            response.ok().filter(|response| response.status() < 421)
        })
        .await
    }

    async fn post(&self, target: &str) -> u16 {
        self.send(HttpRequest::post(target).body(VALUE))
            .await
            .status()
    }

    async fn has(&self, key: &str) -> bool {
        self.send(HttpRequest::get(format!("/kv/get?key={key}")))
            .await
            .is_success()
    }

    async fn acquire(&self, name: &str, holder: &str, ttl_ms: u64) -> bool {
        self.post(&format!(
            "/locks/acquire?name={name}&holder={holder}&ttl_ms={ttl_ms}"
        ))
        .await
            == 200
    }

    async fn status(&self, condition: impl Fn(&StatusDocument) -> bool) -> StatusDocument {
        eventually(LIMIT, "the status", async || {
            let response = self.send(HttpRequest::get("/v1/status")).await;
            Some(response.json("").unwrap()).filter(&condition)
        })
        .await
    }

    async fn healthy(&self) {
        self.status(|status| status.state == "healthy").await;
    }

    /// Reverts the WAL to `earlier`, and deletes the file that would reveal the loss, as a power
    /// failure can.
    fn lose_wal_end_unnoticed(&self, index: usize, earlier: &[u8]) {
        fs::write(self.file(index, "replica.log"), earlier).unwrap();
        fs::remove_file(self.file(index, "replica.log.end")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_raises_an_alarm_when_its_wal_has_lost_its_end() {
    let mut site = Site::form(1, Medium::Disk, |options| options).await;
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    let earlier = fs::read(site.file(0, "replica.log")).unwrap();
    assert_eq!(site.post("/kv/set?key=b").await, 200);
    site.stop(&[0]).await;
    fs::write(site.file(0, "replica.log"), earlier).unwrap();
    site.start(&[0]).await;
    site.status(|status| status.text.contains("may have lost acknowledged writes"))
        .await;
    assert!(site.has("a").await);
    site.stop(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_wal_has_lost_its_end_waits_for_the_intact_one() {
    let mut site = Site::form(3, Medium::Disk, |options| options).await;
    site.stop(&[2]).await;
    let earlier = fs::read(site.file(0, "replica.log")).unwrap();
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    site.stop(&[1, 0]).await;
    site.lose_wal_end_unnoticed(0, &earlier);
    // A clean shutdown in between does not prove that the WAL is complete.
    for _ in 0..2 {
        site.start(&[0, 2]).await;
        let status = site
            .status(|status| status.text.contains("waits for node-1"))
            .await;
        assert_eq!(
            (&*status.state, status.partitions.unserved),
            ("unavailable", 1)
        );
        site.stop(&[2, 0]).await;
    }
    site.start(&[0, 1, 2]).await;
    site.healthy().await;
    assert!(site.has("a").await);
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_volume_replaces_the_last_holder_only_by_force() {
    let mut site = Site::form(3, Medium::Disk, |options| options.replication_factor(1)).await;
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    let holder = site.primary();
    let empty = tempfile::tempdir().unwrap();
    site.stop(&[holder]).await;
    let options = site
        .options(holder)
        .data_dir(empty.path())
        .expect(1)
        .join_timeout(Duration::from_secs(3));
    let refusal = format!("{:#}", site.launch(options).await.unwrap_err());
    assert!(refusal.contains("--force"), "{refusal}");
    site.start(&[holder]).await;
    assert!(site.has("a").await);

    site.stop(&[holder]).await;
    assert_eq!(
        site.post(&format!("/v1/nodes/node-{holder}/remove?force=true"))
            .await,
        200
    );
    site.machines[holder].directory = empty;
    site.start(&[holder]).await;
    let status = site
        .status(|status| status.text.contains("may have lost acknowledged writes"))
        .await;
    assert_eq!(status.state, "degraded");
    let metrics = site.send(HttpRequest::get("/metrics")).await;
    assert!(
        str::from_utf8(metrics.body())
            .unwrap()
            .contains(r#"clusterkit_alarms{kind="data_loss"} 1"#)
    );
    assert_eq!(site.post("/v1/acknowledge").await, 200);
    site.healthy().await;
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_two_bad_disks_have_lost_are_set_aside_and_can_be_restored() {
    let mut site = Site::form(3, Medium::Disk, |options| options).await;
    let earlier = [0, 1].map(|index| fs::read(site.file(index, "replica.log")).unwrap());
    // The second write tells the followers that the first one is committed.
    for key in ["a", "b"] {
        assert_eq!(site.post(&format!("/kv/set?key={key}")).await, 200);
    }
    site.stop(&[2, 1, 0]).await;
    for (index, content) in earlier.iter().enumerate() {
        site.lose_wal_end_unnoticed(index, content);
    }
    site.start(&[0, 1]).await;
    assert!(!site.has("a").await);
    site.start(&[2]).await;
    site.status(|status| status.text.starts_with("node-2 had writes"))
        .await;

    let backup = tempfile::tempdir().unwrap();
    site.node()
        .cluster()
        .admin()
        .backups()
        .backup(backup.path())
        .await
        .unwrap();
    fs::copy(
        site.file(2, "aside-1.partition-00000"),
        backup.path().join("partition-00000"),
    )
    .unwrap();
    let sums = Command::new("sha256sum")
        .args(["manifest.json", "custom-data", "partition-00000"])
        .current_dir(&backup)
        .output();
    fs::write(backup.path().join("SHA256SUMS"), sums.unwrap().stdout).unwrap();
    let epoch_of = |site: &Site| {
        site.node()
            .cluster()
            .topology()
            .partition_epoch(PartitionId(0))
    };
    let mut epoch = epoch_of(&site);
    site.stop(&[0, 1, 2]).await;
    for _ in 0..2 {
        let mut new = Site::form(1, Medium::Disk, |options| options).await;
        new.node()
            .cluster()
            .admin()
            .backups()
            .restore(backup.path())
            .await
            .unwrap();
        assert!(new.has("a").await);
        assert!(
            std::mem::replace(&mut epoch, epoch_of(&new)) < epoch,
            "fencing tokens rise"
        );
        new.stop(&[0]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_a_restored_majority_lacks_is_set_aside() {
    let mut site = Site::form(3, Medium::Disk, |options| options).await;
    // With this order of shutdowns, the directories that are copied have a replica that is in sync.
    site.stop(&[2, 1, 0]).await;
    let files = site.machines[..2]
        .iter()
        .flat_map(|machine| fs::read_dir(&machine.directory).unwrap());
    let paths = files.map(|file| file.unwrap().path());
    let copies = Vec::from_iter(paths.map(|path| (fs::read(&path).unwrap(), path)));
    site.start(&[0, 1, 2]).await;
    site.healthy().await;
    assert_eq!(site.post("/kv/set?key=lost").await, 200);
    let intact = site.machines[2].node.as_ref().unwrap().cluster();
    intact.set_data("key", VALUE.as_bytes()).await.unwrap();
    site.stop(&[0, 1, 2]).await;
    for (copy, path) in copies {
        fs::write(path, copy).unwrap();
    }
    site.start(&[0, 1]).await;
    // The new history passes the position of the lost write.
    for _ in 0..10 {
        assert_eq!(site.post("/kv/set?key=later").await, 200);
    }
    // After these restarts, the intact node knows no later incarnation of the two restored nodes. A
    // later incarnation would stop them.
    for _ in 0..2 {
        site.stop(&[0, 1]).await;
        site.start(&[0, 1]).await;
    }
    let aside = site.file(2, "aside-1.custom-data");
    // A node that finds the divergence only after its start acts on it at its next start.
    until("the data is set aside", async || {
        site.launch(site.options(2)).await.unwrap().shutdown().await;
        aside.exists()
    })
    .await;
    assert!(!places_of_value(&aside).is_empty());
    assert!(!places_of_value(&site.file(2, "aside-1.partition-00000")).is_empty());
    site.start(&[2]).await;
    site.status(|status| status.text.contains("aside-")).await;
    assert!(
        !site
            .acquire("held-in-the-lost-history", "second", 100)
            .await
    );
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_that_a_crash_has_kept_from_the_cluster_is_raised_at_the_next_start() {
    let mut site = Site::form(1, Medium::Disk, |options| options).await;
    site.stop(&[0]).await;
    fs::write(site.file(0, "clusterkit.unreported"), "aside-2.custom-data").unwrap();
    site.start(&[0]).await;
    site.status(|status| status.text.contains("aside-2.custom-data"))
        .await;
    site.stop(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_lost_its_identity_keeps_the_data_of_its_former_cluster() {
    let mut site = Site::form(1, Medium::Disk, |options| options).await;
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    site.stop(&[0]).await;
    fs::remove_file(site.file(0, "clusterkit.redb")).unwrap();
    site.start(&[0]).await;
    site.status(|status| status.text.contains("another cluster"))
        .await;
    assert!(!places_of_value(&site.file(0, "aside-1.partition-00000")).is_empty());
    site.stop(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_with_a_wrong_clock_uses_the_time_of_the_others() {
    let mut site = Site::form(3, Medium::Disk, |options| options).await;
    assert_eq!(site.post("/kv/set?key=a&ttl_ms=3600000").await, 200);
    let primary = site.primary();
    for (error_ms, side) in [(DAY_MS, "ahead"), (-DAY_MS, "behind")] {
        site.machines[primary]
            .clock
            .error_ms
            .store(error_ms, Ordering::SeqCst);
        assert!(site.has("a").await);
        let text = format!("node-{primary} is more than 2 s {side}");
        site.status(|status| status.text.contains(&text)).await;
        assert_eq!(site.post("/kv/set?key=b&ttl_ms=100").await, 200);
    }
    site.machines[primary]
        .clock
        .error_ms
        .store(0, Ordering::SeqCst);
    site.healthy().await;
    until("the key expires", async || !site.has("b").await).await;
    assert!(site.has("a").await);
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_jump_of_all_clocks_frees_no_lock_and_an_operator_resets_the_time() {
    let mut site = Site::form(1, Medium::Disk, |options| options).await;
    assert!(site.acquire("long", "first", 3_600_000).await);
    site.machines[0]
        .clock
        .error_ms
        .store(DAY_MS, Ordering::SeqCst);
    assert_eq!(
        site.post("/locks/acquire?name=long&holder=second&ttl_ms=100&wait_ms=6000")
            .await,
        409
    );
    assert!(site.acquire("short", "first", 1_000).await);
    site.machines[0].clock.error_ms.store(0, Ordering::SeqCst);
    site.status(|status| status.text.contains("in the future"))
        .await;
    assert_eq!(site.post("/v1/reset-time").await, 200);
    site.healthy().await;
    until("the lock expires", async || {
        site.acquire("short", "second", 100).await
    })
    .await;
    site.stop(&[0]).await;
    site.start(&[0]).await;
    assert_eq!(site.post("/kv/set?key=a&ttl_ms=100").await, 200);
    until("the key expires", async || !site.has("a").await).await;
    site.stop(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_lock_is_granted_within_the_grace_after_a_loss() {
    let mut site = Site::form(1, Medium::Memory, |options| {
        options.lock_grace(Duration::from_hours(1))
    })
    .await;
    assert!(site.acquire("report", "first", 60_000).await);
    site.stop(&[0]).await;
    site.start(&[0]).await;
    assert!(!site.acquire("report", "second", 100).await);
    site.stop(&[0]).await;
    site.adjust = |options| options.lock_grace(Duration::from_millis(500));
    site.start(&[0]).await;
    until("the grace ends", async || {
        site.acquire("report", "second", 100).await
    })
    .await;
    let warns = |status: &StatusDocument| status.warnings.concat().contains("LOCK_GRACE_MS");
    site.status(|status| !warns(status)).await;
    assert!(site.acquire("long", "first", 501).await);
    site.status(warns).await;
    site.stop(&[0]).await;
}

fn places_of_value(path: &std::path::Path) -> Vec<usize> {
    let content = fs::read(path).unwrap();
    (0..content.len())
        .filter(|at| content[*at..].starts_with(VALUE.as_bytes()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_writes_a_damaged_wal_again() {
    let mut site = Site::form(1, Medium::Disk, |options| {
        options.scrub_interval(Duration::from_secs(1))
    })
    .await;
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    let wal = site.file(0, "replica.log");
    let mut file = fs::File::options().write(true).open(&wal).unwrap();
    for at in places_of_value(&wal) {
        file.seek(SeekFrom::Start(at as u64)).unwrap();
        file.write_all(b"?").unwrap();
    }
    until("the WAL has the value again", async || {
        !places_of_value(&wal).is_empty()
    })
    .await;
    site.stop(&[0]).await;
    site.start(&[0]).await;
    assert!(site.has("a").await);
    site.stop(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_warns_while_a_corrupted_wal_lies_aside() {
    let mut site = Site::form(3, Medium::Disk, |options| options).await;
    for key in ["a", "b"] {
        assert_eq!(site.post(&format!("/kv/set?key={key}")).await, 200);
    }
    site.stop(&[2]).await;
    let wal = site.file(2, "replica.log");
    let mut file = fs::File::options().write(true).open(&wal).unwrap();
    file.seek(SeekFrom::Start(places_of_value(&wal)[0] as u64))
        .unwrap();
    file.write_all(b"?").unwrap();
    site.start(&[2]).await;
    let warns = |status: &StatusDocument| {
        let mut findings = status.findings.iter();
        findings.any(|finding| finding.cause.contains("replica.log.damaged"))
    };
    site.status(warns).await;
    site.healthy().await;
    assert!(site.has("a").await);

    fs::remove_file(site.file(2, "replica.log.damaged")).unwrap();
    site.status(|status| !warns(status)).await;
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_three_seeds_does_not_bootstrap_a_cluster_alone() {
    let ports = [(); 3].map(|()| ReservedPort::any());
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new("node-0", ports[0].address())
        .data_dir(directory.path())
        .join_timeout(Duration::from_secs(4));
    let options = ports
        .iter()
        .fold(options, |options, seed| options.join(seed.address()));
    let refusal =
        clusterkit::error::describe(&clusterkit::ClusterKit::start(options).await.unwrap_err());
    assert!(refusal.contains("set EXPECT"), "{refusal}");
}
