//! The code in the documentation of release 92b8cec7.

// README.md:49
mod readme_49 {
use clusterkit::{ChangeStage, ClusterKit, Hooks, Options, PartitionChange};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let hooks = Hooks::new().on_partition_change(|change: PartitionChange| async move {
        if change.local && change.stage == ChangeStage::Syncing {
            // Copy the partition from one of `change.sources`. `Ok` tells the cluster that you have it.
            // docs/own-replication.md shows how to lose no concurrent write.
            println!("copying partition {}", change.partition);
        }
        Ok(())
    });
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080").hooks(hooks)).await?;

    let partition = node.partition(b"user:123");
    if let Some(primary) = node.primary(partition) {
        let write_set = node.write_set(partition); // every node that a write must reach
        println!("partition {partition}: primary {}, writes go to {} nodes", primary.id, write_set.len());
    }
    node.run_until_signal().await?; // Ctrl-C or SIGTERM
    Ok(())
}
}

// clusterkit-client/src/backup/mod.rs:30
mod clusterkit_client_backup_mod_30 {
fn main() { let _ = || {
use clusterkit_client::{BackupClient, secured_http};

async fn run(token: &str) -> Result<(), Box<dyn std::error::Error>> {
let old = BackupClient::new(["old-1:7300", "old-2:7300"]).http(secured_http(token)?);
old.backup("/backups/monday").await?;
BackupClient::new(["127.0.0.1:8080"]).restore("/backups/monday").await?;
Ok(())
}
}; }
}

// clusterkit-client/src/call/scatter.rs:24
mod clusterkit_client_call_scatter_24 {
fn main() { let _ = || {
use clusterkit_client::Client;
use clusterkit_client::http::{HttpClient, HttpRequest};

async fn run(client: Client, http: &HttpClient) -> Result<(), Box<dyn std::error::Error>> {
let scatter = client.scatter(["ann", "bob", "eve"]).idempotent(true);
let gathered = scatter.send(|node, users| async move {
    let request = HttpRequest::post("/balances").json_body(&users);
    http.json::<Vec<u64>>(&node.address, request).await
});
for (users, balances) in gathered.await {
    println!("{users:?} have {:?}", balances?);
}
Ok(())
}
}; }
}

// clusterkit-client/src/http_source.rs:50
mod clusterkit_client_http_source_50 {
fn main() { let _ = || {
use clusterkit_client::http::HttpRequest;
use clusterkit_client::secured_http;

async fn run(token: &str) -> Result<(), Box<dyn std::error::Error>> {
let http = secured_http(token)?;
let response = http.send("10.0.0.1:8080", HttpRequest::get("/notes/today")).await?;
Ok(())
}
}; }
}

// clusterkit-client/src/lib.rs:9
mod clusterkit_client_lib_9 {
use clusterkit_client::Client;
use clusterkit_client::http::{HttpClient, HttpRequest};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(["127.0.0.1:28001", "127.0.0.1:28002"]).await?;
    let http = HttpClient::default();
    let call = client.call(b"user:1").service("kv").idempotent(true);
    let response = call.send_http(&http, HttpRequest::get("/kv/get?key=user:1")).await?;
    println!("{}", String::from_utf8_lossy(response.body()));
    Ok(())
}
}

// clusterkit-client/src/retry.rs:47
mod clusterkit_client_retry_47 {
fn main() { let _ = || {
use clusterkit_client::{CallFailure, CallOutcome};

#[derive(Debug, thiserror::Error)]
enum PutError {
    #[error("another node serves the key")]
    NotMine,
    #[error("no connection")]
    Refused,
    #[error("timed out")]
    TimedOut,
    #[error("the value has {0} bytes, too many")]
    TooLarge(usize),
}

impl CallFailure for PutError {
    fn outcome(&self) -> CallOutcome {
        match self {
            Self::NotMine => CallOutcome::Moved { epoch: None },
            Self::Refused => CallOutcome::Unavailable,
            Self::TimedOut => CallOutcome::Unknown,
            Self::TooLarge(_) => CallOutcome::Fatal,
        }
    }
}
}; }
}

// clusterkit-core/src/detector.rs:190
mod clusterkit_core_detector_190 {
fn main() { let _ = || {
use std::time::Duration;
use clusterkit_core::detector::{Detector, DetectorConfig};
use clusterkit_core::id::RaftId;
use clusterkit_core::time::Instant;

let mut detector = Detector::new(DetectorConfig::default())?;
let (me, other) = (RaftId(1), RaftId(7));
detector.lead(me, Instant::ZERO);
detector.track(me, false, Instant::ZERO);
detector.track(other, false, Instant::ZERO);
detector.confirm(Instant::ZERO, Instant::ZERO);          // A quorum follows this leader.
let mut now = detector.poll(Instant::ZERO).next;         // lease and margin: 1.05 s
let verdicts = detector.poll(now);
assert_eq!((verdicts.suspect, verdicts.down), (vec![other], vec![]));
now = verdicts.next;                                     // one window later
assert_eq!(detector.poll(now).down, vec![other]);
Ok::<(), clusterkit_core::config::ConfigError>(())
}; }
}

// clusterkit-core/src/detector/mesh.rs:20
mod clusterkit_core_detector_mesh_20 {
fn main() { let _ = || {
use clusterkit_core::detector::Mesh;
use clusterkit_core::id::RaftId;

let mesh = Mesh::new((1..=5).map(RaftId), Some(RaftId(1)));
assert!(mesh.targets(RaftId(4)).eq([RaftId(5), RaftId(2), RaftId(3)]));
assert_eq!(mesh.targets(RaftId(1)).count(), 0);
}; }
}

// clusterkit-core/src/hash.rs:397
mod clusterkit_core_hash_397 {
fn main() { let _ = || {
use clusterkit_core::hash::{HashAlgorithm, HashConfig, Partitioner};
use clusterkit_core::id::PartitionId;

let partitioner = Partitioner::new(HashConfig::new(HashAlgorithm::Md5), 64)?;
assert_eq!(partitioner.partition(b"user:123"), PartitionId(48));
Ok::<(), clusterkit_core::config::ConfigError>(())
}; }
}

// clusterkit-core/src/hash.rs:489
mod clusterkit_core_hash_489 {
fn main() { let _ = || {
use core::num::NonZeroU32;
use clusterkit_core::hash::{KeyHasher, Reduction};

/// Keys that start with their tenant's number stay together.
#[derive(Debug)]
struct ByTenant;

impl KeyHasher for ByTenant {
    fn name(&self) -> &str { "by_tenant" }
    fn hash(&self, key: &[u8]) -> u64 { key.first().copied().map_or(0, u64::from) }
    fn reduction(&self) -> Reduction { Reduction::Modulo }
}

let hasher: &dyn KeyHasher = &ByTenant;
let count = NonZeroU32::new(16).expect("16 is not zero");
assert_eq!(hasher.partition(b"\x21orders", count), hasher.partition(b"\x21users", count));
}; }
}

// clusterkit-core/src/merge.rs:14
mod clusterkit_core_merge_14 {
fn main() { let _ = || {
use clusterkit_core::merge::{HybridClock, Merged, last_write};
use clusterkit_core::time::UnixMillis;

let (mut here, mut there) = (Merged::new(last_write), Merged::new(last_write));
let (mut my_clock, mut your_clock) = (HybridClock::new(1), HybridClock::new(2));

here.merge("colour", my_clock.write(UnixMillis(1_000), "blue"));
there.merge("colour", your_clock.write(UnixMillis(1_001), "green"));
for (key, version) in there.versions() {
    here.merge(*key, version.clone());
}
assert_eq!(here.get("colour"), Some(&"green"));
}; }
}

// clusterkit-core/src/store.rs:35
mod clusterkit_core_store_35 {
fn main() { let _ = || {
use clusterkit_core::id::DiskId;
use clusterkit_core::store::Label;

let disk = DiskId::from_bytes([1; 16]);
let first = Label::next(None, disk, 1);
let second = Label::next(Some(first), disk, 2);
assert_eq!(second.spec().since, 1);
// The store was restored from a backup taken before the second process start.
let fourth = Label::next(Some(first), disk, 4);
assert_eq!((fourth.spec().id, fourth.spec().since), (first.spec().id, 4));
}; }
}

// clusterkit-etcd/src/lib.rs:11
mod clusterkit_etcd_lib_11 {
fn main() { let _ = || {
use clusterkit_client::Client;
use clusterkit_etcd::{Etcd, EtcdSource};

async fn connect(ca: &str, password: &str) -> Result<Client, Box<dyn std::error::Error>> {
    let etcd = Etcd::new("https://etcd-0:2379,https://etcd-1:2379,https://etcd-2:2379")
        .ca(ca)
        .user("orders-client", password);
    Ok(EtcdSource::new(&etcd, "orders")?.into_builder().connect().await?)
}
}; }
}

// clusterkit-etcd/src/options.rs:25
mod clusterkit_etcd_options_25 {
fn main() { let _ = || {
use clusterkit_etcd::Etcd;

let etcd = Etcd::new("http://10.0.0.1:2379, http://10.0.0.2:2379").user("orders", "secret");
etcd.validate()?;
Ok::<(), clusterkit_etcd::ConfigError>(())
}; }
}

// clusterkit-etcd/src/source.rs:45
mod clusterkit_etcd_source_45 {
fn main() { let _ = || {
use clusterkit_etcd::{Etcd, EtcdSource};

async fn run() -> Result<(), Box<dyn std::error::Error>> {
let etcd = Etcd::new("10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379");
let client = EtcdSource::new(&etcd, "orders")?.into_builder().connect().await?;
Ok(())
}
}; }
}

// clusterkit-http/src/client/mod.rs:73
mod clusterkit_http_client_mod_73 {
fn main() { let _ = || {
async fn run() -> Result<(), clusterkit_http::client::HttpError> {
use clusterkit_http::client::{HttpClient, HttpRequest};

let client = HttpClient::default();
let response = client.send("127.0.0.1:8080", HttpRequest::get("/health")).await?;
assert_eq!(response.status(), 200);
Ok(())
}
}; }
}

// clusterkit-http/src/server/mod.rs:46
mod clusterkit_http_server_mod_46 {
fn main() { let _ = || {
use std::sync::Arc;
async fn run(handler: Arc<dyn clusterkit_http::server::Handler>)
-> Result<(), clusterkit_http::server::BindError> {
use clusterkit_http::server::{Server, ServerLimits};

let server = Server::bind("127.0.0.1:0").await?.serve(handler, ServerLimits::default());
println!("listening on {}", server.local_addr());
server.shutdown(std::time::Duration::from_secs(5)).await;
Ok(())
}
}; }
}

// clusterkit-raft/src/disk/mod.rs:8
mod clusterkit_raft_disk_mod_8 {
fn main() -> std::io::Result<()> {
let temporary = tempfile::tempdir()?;
let path = temporary.path().join("node-1");
use clusterkit_raft::disk::{Directory, OsDirectory};

let directory = OsDirectory::new(path);
directory.make()?;
directory.publish("note", b"durable when this returns")?;
assert_eq!(directory.read("note")?.as_deref(), Some(&b"durable when this returns"[..]));
Ok(())
}
}

// clusterkit-raft/src/lib.rs:8
mod clusterkit_raft_lib_8 {
use std::sync::Arc;

use clusterkit_core::control::ControlPlane;
use clusterkit_core::{config::ClusterConfig, id::*, node::NodeSpec, time::UnixMillis};
use clusterkit_raft::{RaftControlPlane, RaftOptions};
use clusterkit_raft::{channel::ChannelNetwork, storage::MemoryStorage};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (cluster, disk) = (ClusterId::from_bytes([1; 16]), DiskId::from_bytes([2; 16]));
    let transport = Arc::new(ChannelNetwork::new().transport("here:1"));
    let options = RaftOptions::new(cluster, RaftId::BOOTSTRAP, disk, "here:1");
    let storage = Arc::new(MemoryStorage::new());
    let control = RaftControlPlane::open(storage, transport, options).await?;
    let node = NodeSpec::new(NodeId::new("node-1")?, disk, "here:1");
    control.initialize(ClusterConfig::default(), node, UnixMillis(0)).await?;
    assert_eq!(control.view().state.nodes().len(), 1);
    control.shutdown().await;
    Ok(())
}
}

// clusterkit-replica/src/check.rs:48
mod clusterkit_replica_check_48 {
fn main() { let _ = || {
use clusterkit_replica::{InMemory, State, Write, check_store};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum(u64);

impl State for Sum {
    type Op = u64;
    type Answer = u64;

    fn apply(&mut self, write: Write<u64>) -> u64 {
        self.0 += write.op;
        self.0
    }
}

check_store(|_name| Ok(InMemory::<Sum>::default()), &[3, 4, 5], |sum| sum.0)?;
Ok::<(), clusterkit_replica::StoreDefect>(())
}; }
}

// clusterkit-replica/src/on_disk/mod.rs:50
mod clusterkit_replica_on_disk_mod_50 {
use clusterkit_replica::{DiskState, Fresh, OnDisk, Options, Replica, Transaction, Write};

struct Notes;

impl DiskState for Notes {
    type Op = (String, String);
    type Answer = ();

    fn apply(data: &mut Transaction<'_>, write: Write<Self::Op>) {
        let (name, text) = write.op;
        data.put(name, text);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
  let dir = tempfile::tempdir()?;
    let options = Options::new("node-1", "127.0.0.1:0");
  let options = options.data_dir(dir.path());
    let store = OnDisk::<Notes>::open(&options).await?;
    let notes = Replica::start(options, store).await?;
    let at = notes.partition(b"today");
    notes.write(at, ("today".into(), "buy milk".into())).await?;
    let text = notes.read_blocking(at, Fresh::Latest, |data| data.get("today")).await??;
    assert_eq!(text.as_deref(), Some(&b"buy milk"[..]));
    notes.shutdown().await;
    Ok(())
}
}

// clusterkit-replica/src/replica.rs:51
mod clusterkit_replica_replica_51 {
use std::collections::BTreeMap;

use clusterkit_replica::{Fresh, InMemory, Options, Replica, State, Write};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Kv(BTreeMap<String, String>); // one partition

#[derive(Serialize, Deserialize)]
enum Op {
    Set(String, String),
    Delete(String),
}

impl State for Kv {
    type Op = Op;
    type Answer = Option<String>; // the previous value

    fn apply(&mut self, write: Write<Op>) -> Option<String> {
        match write.op {
            Op::Set(key, value) => self.0.insert(key, value),
            Op::Delete(key) => self.0.remove(&key),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
  let dir = tempfile::tempdir()?;
    let options = Options::new("node-1", "127.0.0.1:0");
  let options = options.data_dir(dir.path());
    let kv = Replica::start(options, InMemory::<Kv>::default()).await?;
    let at = kv.partition(b"user:1");
    let written = kv.write(at, Op::Set("user:1".into(), "Ada".into())).await?;
    let after = Fresh::After(written.position);
    let name = kv.read(at, after, |kv| kv.0.get("user:1").cloned()).await?;
    assert_eq!(name.as_deref(), Some("Ada"));
    kv.shutdown().await;
    Ok(())
}
}

// clusterkit-replica/src/replica.rs:491
mod clusterkit_replica_replica_491 {
use std::collections::VecDeque;

use clusterkit_replica::{Error, Fresh, InMemory, Options, OwnedPartition, Replica, State, Write};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Tasks {
    open: VecDeque<String>,
    done: Vec<String>,
}

#[derive(Serialize, Deserialize)]
enum Op {
    Add(String),
    Finish,
}

impl State for Tasks {
    type Op = Op;
    type Answer = ();

    fn apply(&mut self, write: Write<Op>) {
        match write.op {
            Op::Add(task) => self.open.push_back(task),
            Op::Finish => self.done.extend(self.open.pop_front()),
        }
    }
}

async fn work(tasks: OwnedPartition<InMemory<Tasks>>) -> Result<(), Error> {
    while !tasks.is_releasing() {
        match tasks.read(|tasks| tasks.open.front().cloned()).await? {
            Some(task) => {
                println!("doing {task}");
                tasks.write(Op::Finish).await?;
            }
            None => tasks.changed().await,
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
  let dir = tempfile::tempdir()?;
    let options = Options::new("node-1", "127.0.0.1:0");
  let options = options.data_dir(dir.path());
    let tasks = Replica::start(options, InMemory::<Tasks>::default()).await?;
    let worker = tokio::spawn({
        let tasks = tasks.clone();
        async move { tasks.run_each(work).await }
    });
    let at = tasks.partition(b"letters");
    tasks.write(at, Op::Add("write a letter".into())).await?;
    while tasks.read(at, Fresh::Latest, |tasks| tasks.done.is_empty()).await? {
        tokio::task::yield_now().await;
    }
    tasks.shutdown().await;
    worker.await??;
    Ok(())
}
}

// clusterkit-sim/src/check/mod.rs:16
mod clusterkit_sim_check_mod_16 {
fn main() { let _ = || {
use std::time::Duration;

use clusterkit_sim::check::linear::{self, Linear};
use clusterkit_sim::check::{Answer, ClientCall, History, Ending, Seen, Value};

let at = Duration::from_millis;
let mut history = History::new();
let write = history.invoke(1, "color", ClientCall::Write(Value(7)), at(10));
let read = history.invoke(2, "color", ClientCall::Read { fresh: true }, at(12));
let found = Answer::Found(Seen::Value(Value(7), None));
history.ended(read, at(15), Ending::Done(found));
history.ended(write, at(90), Ending::Unknown); // Timed out, but it was applied.
assert_eq!(linear::check(&history, 100_000), Ok(Linear::Holds));

let late = history.invoke(2, "color", ClientCall::Read { fresh: true }, at(95));
history.ended(late, at(96), Ending::Done(Answer::Found(Seen::Absent)));
let violation = linear::check(&history, 100_000).unwrap_err();
assert_eq!(violation.rule, "linearizable");
}; }
}

// clusterkit-sim/src/disk/mod.rs:10
mod clusterkit_sim_disk_mod_10 {
use clusterkit_sim::disk::SimDisk;
use clusterkit_sim::{Rng, Unsynced};

fn main() -> std::io::Result<()> {
let disk = SimDisk::new("node-1", Rng::new(7).split("disk"));
let directory = disk.directory();
directory.publish("kept", b"synced")?;
directory.create("lost")?.write(0, b"not synced, nor is its name")?;
disk.crash(Unsynced::Lost);
assert!(directory.read("kept").is_err(), "the old process cannot use the disk");
assert_eq!(disk.directory().read("kept")?.as_deref(), Some(&b"synced"[..]));
Ok(())
}
}

// clusterkit-sim/src/lib.rs:19
mod clusterkit_sim_lib_19 {
fn main() { let _ = || {
use clusterkit::ClusterKit;
use clusterkit_sim::{SimClient, Process, Program, ProgramError, Simulation, Violation};

/// Stores a greeting in the cluster and waits until it is stopped.
struct Greeter;

#[async_trait::async_trait]
impl Program for Greeter {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let greeting = format!("{} is here", process.id());
        let cluster = ClusterKit::start(process.options().partitions(4)).await?;
        process.started(&cluster);
        cluster.set_data(process.id(), greeting.into_bytes()).await?;
        process.stopped().await;
        cluster.shutdown().await;
        Ok(())
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        // Check over `client.network()` that every greeting is stored.
        assert!(!client.seeds().is_empty());
        Ok(())
    }
}

let without_faults = "".parse().expect("an empty schedule is valid");
let report = Simulation::new(|_| Greeter).nodes(1).faults(without_faults).run(7);
assert_eq!(report.outcome.violation, None);
}; }
}

// clusterkit-sim/src/lib.rs:58
mod clusterkit_sim_lib_58 {
fn main() { let _ = || {
use clusterkit_sim::Rng;

let root = Rng::new(42);
let (mut network, mut clients) = (root.split("network"), root.split("clients"));
let delays: Vec<u64> = (0..3).map(|_| network.below(100)).collect();
// Numbers drawn from one stream do not change the other streams.
let mut again = Rng::new(42).split("network");
clients.u64();
assert_eq!(delays, (0..3).map(|_| again.below(100)).collect::<Vec<_>>());
}; }
}

// clusterkit-sim/src/schedule/mod.rs:69
mod clusterkit_sim_schedule_mod_69 {
fn main() { let _ = || {
use clusterkit_sim::FaultSchedule;

let text = "1.5s cut from=n1 to=z2 both=true lasts=4s\n3s weight node=2 weight=3\n";
let schedule: FaultSchedule = text.parse()?;
assert_eq!(schedule.faults().len(), 2);
assert_eq!(schedule.to_string(), text);
Ok::<(), clusterkit_sim::MalformedSchedule>(())
}; }
}

// clusterkit-tls/src/token.rs:34
mod clusterkit_tls_token_34 {
fn main() { let _ = || {
use clusterkit_core::security::Grant;
use clusterkit_tls::Token;

let token = Token::generate(Grant::Join)?;
let copied: Token = token.to_string().parse()?;
assert_eq!(copied.id(), token.id());
Ok::<(), Box<dyn std::error::Error>>(())
}; }
}

// clusterkit/src/admin/custom_data.rs:162
mod clusterkit_admin_custom_data_162 {
fn main() { let _ = || {
async fn follow(node: clusterkit::ClusterKit) {
let mut watch = node.watch_data("log-level");
while let Ok(level) = watch.next().await {
    println!("the log level is {:?}", level.map(|level| level.value));
}
}
}; }
}

// clusterkit/src/admin/mod.rs:46
mod clusterkit_admin_mod_46 {
use std::time::Duration;
use clusterkit::{ClusterKit, Options, Work};
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(Duration::from_secs(10)).await?;
node.admin().by("ada").pause(Work::Balance, "peak hours").await?;
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/admin/mod.rs:289
mod clusterkit_admin_mod_289 {
use std::time::Duration;
use clusterkit::{ClusterKit, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(Duration::from_secs(10)).await?;
let alone = node.admin().may_stop(&[node.node_id().clone()]).await?;
assert!(!alone.is_yes(), "it holds the only replicas");
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/admin/operations.rs:110
mod clusterkit_admin_operations_110 {
fn main() { let _ = || {
use std::time::Duration;
async fn restart(node: clusterkit::ClusterKit) -> Result<(), clusterkit::NodeError> {
node.admin().reserve_stop(node.node_id(), Duration::from_secs(120)).await?;
node.shutdown().await;
Ok(())
}
}; }
}

// clusterkit/src/admin/operations.rs:203
mod clusterkit_admin_operations_203 {
use std::time::Duration;
use clusterkit::{ClusterKit, Options, Work};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(Duration::from_secs(10)).await?;
node.admin().pause(Work::Balance, "peak hours").await?;
assert_eq!(node.admin().paused()[0].to_string(), "balance is paused: peak hours");
node.admin().resume(Work::Balance).await?;
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/admin/operations.rs:272
mod clusterkit_admin_operations_272 {
use std::time::Duration;
use clusterkit::{ClusterKit, Health, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(Duration::from_secs(10)).await?;
node.set_health(Health::Unhealthy, "the disk is slow")?;
assert_eq!(node.own_health().health, Health::Unhealthy);
node.set_health(Health::Healthy, "")?;
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/config/options.rs:50
mod clusterkit_config_options_50 {
fn main() { let _ = || {
use clusterkit::Options;

let options = Options::new("node-2", "127.0.0.1:8081")
    .join("127.0.0.1:8080")
    .service("kv", "127.0.0.1:9081");
assert!(options.validate().is_ok());
assert!(Options::new("node-2", "127.0.0.1").validate().is_err());
}; }
}

// clusterkit/src/config/options/flags.rs:15
mod clusterkit_config_options_flags_15 {
fn main() { let _ = || {
use clap::Parser;
use clusterkit::NodeArgs;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// An option of the application.
    #[arg(long, default_value_t = 10)]
    workers: usize,
}

let args = Args::parse_from(["my-service", "--node-id", "node-1", "--http-addr", "127.0.0.1:8080", "--zone", "a"]);
let options = args.node.options()?; // add hooks and stores here
Ok::<(), clusterkit::ConfigError>(())
}; }
}

// clusterkit/src/hooks/copying.rs:177
mod clusterkit_hooks_copying_177 {
fn main() { let _ = || {
async fn pull(_: &clusterkit::Copying) -> std::io::Result<()> { Ok(()) }
use clusterkit::{ChangeStage, Hooks, PartitionChange};

let hooks = Hooks::new().on_partition_change(|change: PartitionChange| async move {
    if change.local && change.stage == ChangeStage::Syncing {
        let copying = change.later()?;
        tokio::spawn(async move {
            tokio::select! {
                // The move was cancelled.
                () = copying.ended() => return Ok(()),
                pulled = pull(&copying) => if let Err(error) = pulled {
                    return copying.failed(error);
                }
            }
            copying.synced().await
        });
    }
    Ok(())
});
}; }
}

// clusterkit/src/hooks/mod.rs:90
mod clusterkit_hooks_mod_90 {
fn main() { let _ = || {
async fn pull(_: clusterkit::PartitionChange) -> std::io::Result<()> { Ok(()) }
use clusterkit::{ChangeStage, Hooks, PartitionChange};

let hooks = Hooks::new()
    .on_partition_change(|change: PartitionChange| async move {
        if change.local && change.stage == ChangeStage::Syncing {
            pull(change).await?; // Ok: this node now holds the partition
        }
        Ok(())
    })
    .on_node_leave(|left| async move {
        eprintln!("{} is down or has left", left.node.id);
        Ok(())
    });
}; }
}

// clusterkit/src/lib.rs:14
mod clusterkit_lib_14 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    let found = node.locate(b"user:123")?;
    println!("partition {} is on {} (epoch {})", found.partition, found.primary.id, found.epoch);
    node.shutdown().await;
    Ok(())
}
}

// clusterkit/src/lifecycle/shutdown.rs:63
mod clusterkit_lifecycle_shutdown_63 {
fn main() { let _ = || {
use clusterkit::{ClusterKit, Options};

async fn run() -> Result<(), Box<dyn std::error::Error>> {
let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
// Serve requests in tasks of the application.
node.run_until_signal().await?;
Ok(())
}
}; }
}

// clusterkit/src/node.rs:39
mod clusterkit_node_39 {
use clusterkit::{ClusterKit, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
let found = node.locate(b"user:123")?;
assert_eq!(found.primary.id, "node-1");
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/node.rs:364
mod clusterkit_node_364 {
fn main() { let _ = || {
async fn scrub(node: clusterkit::ClusterKit, key: &[u8]) -> Result<(), clusterkit::NodeError> {
// A checksum did not match.
node.report_lost(&[node.partition(key)]).await?;
Ok(())
}
}; }
}

// clusterkit/src/ownership/jobs.rs:36
mod clusterkit_ownership_jobs_36 {
fn main() { let _ = || {
use std::io;
use std::time::Duration;

use clusterkit::{ClusterKit, Owned};

async fn clean_up(owned: Owned) -> io::Result<()> {
    loop {
        tokio::select! {
            () = owned.releasing() => return Ok(()),
            () = tokio::time::sleep(Duration::from_secs(60)) => println!("deleting expired sessions"),
        }
    }
}

async fn run(node: ClusterKit) {
node.run_singleton("clean-up", clean_up).await;
}
}; }
}

// clusterkit/src/ownership/program_store.rs:26
mod clusterkit_ownership_program_store_26 {
use std::io;
use std::path::PathBuf;

use clusterkit::{ClusterKit, Options, ProgramStore};

struct Records(PathBuf);

impl ProgramStore for Records {
    fn read_label(&self) -> io::Result<Option<String>> {
        match std::fs::read_to_string(self.0.join("label")) {
            Ok(label) => Ok(Some(label)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn write_label(&self, label: &str) -> io::Result<()> {
        std::fs::write(self.0.join("label.new"), label)?;
        std::fs::File::open(self.0.join("label.new"))?.sync_all()?;
        std::fs::rename(self.0.join("label.new"), self.0.join("label"))?;
        std::fs::File::open(&self.0)?.sync_all()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let (data_dir, records) = (dir.path().join("node"), dir.path().join("records"));
std::fs::create_dir(&records)?;
let options = Options::new("node-1", "127.0.0.1:0")
    .data_dir(data_dir)
    .store(Records(records.clone()));
let node = ClusterKit::start(options).await?;
assert!(records.join("label").exists());
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/ownership/work.rs:112
mod clusterkit_ownership_work_112 {
use std::collections::BTreeMap;
use clusterkit::{ClusterKit, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
let mut store = BTreeMap::new();
let partition = node.partition(b"user:123");
let fence = node
    .guard(partition, async |token| {
        // A real store refuses a write whose epoch is older than the last one it has seen.
        store.insert("user:123", ("Ada", token.epoch()));
        token.epoch()
    })
    .await?;
// Only now may the write be acknowledged.
assert_eq!(store["user:123"], ("Ada", fence));
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/ownership/work.rs:168
mod clusterkit_ownership_work_168 {
use clusterkit::{ClusterKit, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
let sent = node
    .run_while_owned(node.partition(b"newsletter"), async |owned| {
        let mut sent = 0;
        while sent < 3 && !owned.is_releasing() {
            sent += 1; // Send one letter.
        }
        sent
    })
    .await?;
assert_eq!(sent, 3);
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/service/backup.rs:15
mod clusterkit_service_backup_15 {
use clusterkit::{ClusterKit, Options};
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path().join("node"));
let node = ClusterKit::start(options).await?;
node.set_data("motd", &b"hello"[..]).await?;
let summary = node.admin().backups().backup(dir.path().join("monday")).await?;
assert_eq!(summary.data_keys, 1);
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/service/client.rs:19
mod clusterkit_service_client_19 {
use clusterkit::{ClusterKit, Options};
use clusterkit::client::http::HttpError;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let ck = ClusterKit::start(options).await?;
let client = ck.client().connect().await?;
let call = client.call(b"user:123");
let owner = call.send(async |node| Ok::<_, HttpError>(node.id().clone()));
assert_eq!(owner.await?, *ck.node_id());
ck.shutdown().await;
Ok(())
}
}

// clusterkit/src/service/tower.rs:91
mod clusterkit_service_tower_91 {
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use axum::extract::{Extension, Path, State};
use axum::routing::post;
use clusterkit::{ClusterKit, Options, OwnedKey, OwnerLayer};

type Counters = Arc<Mutex<HashMap<String, u64>>>;

async fn count(
    State(counters): State<Counters>,
    Extension(_owned): Extension<OwnedKey>, // Without it, another node could count, too.
    Path(name): Path<String>,
) -> String {
    let mut counters = counters.lock().unwrap();
    let count = counters.entry(name).or_default();
    *count += 1;
    count.to_string()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let ck = ClusterKit::start(options).await?;
let app = axum::Router::new()
    .route("/count/{name}", post(count))
    .layer(OwnerLayer::by_segment(&ck, 1))
    .with_state(Counters::default());
ck.serve(app);
ck.shutdown().await;
Ok(())
}
}

// clusterkit/src/testing.rs:49
mod clusterkit_testing_49 {
use clusterkit::testing::TestCluster;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = TestCluster::start(3).await?;
    cluster.kill(1).await;
    cluster.settled().await; // others have taken over
    assert_ne!(cluster.node(2).locate(b"user:1")?.primary.id, "node-1");
    cluster.restart(1).await?;
    cluster.settled().await; // and node-1 has caught up
    Ok(())
}
}

// docs/backups.md:77
mod docs_backups_77 {
use std::time::UNIX_EPOCH;

use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let old = ClusterKit::start(Options::new("old-1", "127.0.0.1:0").data_dir("old")).await?;
    old.set_data("motd", &b"hello"[..]).await?;
    let backups = old.admin().backups().on_progress(|progress| println!("{progress:?}"));
    let directory = format!("backup-{}", UNIX_EPOCH.elapsed()?.as_millis());
    backups.backup(&directory).await?;
    old.shutdown().await;

    let new = ClusterKit::start(Options::new("new-1", "127.0.0.1:0").data_dir("new")).await?;
    new.admin().backups().restore(&directory).await?;
    assert!(new.get_data("motd").is_some());
    new.shutdown().await;
    Ok(())
}
}

// docs/extending.md:22
mod docs_extending_22 {
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use clusterkit::storage::{LogRecord, MemoryStorage, Storage, StorageError, WriteOp};
use clusterkit::{ClusterKit, Options};

/// Counts the bytes that Raft writes. It is not durable, so it suits only tests.
#[derive(Debug, Default)]
struct Metered {
    inner: MemoryStorage,
    written: AtomicUsize,
}

impl Storage for Metered {
    fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError> {
        self.written.fetch_add(batch.iter().map(WriteOp::size).sum(), Ordering::Relaxed);
        self.inner.write(batch)
    }
    fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
        self.inner.log_bounds()
    }
    fn read_log(&self, from: u64, until: u64, max_bytes: usize) -> Result<Vec<LogRecord>, StorageError> {
        self.inner.read_log(from, until, max_bytes)
    }
    fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError> {
        self.inner.meta(key)
    }
    fn snapshot(&self) -> Result<Option<Bytes>, StorageError> {
        self.inner.snapshot()
    }
    fn location(&self) -> PathBuf {
        self.inner.location()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let storage = Arc::new(Metered::default());
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080").storage(storage.clone())).await?;
    assert!(storage.written.load(Ordering::Relaxed) > 0);
    node.shutdown().await;
    Ok(())
}
}

// docs/extending.md:75
mod docs_extending_75 {
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use clusterkit::net::{BoxStream, Destination, Listener, Network, Proof, TcpNetwork};
use clusterkit::{ClusterKit, Environment, Options};

/// TCP that logs every connection.
#[derive(Debug)]
struct Logged(Arc<dyn Network>);

#[async_trait::async_trait]
impl Network for Logged {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        println!("connecting to {}:{}", to.host, to.port);
        self.0.connect(to).await
    }
    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        println!("listening on {host}:{port}");
        self.0.bind(host, port).await
    }
    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.0.resolve(host).await
    }
    fn is_own(&self, host: &str) -> bool {
        self.0.is_own(host)
    }
    // The default, `false`, would let a node without TLS listen for other machines.
    fn is_public(&self) -> bool {
        self.0.is_public()
    }
    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        self.0.address_toward(host, port)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut environment = Environment::default();
    environment.network = Arc::new(Logged(TcpNetwork::shared()));
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080").environment(environment)).await?;
    node.shutdown().await;
    Ok(())
}
}

// docs/extending.md:136
mod docs_extending_136 {
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use clusterkit::testing::check_transport;
use clusterkit::transport::{CustomTransport, Inbox, PeerAddress, RpcKind, TransportError};
use clusterkit::{ClusterKit, Options};

/// Connects the nodes of one process. A message bus would subscribe in `listen`, and publish in `send`.
#[derive(Clone, Debug, Default)]
struct InProcess {
    inboxes: Arc<Mutex<HashMap<String, Inbox>>>,
}

#[async_trait::async_trait]
impl CustomTransport for InProcess {
    async fn listen(&self, address: &str, inbox: Inbox) -> io::Result<()> {
        self.inboxes.lock().expect("not poisoned").insert(address.to_owned(), inbox);
        Ok(())
    }

    async fn send(&self, to: &PeerAddress, _: RpcKind, request: Bytes) -> Result<Bytes, TransportError> {
        let inbox = self.inboxes.lock().expect("not poisoned").get(&to.address).cloned();
        match inbox {
            Some(inbox) => Ok(inbox.handle(request).await),
            None => Err(TransportError::Unreachable { peer: to.clone(), source: "no node listens there".into() }),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let transport = InProcess::default();
    check_transport(|| transport.clone()).await?;

    let options = |id: &str, address: &str| Options::new(id, address).data_dir(id).peer_transport(transport.clone());
    let (first, second) = tokio::try_join!(
        ClusterKit::start(options("node-1", "127.0.0.1:8080")),
        ClusterKit::start(options("node-2", "127.0.0.1:8081").join("127.0.0.1:8080")),
    )?;
    assert_eq!(second.topology().nodes().len(), 2);
    second.shutdown().await;
    first.shutdown().await;
    Ok(())
}
}

// docs/extending.md:190
mod docs_extending_190 {
use std::sync::Arc;

use clusterkit::placement::{MinimalMove, Placement, PlacementError, PlacementInput, PlacementStrategy};
use clusterkit::{ClusterKit, Options};

/// Keeps replicas in the zone `backup`, but plans no primaries there. A failover may still promote them.
#[derive(Debug)]
struct NoPrimariesInBackup;

impl PlacementStrategy for NoPrimariesInBackup {
    fn name(&self) -> &'static str {
        "no-primaries-in-backup"
    }

    fn place(&self, input: &PlacementInput) -> Result<Placement, PlacementError> {
        let mut restricted = input.clone();
        for node in &mut restricted.nodes {
            node.may_be_primary &= &*node.zone != "backup";
        }
        // Only the rows: the certificate is a proof about the restricted input, and the leader would reject it.
        let rows = MinimalMove::default().place(&restricted)?.rows;
        Ok(Placement::new(input, rows))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let options = Options::new("node-1", "127.0.0.1:8080").zone("main");
    let node = ClusterKit::start(options.strategy(Arc::new(NoPrimariesInBackup))).await?;
    assert_eq!(node.locate(b"user:1")?.primary.id, "node-1");
    node.shutdown().await;
    Ok(())
}
}

// docs/extending.md:231
mod docs_extending_231 {
use clusterkit_client::http::{HttpClient, HttpRequest};
use clusterkit_client::{Candidate, Client, DefaultRouting, ReadFrom, RouteRequest, RoutingPolicy, TargetRole};

/// Takes load off the primary: a read that any in-sync replica may serve goes to the primary last.
#[derive(Debug)]
struct PrimaryLast;

impl RoutingPolicy for PrimaryLast {
    fn route(&self, request: &RouteRequest<'_>, candidates: &mut Vec<Candidate>) {
        DefaultRouting::default().route(request, candidates);
        if request.read_from == ReadFrom::AnyInSync {
            candidates.sort_by_key(|candidate| candidate.role == TargetRole::Primary);
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder(["127.0.0.1:28001"]).routing(PrimaryLast).connect().await?;
    let http = &HttpClient::default();
    let call = client.call(b"user:1").read_from(ReadFrom::AnyInSync).idempotent(true);
    let response = call.service("kv").send_http(http, HttpRequest::get("/kv/get?key=user:1"));
    println!("{}", response.await?.status());
    Ok(())
}
}

// docs/forwarding.md:24
mod docs_forwarding_24 {
use axum::extract::ws::{Message, WebSocketUpgrade};
use axum::{Extension, Router, response::Response, routing::get};
use clusterkit::{ClusterKit, Options, OwnedKey, OwnerLayer};

async fn join(Extension(key): Extension<OwnedKey>, upgrade: WebSocketUpgrade) -> Response {
    upgrade.on_upgrade(async move |mut socket| {
        let echo = async {
            while let Some(Ok(message)) = socket.recv().await {
                let _ = socket.send(message).await;
            }
        };
        tokio::select! {
            () = echo => {}
            () = key.releasing() => {}
        }
        let _ = socket.send(Message::Close(None)).await;
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    let app = Router::new().route("/rooms/{room}", get(join));
    node.serve(app.layer(OwnerLayer::by_segment(&node, 1)));
    node.shutdown().await;
    Ok(())
}
}

// docs/hashing.md:99
mod docs_hashing_99 {
use clusterkit::client::Client;
use clusterkit::{ClusterKit, HashAlgorithm, KeyHasher, Options, Reduction, check_hasher};

/// Keeps the keys of a tenant, such as `acme/orders/7`, in one partition.
#[derive(Debug)]
struct ByTenant;

impl KeyHasher for ByTenant {
    fn name(&self) -> &str {
        "by_tenant"
    }

    fn hash(&self, key: &[u8]) -> u64 {
        let tenant = key.split(|byte| *byte == b'/').next().unwrap_or(key);
        HashAlgorithm::Xxh3_64.hash(tenant)
    }

    fn reduction(&self) -> Reduction {
        Reduction::MultiplyShift
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    check_hasher(&ByTenant, 256, (0..10_000).map(|i| format!("tenant-{i}/orders")))?;

    let options = Options::new("node-1", "127.0.0.1:0").key_hasher(&ByTenant);
    let node = ClusterKit::start(options).await?;
    let client = Client::builder([node.address()]).key_hasher(&ByTenant).connect().await?;
    assert_eq!(node.partition(b"acme/orders/7"), client.topology().partition(b"acme/users/1"));
    node.shutdown().await;
    Ok(())
}
}

// docs/hooks.md:7
mod docs_hooks_7 {
use clusterkit::{ChangeStage, ClusterKit, HookResult, Hooks, Options, PartitionChange, Volatile};

async fn on_partition_change(change: PartitionChange) -> HookResult {
    if !change.local {
        return Ok(()); // about another node
    }
    let partition = change.partition;
    match change.stage {
        ChangeStage::Syncing => {
            // Pull the partition from a source, at the address that it has announced with `Options::service`.
            let source = change.sources.first().and_then(|node| node.service("data"));
            println!("copy partition {partition} from {source:?}");
        }
        ChangeStage::Releasing => println!("finish the work on partition {partition}"),
        ChangeStage::Switched => println!("now {:?} of partition {partition}", change.role),
        ChangeStage::Cleanup | ChangeStage::Reverted => println!("delete partition {partition}"),
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let hooks = Hooks::new()
        .on_partition_change(on_partition_change)
        .on_node_leave(|left| async move {
            println!("{} is gone: {:?}", left.node.id, left.reason);
            Ok(())
        });
    let data_address = format!("127.0.0.1:{}", std::env::var("PORT")?);
    // `Volatile`: the data is in memory, so a restarted process has none of it.
    let options = Options::from_env()?.hooks(hooks).service("data", data_address).store(Volatile);
    ClusterKit::start(options).await?.run_until_signal().await?;
    Ok(())
}
}

// docs/jobs.md:27
mod docs_jobs_27 {
use std::time::Duration;

use clusterkit::{ClusterKit, Options, Owned};

async fn clean_up(owned: Owned) -> std::io::Result<()> {
    loop {
        // Shared storage should reject writes with a lower epoch than it has seen.
        println!("deleting expired sessions, with the fencing token {}", owned.epoch());
        tokio::select! {
            () = owned.releasing() => return Ok(()),
            () = tokio::time::sleep(Duration::from_secs(60)) => {}
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = ClusterKit::start(Options::from_env()?).await?;
    let (stopped, ()) = tokio::join!(node.run_until_signal(), node.run_singleton("clean-up", clean_up));
    stopped?;
    Ok(())
}
}

// docs/jobs.md:57
mod docs_jobs_57 {
use std::time::Duration;

use clusterkit_replica::{Error, InMemory, Options, OwnedPartition, Replica, State, Write};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    cents: Vec<u64>,
    paid_in_hour: u64,
}

#[derive(Serialize, Deserialize)]
struct PayInterest;

impl State for Accounts {
    type Op = PayInterest;
    type Answer = ();

    fn apply(&mut self, write: Write<PayInterest>) {
        let hour = write.time.value() / 3_600_000; // the time is in milliseconds since 1970
        if hour > self.paid_in_hour {
            self.paid_in_hour = hour;
            self.cents.iter_mut().for_each(|it| *it += *it / 100_000);
        }
    }
}

async fn pay(accounts: OwnedPartition<InMemory<Accounts>>) -> Result<(), Error> {
    loop {
        accounts.write(PayInterest).await?;
        tokio::select! {
            () = accounts.releasing() => return Ok(()),
            () = tokio::time::sleep(Duration::from_secs(60)) => {}
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Replica::start(Options::from_env()?, InMemory::<Accounts>::default()).await?;
    let (stopped, worked) = tokio::join!(node.run_until_signal(), node.run_each(pay));
    stopped?;
    Ok(worked?)
}
}

// docs/lookups.md:18
mod docs_lookups_18 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let options = Options::new("node-1", "127.0.0.1:8080").service("kv", "127.0.0.1:9080");
    let node = ClusterKit::start(options).await?;

    let partition = node.partition(b"user:123");
    let primary = node.primary(partition).ok_or("no in-sync replica is up")?;
    assert_eq!(&primary.id, node.node_id());
    assert_eq!(primary.service("kv"), Some("127.0.0.1:9080")); // where to send the request
    assert!(node.is_primary(partition) && !node.is_replica(partition));
    assert!(node.replicas(partition).is_empty()); // because this is the only node
    assert_eq!(node.nodes().len(), 1);

    node.shutdown().await;
    Ok(())
}
}

// docs/lookups.md:58
mod docs_lookups_58 {
use clusterkit::{ClusterKit, GuardError, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    let partition = node.partition(b"user:123");
    let written = node.guard(partition, async |token| {
        // Shared storage should reject writes with a lower epoch than it has seen.
        println!("writing with the fencing token {}", token.epoch());
    });
    match written.await {
        Ok(()) => println!("acknowledge the write"),
        Err(GuardError::NotOwner(reason)) => println!("not run, retry at the primary: {reason}"),
        Err(error) => println!("the outcome is unknown, do not acknowledge: {error}"),
    }
    node.shutdown().await;
    Ok(())
}
}

// docs/lookups.md:98
mod docs_lookups_98 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    node.set_data("mode", &b"read-only"[..]).await?;
    let mut watch = node.watch_data("mode");
    assert_eq!(*watch.next().await?.ok_or("no mode")?.value, *b"read-only");
    node.delete_data("mode").await?; // or on any other node
    assert_eq!(watch.next().await?, None);
    node.shutdown().await;
    assert!(watch.next().await.is_err());
    Ok(())
}
}

// docs/options.md:7
mod docs_options_7 {
use clap::Parser;
use clusterkit::NodeArgs;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// An option of the application.
    #[arg(long, default_value_t = 10)]
    workers: usize,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // An application calls `Args::parse()`.
    let args = Args::parse_from(["my-service", "--node-id", "node-1", "--http-addr", "127.0.0.1:8080"]);
    let options = args.node.options()?; // add hooks and stores here
    println!("{options:?}, {} workers", args.workers);
    Ok(())
}
}

// docs/own-control-plane.md:13
mod docs_own_control_plane_13 {
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::engine::{Applied, Command, Confirmation, ControlPlane, LocalState};
use clusterkit::engine::{ControlEngine, EngineContext, EngineError, ExternalLog};
use clusterkit::{ClusterKit, ControlStats, LogIndex, Options, ProposeError, RaftId, UnixMillis, View};

#[derive(Clone, Debug, Default)]
struct InMemory(Arc<Mutex<Log>>);

#[derive(Debug, Default)]
struct Log {
    entries: Vec<bytes::Bytes>,
    /// The state of every process that has opened the log.
    states: Vec<Arc<LocalState>>,
    /// The running members, by their position in `states`.
    members: BTreeMap<usize, RaftId>,
    leader: Option<usize>,
    term: u64,
}

impl Log {
    fn append(&mut self, command: &Command) -> Result<Applied, ProposeError> {
        let entry = self.states[0].encode(command)?;
        self.entries.push(entry.clone());
        let index = LogIndex(self.entries.len() as u64);
        let results = self.states.iter().map(|state| state.apply(index, &entry).expect("one build applies its own entries"));
        let result = Vec::from_iter(results).remove(0);
        self.publish();
        result.map_err(ProposeError::Rejected)
    }

    fn publish(&self) {
        let leader = self.leader.map(|process| self.members[&process]);
        for (process, state) in self.states.iter().enumerate() {
            state.publish(leader, self.term, self.leader == Some(process));
        }
    }

    /// Begins a term with a running member other than `former`, if there is one.
    fn elect(&mut self, former: Option<usize>) {
        if let Some((&process, &node)) = self.members.iter().find(|(process, _)| Some(**process) != former) {
            (self.leader, self.term) = (Some(process), self.term + 1);
            let _ = self.append(&Command::Lead { node, term: self.term, at: UnixMillis(0) });
        }
    }
}

#[async_trait]
impl ControlEngine for InMemory {
    fn name(&self) -> &str {
        "memory"
    }

    async fn open(&self, context: EngineContext) -> Result<Arc<dyn ExternalLog>, EngineError> {
        let mut log = self.0.lock().expect("no holder panics");
        for (index, entry) in (1..).zip(&log.entries) {
            let _rejected = context.state.apply(LogIndex(index), entry)?;
        }
        log.states.push(context.state.clone());
        log.publish();
        Ok(Arc::new(Handle { log: self.0.clone(), state: context.state, process: log.states.len() - 1 }))
    }
}

#[derive(Debug)]
struct Handle {
    log: Arc<Mutex<Log>>,
    state: Arc<LocalState>,
    process: usize,
}

impl Handle {
    fn lock(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no holder panics")
    }
}

#[async_trait]
impl ExternalLog for Handle {
    async fn form(&self, bootstrap: Command) -> Result<bool, ProposeError> {
        let mut log = self.lock();
        if !log.entries.is_empty() {
            return Ok(false);
        }
        log.members.insert(self.process, RaftId::BOOTSTRAP);
        (log.leader, log.term) = (Some(self.process), 1);
        log.append(&bootstrap).map(|_| true)
    }

    fn belongs(&self, me: RaftId) {
        let mut log = self.lock();
        log.members.insert(self.process, me);
        if log.leader.is_none() {
            log.elect(None);
        }
    }
}

#[async_trait]
impl ControlPlane for Handle {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let mut log = self.lock();
        if !log.members.contains_key(&self.process) {
            return Err(ProposeError::Stopped { reason: "shut down".into() });
        }
        log.append(&command)
    }

    async fn propose_as_leader(&self, term: u64, command: Command) -> Result<Applied, ProposeError> {
        let mut log = self.lock();
        if (log.leader, log.term) != (Some(self.process), term) {
            return Err(ProposeError::NotLeading { term });
        }
        log.append(&command)
    }

    fn confirmed(&self) -> Option<Confirmation> {
        let log = self.lock();
        (log.leader == Some(self.process)).then_some(Confirmation { term: log.term, begun_ago: Duration::ZERO })
    }

    async fn transfer_leadership(&self) -> Result<(), ProposeError> {
        let mut log = self.lock();
        if log.leader == Some(self.process) {
            log.elect(Some(self.process));
        }
        Ok(())
    }

    async fn shutdown(&self) {
        let mut log = self.lock();
        log.members.remove(&self.process);
        if log.leader.take_if(|leader| *leader == self.process).is_some() {
            log.elect(None);
            log.publish();
        }
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        // `append` applies an entry everywhere before it returns.
        Ok(())
    }

    fn stats(&self) -> ControlStats {
        let log = self.lock();
        ControlStats { term: log.term, learners: log.members.values().copied().collect(), ..ControlStats::default() }
    }

    fn view(&self) -> Arc<View> {
        self.state.view()
    }

    async fn changed(&self, after: u64) -> Arc<View> {
        self.state.changed(after).await
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    clusterkit::engine::check_engine(&InMemory::default()).await?;

    // The log does not outlive the process, so the nodes must not remember their cluster either.
    let engine = InMemory::default();
    let options = |id| {
        let storage = Arc::new(clusterkit::storage::MemoryStorage::new());
        Options::new(id, "127.0.0.1:0").storage(storage).control_plane(engine.clone())
    };
    let first = ClusterKit::start(options("node-1")).await?;
    let second = ClusterKit::start(options("node-2")).await?;
    second.wait_settled(Duration::from_secs(30)).await?;
    assert_eq!(second.topology().nodes().len(), 2);
    first.shutdown().await;
    second.shutdown().await;
    Ok(())
}
}

// docs/replica-storage.md:19
mod docs_replica_storage_19 {
use clusterkit_replica::{DiskState, Fresh, OnDisk, Options, Replica, Transaction, Write};
use serde::{Deserialize, Serialize};

struct Notes;

#[derive(Serialize, Deserialize)]
enum Op {
    Append { name: String, line: String },
    Delete { name: String },
}

impl DiskState for Notes {
    type Op = Op;
    type Answer = usize; // the length of the note

    fn apply(data: &mut Transaction<'_>, write: Write<Op>) -> usize {
        match write.op {
            Op::Append { name, line } => {
                let mut note = data.get(&name).unwrap_or_default();
                note.extend(line.as_bytes());
                data.put(&name, &note);
                note.len()
            }
            Op::Delete { name } => {
                data.delete(&name);
                0
            }
        }
    }

    fn is_delete(op: &Op) -> bool {
        matches!(op, Op::Delete { .. })
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let options = Options::from_env()?;
    let store = OnDisk::<Notes>::open(&options).await?;
    let node = Replica::start(options, store).await?;

    let partition = node.partition(b"today");
    let (name, line) = ("today".into(), "buy milk\n".into());
    let length = node.write(partition, Op::Append { name, line }).await?.answer;
    let note = node.read_blocking(partition, Fresh::Latest, |data| data.get("today")).await??;
    assert_eq!(note.map(|note| note.len()), Some(length));
    node.shutdown().await;
    Ok(())
}
}

// docs/replica-storage.md:86
mod docs_replica_storage_86 {
use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use clusterkit_replica::{PartitionId, Snapshot, Store, StoreError, Write, check_store};

/// A list of lines for each partition. The map stands for your database.
#[derive(Default)]
struct Lines(Mutex<BTreeMap<PartitionId, Vec<String>>>);

impl Store for Lines {
    type Op = String;
    type Answer = usize;
    type View = [String];

    fn apply(&self, partition: PartitionId, write: Write<String>) -> usize {
        let mut all = self.0.lock().expect("no call panics");
        let lines = all.entry(partition).or_default();
        lines.push(write.op);
        lines.len()
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&[String]) -> T) -> T {
        let all = self.0.lock().expect("no call panics");
        read(all.get(&partition).map_or(&[], Vec::as_slice))
    }

    // Later operations must not change a snapshot. A database would begin a read transaction.
    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        Box::new(Pages(self.view(partition, <[String]>::to_vec).into_iter()))
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let line = String::from_utf8(page.into())?;
        let mut all = self.0.lock().expect("no call panics");
        all.entry(partition).or_default().push(line);
        Ok(())
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.0.lock().expect("no call panics").remove(&partition);
        Ok(())
    }
}

struct Pages(std::vec::IntoIter<String>);

impl Snapshot for Pages {
    // Each page takes a request, so a real store fills it up to `max_bytes`.
    fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        Ok(self.0.next().map(Bytes::from))
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let operations = ["one", "two", "three"].map(String::from);
    check_store(|_name| Ok(Lines::default()), &operations, <[String]>::to_vec)?;
    Ok(())
}
}

// docs/replicate.md:20
mod docs_replicate_20 {
use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{self, Path};
use axum::http::StatusCode;
use axum::routing::put;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, Write,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(BTreeMap<String, String>); // the data of one partition

impl State for Notes {
    type Op = (String, String);
    type Answer = ();

    fn apply(&mut self, write: Write<Self::Op>) {
        let (name, text) = write.op;
        self.0.insert(name, text);
    }
}

async fn write(
    node: extract::State<Replica<InMemory<Notes>>>,
    key: OwnedKey,
    Path(name): Path<String>,
    text: String,
) -> Result<(), Error> {
    node.write(key.partition(), (name, text)).await?;
    Ok(())
}

async fn read(
    node: extract::State<Replica<InMemory<Notes>>>,
    key: OwnedKey,
    Path(name): Path<String>,
) -> Result<Result<String, StatusCode>, Error> {
    let find = |notes: &Notes| notes.0.get(&name).cloned();
    let found = node.read(key.partition(), Fresh::Latest, find).await?;
    Ok(found.ok_or(StatusCode::NOT_FOUND))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let node = Replica::start(Options::from_env()?, InMemory::<Notes>::default()).await?;
    let app = Router::new()
        .route("/notes/{name}", put(write).get(read))
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(node.clone());
    node.cluster().serve(app);
    node.run_until_signal().await?;
    Ok(())
}
}

// docs/runtime.md:29
mod docs_runtime_29 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ck = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    let counting = tokio::task::spawn_blocking(|| (1..=1_000_000_u64).filter(|n| n % 7 == 0).count());
    println!("{} numbers", counting.await?);
    ck.shutdown().await;
    Ok(())
}
}

// docs/security.md:14
mod docs_security_14 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let first = Options::new("node-1", "127.0.0.1:8080").data_dir("data/1").secure();
    let first = ClusterKit::start(first).await?;
    let token = first.join_token().expect("a new token counts for one day");
    println!("{token}"); // ck1_join_... The file data/1/join-token has it, too.

    let second = Options::new("node-2", "127.0.0.1:8081").data_dir("data/2");
    let second = ClusterKit::start(second.join_with("127.0.0.1:8080", &token)).await?;
    println!("{} nodes", second.nodes().len());
    second.shutdown().await;
    first.shutdown().await;
    Ok(())
}
}

// docs/security.md:74
mod docs_security_74 {
use clusterkit::client::http::HttpRequest;
use clusterkit::client::{Client, secured_http};
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Options::new("node-1", "127.0.0.1:8080").data_dir("data/1").secure();
    let node = ClusterKit::start(node).await?;
    let token = std::fs::read_to_string("data/1/operator")?; // or one that you have made

    let client = Client::builder(["127.0.0.1:8080"]).token(&token)?.connect().await?;
    println!("{} nodes", client.topology().nodes().len());
    let answer = secured_http(&token)?.send("127.0.0.1:8080", HttpRequest::get("/v1/status")).await?;
    println!("{}", String::from_utf8_lossy(answer.body()));
    node.shutdown().await;
    Ok(())
}
}

// docs/start.md:16
mod docs_start_16 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init(); // the node says what it does
    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    let owner = node.locate(b"ann")?.primary;
    println!("ann belongs to {}", owner.id);
    node.run_until_signal().await?; // Ctrl-C or SIGTERM
    Ok(())
}
}

// docs/start.md:39
mod docs_start_39 {
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::extract::{Extension, Path, State};
use axum::{Router, routing::post};
use clusterkit::{ClusterKit, Options, OwnedKey, OwnerLayer};
use tokio::net::TcpListener;

type Counters = Arc<Mutex<BTreeMap<String, u64>>>;

// Without `OwnedKey`, a request that has not passed the layer could write.
async fn count(_: Extension<OwnedKey>, counters: State<Counters>, user: Path<String>) -> String {
    let mut counters = counters.lock().unwrap();
    let count = counters.entry(user.0).or_default();
    *count += 1;
    format!("{count}\n")
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let node = ClusterKit::start(Options::from_env()?).await?;
    let app = Router::new()
        .route("/counters/{user}", post(count))
        .layer(OwnerLayer::by_segment(&node, 1)) // the key is the user
        .with_state(Counters::default());
    // Other nodes forward requests to the cluster port. Users connect to the application's port.
    node.serve(app.clone());
    let users = TcpListener::bind(("0.0.0.0", std::env::var("PORT")?.parse()?)).await?;
    let stopped = node.clone();
    let server = axum::serve(users, app).with_graceful_shutdown(async move { stopped.left().await });
    // After a signal, the node hands over its work. Then the requests in progress end.
    tokio::try_join!(node.run_until_signal(), server.into_future())?;
    Ok(())
}
}

// docs/start.md:94
mod docs_start_94 {
use clusterkit_client::Client;
use clusterkit_client::http::{HttpClient, HttpRequest};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(["127.0.0.1:28001", "127.0.0.1:28002"]).await?;
    let http = HttpClient::default();
    let call = client.call(b"user:1").service("kv").idempotent(true);
    let response = call.send_http(&http, HttpRequest::get("/kv/get?key=user:1")).await?;
    println!("{}", String::from_utf8_lossy(response.body()));
    Ok(())
}
}

// docs/testing.md:20
mod docs_testing_20 {
use axum::{Router, routing::get};
use clusterkit::ClusterKit;
use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit::testing::TestCluster;

/// The service that is tested.
fn app(node: &ClusterKit) -> Router {
    let id = node.node_id().to_string();
    Router::new().route("/name", get(|| async { id }))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = TestCluster::start(3).await?;
    for node in cluster.running() {
        node.serve(app(node)); // also after `restart`
    }
    let request = HttpRequest::get("/name");
    let answer = HttpClient::default().send(cluster.node(2).address(), request).await?;
    assert_eq!(answer.body(), "node-2");

    cluster.kill(2).await;
    cluster.settled().await; // the others have taken over
    assert_ne!(cluster.node(1).locate(b"user:1")?.primary.id, "node-2");

    cluster.restart(2).await?;
    cluster.partition_network(&[3]); // node-3 reaches no other node
    assert!(cluster.node(1).set_data("mode", &b"on"[..]).await.is_ok());
    cluster.heal_network();
    cluster.settled().await;
    cluster.shutdown().await;
    Ok(())
}
}

// docs/testing.md:75
mod docs_testing_75 {
use clusterkit_replica::testing::TestCluster;
use clusterkit_replica::{Fresh, InMemory, Replica, State, Write};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Name(String);

impl State for Name {
    type Op = String;
    type Answer = ();

    fn apply(&mut self, write: Write<String>) {
        self.0 = write.op;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let start = |_number, options| Replica::start(options, InMemory::<Name>::default());
    let mut cluster = TestCluster::start_application(3, start).await?;
    let partition = cluster.node(1).partition(b"user:1");
    let first = loop {
        let primary = cluster.primary(b"user:1").await;
        if cluster.application(primary).write(partition, "Ada".into()).await.is_ok() {
            break primary;
        }
    };

    cluster.kill(first).await; // or `cluster.partition_network(&[first])`
    let name = loop {
        let replica = cluster.application(cluster.primary(b"user:1").await);
        if let Ok(name) = replica.read(partition, Fresh::Latest, |name| name.0.clone()).await {
            break name;
        }
    };
    assert_eq!(name, "Ada");
    cluster.shutdown().await;
    Ok(())
}
}

// docs/traces.md:20
mod docs_traces_20 {
use clusterkit::{ClusterKit, Options};
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Prints the spans. `opentelemetry-otlp` has an exporter that sends them to a collector.
    let exporter = opentelemetry_stdout::SpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter).build();
    opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("my-service"));
    tracing_subscriber::registry().with(spans).init();

    let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    node.set_data("mode", &b"on"[..]).await?;
    node.shutdown().await;
    provider.shutdown()?;
    Ok(())
}
}
