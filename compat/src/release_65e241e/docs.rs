//! The code in the documentation of release 65e241e.

// README.md:36
mod readme_36 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ck = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?; // forms a cluster
    let found = ck.locate(b"user:123")?; // one snapshot, one epoch
    println!("partition {} is on {} (epoch {})", found.partition, found.primary.id, found.epoch);
    ck.shutdown().await;
    Ok(())
}
}

// clusterkit-client/src/http_source.rs:48
mod clusterkit_client_http_source_48 {
fn main() { let _ = || {
use clusterkit_client::http::HttpRequest;
use clusterkit_client::secured_http;

async fn run(token: &str) -> Result<(), Box<dyn std::error::Error>> {
let http = secured_http(token)?;
let answer = http.send("10.0.0.1:8080", HttpRequest::get("/notes/today")).await?;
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
    let http = &HttpClient::default();
    let call = client.call(b"user:1").idempotent(true);
    let reply = call.send(|node| async move {
        let address = node.service("kv").unwrap_or_default();
        http.send(address, HttpRequest::get("/kv/get?key=user:1")).await
    });
    println!("{}", String::from_utf8_lossy(reply.await?.body()));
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
    #[error("no answer in time")]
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

// clusterkit-core/src/detector.rs:183
mod clusterkit_core_detector_183 {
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
detector.confirm(Instant::ZERO, Instant::ZERO);          // A majority follows this leader.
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

// clusterkit-core/src/hash.rs:355
mod clusterkit_core_hash_355 {
fn main() { let _ = || {
use clusterkit_core::hash::{HashAlgorithm, HashConfig, Partitioner};
use clusterkit_core::id::PartitionId;

let partitioner = Partitioner::new(HashConfig::new(HashAlgorithm::Md5), 64)?;
assert_eq!(partitioner.partition(b"user:123"), PartitionId(48));
Ok::<(), clusterkit_core::config::ConfigError>(())
}; }
}

// clusterkit-core/src/hash.rs:421
mod clusterkit_core_hash_421 {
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
// The store was replaced by a copy from before the second process start.
let fourth = Label::next(Some(first), disk, 4);
assert_eq!((fourth.spec().id, fourth.spec().since), (first.spec().id, 4));
}; }
}

// clusterkit-http/src/client/mod.rs:65
mod clusterkit_http_client_mod_65 {
fn main() { let _ = || {
async fn run() -> Result<(), clusterkit_http::client::HttpError> {
use clusterkit_http::client::{HttpClient, HttpRequest};

let client = HttpClient::default();
let answer = client.send("127.0.0.1:8080", HttpRequest::get("/health")).await?;
assert_eq!(answer.status(), 200);
Ok(())
}
}; }
}

// clusterkit-http/src/server/mod.rs:43
mod clusterkit_http_server_mod_43 {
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

// clusterkit-replica/src/replica.rs:45
mod clusterkit_replica_replica_45 {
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
    type Answer = Option<String>; // what stood there before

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

// clusterkit-replica/src/replica.rs:374
mod clusterkit_replica_replica_374 {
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

// clusterkit-sim/src/lib.rs:9
mod clusterkit_sim_lib_9 {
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

// clusterkit-sim/src/lib.rs:31
mod clusterkit_sim_lib_31 {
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
        // Ask the nodes over `client.network()` whether every greeting is stored.
        assert!(!client.seeds().is_empty());
        Ok(())
    }
}

let without_faults = "".parse().expect("an empty schedule is valid");
let report = Simulation::new(|_| Greeter).nodes(1).faults(without_faults).run(7);
assert_eq!(report.outcome.violation, None);
}; }
}

// clusterkit-sim/src/schedule/mod.rs:65
mod clusterkit_sim_schedule_mod_65 {
fn main() { let _ = || {
use clusterkit_sim::FaultSchedule;

let text = "1.5s cut from=n1 to=z2 both=true lasts=4s\n3s weight node=2 weight=3\n";
let schedule: FaultSchedule = text.parse()?;
assert_eq!(schedule.faults().len(), 2);
assert_eq!(schedule.to_string(), text);
Ok::<(), clusterkit_sim::MalformedSchedule>(())
}; }
}

// clusterkit-tls/src/token.rs:33
mod clusterkit_tls_token_33 {
fn main() { let _ = || {
use clusterkit_core::security::Grant;
use clusterkit_tls::Token;

let token = Token::generate(Grant::Join)?;
let copied: Token = token.to_string().parse()?;
assert_eq!(copied.id(), token.id());
Ok::<(), Box<dyn std::error::Error>>(())
}; }
}

// clusterkit/src/admin.rs:42
mod clusterkit_admin_42 {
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

// clusterkit/src/admin.rs:285
mod clusterkit_admin_285 {
use std::time::Duration;
use clusterkit::{ClusterKit, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(Duration::from_secs(10)).await?;
let alone = node.admin().may_stop(&[node.node_id().clone()]).await?;
assert!(!alone.is_yes(), "it holds the only copies");
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/hooks/copying.rs:175
mod clusterkit_hooks_copying_175 {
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

// clusterkit/src/hooks/mod.rs:89
mod clusterkit_hooks_mod_89 {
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

// clusterkit/src/lib.rs:8
mod clusterkit_lib_8 {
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

// clusterkit/src/node.rs:35
mod clusterkit_node_35 {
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

// clusterkit/src/node.rs:346
mod clusterkit_node_346 {
fn main() { let _ = || {
async fn scrub(node: clusterkit::ClusterKit, key: &[u8]) -> Result<(), clusterkit::NodeError> {
// A checksum did not match.
node.report_lost(&[node.partition(key)]).await?;
Ok(())
}
}; }
}

// clusterkit/src/operations.rs:91
mod clusterkit_operations_91 {
fn main() { let _ = || {
use std::time::Duration;
async fn restart(node: clusterkit::ClusterKit) -> Result<(), clusterkit::NodeError> {
let this = node.node_id().clone();
if node.admin().may_stop(&[this.clone()]).await?.is_yes() {
    node.admin().restart_intent(&this, Duration::from_secs(120), false).await?;
    node.shutdown().await;
}
Ok(())
}
}; }
}

// clusterkit/src/operations.rs:190
mod clusterkit_operations_190 {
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

// clusterkit/src/operations.rs:260
mod clusterkit_operations_260 {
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

// clusterkit/src/options.rs:46
mod clusterkit_options_46 {
fn main() { let _ = || {
use clusterkit::Options;

let options = Options::new("node-2", "127.0.0.1:8081")
    .join("127.0.0.1:8080")
    .service("kv", "127.0.0.1:9081");
assert!(options.validate().is_ok());
assert!(Options::new("node-2", "127.0.0.1").validate().is_err());
}; }
}

// clusterkit/src/options/flags.rs:15
mod clusterkit_options_flags_15 {
fn main() { let _ = || {
use clap::Parser;
use clusterkit::NodeArgs;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// An option of the program.
    #[arg(long, default_value_t = 10)]
    workers: usize,
}

let args = Args::parse_from(["my-service", "--node-id", "node-1", "--http-addr", "127.0.0.1:8080", "--zone", "a"]);
let options = args.node.options()?; // add hooks and stores here
Ok::<(), clusterkit::ConfigError>(())
}; }
}

// clusterkit/src/routing.rs:19
mod clusterkit_routing_19 {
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

// clusterkit/src/stopping.rs:62
mod clusterkit_stopping_62 {
fn main() { let _ = || {
use clusterkit::{ClusterKit, Options};

async fn run() -> Result<(), Box<dyn std::error::Error>> {
let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
// Serve requests in tasks of the program.
node.run_until_signal().await?;
Ok(())
}
}; }
}

// clusterkit/src/store.rs:27
mod clusterkit_store_27 {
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

// clusterkit/src/testing.rs:40
mod clusterkit_testing_40 {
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

// clusterkit/src/tower.rs:68
mod clusterkit_tower_68 {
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

// clusterkit/src/work.rs:101
mod clusterkit_work_101 {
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

// clusterkit/src/work.rs:157
mod clusterkit_work_157 {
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

// docs/options.md:7
mod docs_options_7 {
use clap::Parser;
use clusterkit::NodeArgs;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// An option of the program.
    #[arg(long, default_value_t = 10)]
    workers: usize,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // A program calls `Args::parse()`.
    let args = Args::parse_from(["my-service", "--node-id", "node-1", "--http-addr", "127.0.0.1:8080"]);
    let options = args.node.options()?; // add hooks and stores here
    println!("{options:?}, {} workers", args.workers);
    Ok(())
}
}

// docs/replicate.md:20
mod docs_replicate_20 {
use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{Path, State as Service};
use axum::http::StatusCode;
use axum::routing::put;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, Write,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(BTreeMap<String, String>); // one partition

impl State for Notes {
    type Op = (String, String);
    type Answer = ();

    fn apply(&mut self, write: Write<Self::Op>) {
        let (name, text) = write.op;
        self.0.insert(name, text);
    }
}

type Node = Service<Replica<InMemory<Notes>>>;
type Name = Path<String>;

async fn write(node: Node, key: OwnedKey, name: Name, text: String) -> Result<(), Error> {
    node.write(key.partition(), (name.0, text)).await?;
    Ok(())
}

async fn read(node: Node, key: OwnedKey, name: Name) -> Result<Result<String, StatusCode>, Error> {
    let find = |notes: &Notes| notes.0.get(&name.0).cloned();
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

// docs/replicate.md:185
mod docs_replicate_185 {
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

// docs/security.md:13
mod docs_security_13 {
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

// docs/security.md:78
mod docs_security_78 {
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
    // Other nodes pass requests on to the port of the cluster. Users come to the port of the program.
    node.serve(app.clone());
    let users = TcpListener::bind(("0.0.0.0", std::env::var("PORT")?.parse()?)).await?;
    let stopped = node.clone();
    let server = axum::serve(users, app).with_graceful_shutdown(async move { stopped.left().await });
    // After a signal, the node hands over its work. Then the requests in progress end.
    tokio::try_join!(node.run_until_signal(), server.into_future())?;
    Ok(())
}
}

// docs/start.md:95
mod docs_start_95 {
use clusterkit_client::Client;
use clusterkit_client::http::{HttpClient, HttpRequest};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(["127.0.0.1:28001", "127.0.0.1:28002"]).await?;
    let http = &HttpClient::default();
    let call = client.call(b"user:1").idempotent(true);
    let reply = call.send(|node| async move {
        let address = node.service("kv").unwrap_or_default();
        http.send(address, HttpRequest::get("/kv/get?key=user:1")).await
    });
    println!("{}", String::from_utf8_lossy(reply.await?.body()));
    Ok(())
}
}

// docs/start.md:120
mod docs_start_120 {
use clusterkit::{ChangeStage, ClusterKit, Hooks, Options, PartitionChange, Volatile};

async fn on_change(change: PartitionChange) -> clusterkit::HookResult {
    match change.stage {
        ChangeStage::Syncing if change.local => {
            // Copy the partition from one of `change.sources`. Return `Ok` when the copy is complete.
        }
        ChangeStage::Cleanup | ChangeStage::Reverted if change.local => {
            // This node does not need its copy any more: delete it.
        }
        _ => {}
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let hooks = Hooks::new().on_partition_change(on_change);
    // The data is in memory: a process that starts has none of it.
    let options = Options::new("node-1", "127.0.0.1:8080").hooks(hooks).store(Volatile);
    let node = ClusterKit::start(options).await?;
    node.run_until_signal().await?;
    Ok(())
}
}

// docs/testing.md:11
mod docs_testing_11 {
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

// docs/traces.md:18
mod docs_traces_18 {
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
