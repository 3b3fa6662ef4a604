//! The code in the documentation of release f3c2f78.

// README.md:83
mod readme_83 {
use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ck = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?; // forms a cluster
    let found = ck.locate(b"user:123")?; // one snapshot, one epoch
    println!("{} is on {} (epoch {})", found.partition, found.primary.id, found.epoch);
    ck.shutdown().await;
    Ok(())
}
}

// README.md:100
mod readme_100 {
use clusterkit_client::Client;
use clusterkit_http::client::{HttpClient, HttpRequest};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (client, http) = (Client::connect(["127.0.0.1:8080"]).await?, HttpClient::default());
    let call = client.call(b"user:123").idempotent(true);
    let reply = call.send(|to| {
        let (http, service) = (http.clone(), to.service("kv").unwrap_or_default().to_owned()); // UPGRADE: was `into_owned`
        async move { http.send(&service, HttpRequest::get("/kv/get?key=user%3A123")).await }
    });
    println!("{:?}", reply.await?.body());
    Ok(())
}
}

// clusterkit-client/src/lib.rs:8
mod clusterkit_client_lib_8 {
fn main() { let _ = || {
use clusterkit_client::{Client, CallError};
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest};
async fn run(http: HttpClient) -> Result<(), Box<dyn std::error::Error>> {
let client = Client::connect(["10.0.0.1:8080", "10.0.0.2:8080"]).await?;
let http = &http;
let reply = client
    .call(b"user:123")
    .idempotent(true)
    .send(|target| async move {
        let address = target.service("kv").unwrap_or_default().to_owned(); // UPGRADE: was `into_owned`
        http.json::<String>(&address, HttpRequest::get("/kv/get?key=user:123")).await
    })
    .await?;
Ok(())
}
}; }
}

// clusterkit-client/src/retry.rs:32
mod clusterkit_client_retry_32 {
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

// clusterkit-core/src/detector.rs:169
mod clusterkit_core_detector_169 {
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
let mut now = detector.poll(Instant::ZERO).next;         // lease and margin: 1.05 s
let verdicts = detector.poll(now);
assert_eq!((verdicts.suspect, verdicts.down), (vec![other], vec![]));
now = verdicts.next;                                     // one window later
assert_eq!(detector.poll(now).down, vec![other]);
Ok::<(), clusterkit_core::config::ConfigError>(())
}; }
}

// clusterkit-core/src/detector/mesh.rs:19
mod clusterkit_core_detector_mesh_19 {
fn main() { let _ = || {
use clusterkit_core::detector::Mesh;
use clusterkit_core::id::RaftId;

let mesh = Mesh::new((1..=5).map(RaftId), Some(RaftId(1)));
assert!(mesh.targets(RaftId(4)).eq([RaftId(5), RaftId(2), RaftId(3)]));
assert_eq!(mesh.targets(RaftId(1)).count(), 0);
}; }
}

// clusterkit-core/src/hash.rs:274
mod clusterkit_core_hash_274 {
fn main() { let _ = || {
use clusterkit_core::hash::{HashAlgorithm, HashConfig, Partitioner};
use clusterkit_core::id::PartitionId;

let partitioner = Partitioner::new(HashConfig::new(HashAlgorithm::Md5), 64)?;
assert_eq!(partitioner.partition(b"user:123"), PartitionId(48));
Ok::<(), clusterkit_core::config::ConfigError>(())
}; }
}

// clusterkit-core/src/hash.rs:340
mod clusterkit_core_hash_340 {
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

// clusterkit-http/src/client/mod.rs:68
mod clusterkit_http_client_mod_68 {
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

// clusterkit-http/src/server/mod.rs:77
mod clusterkit_http_server_mod_77 {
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

// clusterkit-raft/src/disk/mod.rs:7
mod clusterkit_raft_disk_mod_7 {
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
use clusterkit_core::{config::ClusterConfig, id::*, node::NodeSpec, time::UnixMillis};
use clusterkit_raft::{RaftControlPlane, RaftOptions};
use clusterkit_raft::{channel::ChannelNetwork, storage::MemoryStorage};
use clusterkit_core::control::ControlPlane;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let (cluster, disk) = (ClusterId::from_bytes([1; 16]), DiskId::from_bytes([2; 16]));
let network = ChannelNetwork::new();
let options = RaftOptions::new(cluster, RaftId::BOOTSTRAP, disk, "here:1");
let transport = Arc::new(network.transport("here:1"));
let storage = Arc::new(MemoryStorage::new());
let control = RaftControlPlane::open(storage, transport, options).await?;
let node = NodeSpec::new(NodeId::new("node-1")?, disk, "here:1");
control.initialize(ClusterConfig::default(), node, UnixMillis(0)).await?;
assert_eq!(control.view().state.nodes().len(), 1);
control.shutdown().await;
Ok(())
}
}

// clusterkit-sim/src/check/mod.rs:16
mod clusterkit_sim_check_mod_16 {
fn main() { let _ = || {
use std::time::Duration;

use clusterkit_sim::check::linear::{self, Linear};
use clusterkit_sim::check::{Answer, Call, History, Ending, Seen, Value};

let at = Duration::from_millis;
let mut history = History::new();
let write = history.invoke(1, "color", Call::Write(Value(7)), at(10));
let read = history.invoke(2, "color", Call::Read { fresh: true }, at(12));
let found = Answer::Found(Seen::Value(Value(7), None));
history.ended(read, at(15), Ending::Done(found));
history.ended(write, at(90), Ending::Unknown); // Timed out, but it had its effect.
assert_eq!(linear::check(&history, 100_000), Ok(Linear::Holds));

let late = history.invoke(2, "color", Call::Read { fresh: true }, at(95));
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
assert!(directory.read("kept").is_err(), "the process died with its machine");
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
// What one consumer draws never shifts what another one sees.
let mut again = Rng::new(42).split("network");
clients.u64();
assert_eq!(delays, (0..3).map(|_| again.below(100)).collect::<Vec<_>>());
}; }
}

// clusterkit-sim/src/lib.rs:29
mod clusterkit_sim_lib_29 {
fn main() { let _ = || {
use clusterkit::ClusterKit;
use clusterkit_sim::{Client, Process, Program, ProgramError, Simulation, Violation};

/// Announces who it is; that is all it does.
struct Greeter;

#[async_trait::async_trait]
impl Program for Greeter {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let greeting = format!("{} is here", process.id());
        let cluster = ClusterKit::start(process.options().partitions(4)).await?;
        process.started(&cluster);
        cluster.set_data(process.id(), greeting.into_bytes()).await?;
        process.stopped().await;
        cluster.stop().await;
        Ok(())
    }

    async fn verify(&self, client: Client) -> Result<(), Violation> {
        // Ask the nodes over `client.network()` whether all is there.
        assert!(!client.seeds().is_empty());
        Ok(())
    }
}

let report = Simulation::new(|_| Greeter).nodes(1).faults("".parse()?).run(7);
assert_eq!(report.outcome.violation, None);
Ok::<(), Box<dyn std::error::Error>>(())
}; }
}

// clusterkit-sim/src/schedule/mod.rs:62
mod clusterkit_sim_schedule_mod_62 {
fn main() { let _ = || {
use clusterkit_sim::FaultSchedule;

let text = "1.5s cut from=n1 to=z2 both=true lasts=4s\n3s weight node=2 weight=3\n";
let schedule: FaultSchedule = text.parse()?;
assert_eq!(schedule.faults().len(), 2);
assert_eq!(schedule.to_string(), text);
Ok::<(), clusterkit_sim::MalformedSchedule>(())
}; }
}

// clusterkit/src/hooks/copying.rs:150
mod clusterkit_hooks_copying_150 {
fn main() { let _ = || {
async fn pull(_: &clusterkit::Copying) -> std::io::Result<()> { Ok(()) }
use clusterkit::{ChangeStage, Hooks, PartitionChange};

let hooks = Hooks::new().on_partition_change(|change: PartitionChange| async move {
    if change.local && change.stage == ChangeStage::Syncing {
        let copying = change.later()?;
        tokio::spawn(async move {
            tokio::select! {
                // The move was called off.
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

// clusterkit/src/hooks/mod.rs:98
mod clusterkit_hooks_mod_98 {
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
        eprintln!("{} is gone", left.node.id);
        Ok(())
    });
}; }
}

// clusterkit/src/lib.rs:8
mod clusterkit_lib_8 {
fn main() { let _ = || {
use clusterkit::{ClusterKit, Options};

async fn run() -> Result<(), Box<dyn std::error::Error>> {
let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
let found = node.locate(b"user:123")?;
println!("{} -> {} (epoch {})", found.partition, found.primary.id, found.epoch);
Ok(())
}
}; }
}

// clusterkit/src/node.rs:43
mod clusterkit_node_43 {
use clusterkit::{ClusterKit, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(std::time::Duration::from_secs(10)).await?;
let found = node.locate(b"user:123")?;
assert_eq!(found.primary.id, "node-1");
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/node.rs:268
mod clusterkit_node_268 {
use std::collections::BTreeMap;
use std::time::Duration;
use clusterkit::{ClusterKit, Options, Profile};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options.profile(Profile::Fast)).await?;
node.wait_ready(Duration::from_secs(10)).await?;
let mut store = BTreeMap::new();
let partition = node.partition(b"user:123");
while node.ownership(partition).is_err() { tokio::task::yield_now().await; }
let fence = node
    .guard(partition, async |token| {
        // A real store refuses what comes with an earlier epoch than it has seen.
        store.insert("user:123", ("Ada", token.epoch()));
        token.epoch()
    })
    .await?;
// Only now is it acknowledged.
assert_eq!(store["user:123"], ("Ada", fence));
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/operate.rs:196
mod clusterkit_operate_196 {
use std::time::Duration;
use clusterkit::{ClusterKit, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(Duration::from_secs(10)).await?;
let alone = node.may_stop(&[node.node_id().clone()]).await?;
assert!(!alone.is_yes(), "it holds the only copies");
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/operations.rs:83
mod clusterkit_operations_83 {
fn main() { let _ = || {
use std::time::Duration;
async fn restart(node: clusterkit::ClusterKit) -> Result<(), clusterkit::NodeError> {
let this = node.node_id().clone();
if node.may_stop(&[this.clone()]).await?.is_yes() {
    node.restart_intent(&this, Duration::from_secs(120), false).await?;
    node.stop().await;
}
Ok(())
}
}; }
}

// clusterkit/src/operations.rs:153
mod clusterkit_operations_153 {
use std::time::Duration;
use clusterkit::{ClusterKit, Options, Work};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let dir = tempfile::tempdir()?;
let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
let node = ClusterKit::start(options).await?;
node.wait_ready(Duration::from_secs(10)).await?;
node.pause(Work::Balance, "peak hours").await?;
assert_eq!(node.paused()[0].to_string(), "balance is paused: peak hours");
node.resume(Work::Balance).await?;
node.shutdown().await;
Ok(())
}
}

// clusterkit/src/operations.rs:205
mod clusterkit_operations_205 {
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

// clusterkit/src/options.rs:33
mod clusterkit_options_33 {
fn main() { let _ = || {
use clusterkit::Options;

let options = Options::new("node-2", "127.0.0.1:8081")
    .join("127.0.0.1:8080")
    .service("kv", "127.0.0.1:9081");
assert!(options.validate().is_ok());
assert!(Options::new("node-2", "127.0.0.1").validate().is_err());
}; }
}
