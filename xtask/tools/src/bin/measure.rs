//! A node that times calls of the library in its own process, for `cargo xtask bench`.
//!
//! It reads the variables of [`Options::from_env`], and keeps no WAL with `STORE=memory`. Each
//! `POST /measure/...` on the port of the cluster runs one measurement. The benchmark program
//! cannot make these calls itself, because it is not optimised.

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use clusterkit::id::NodeId;
use clusterkit::placement::{
    MinimalMove, PlacementInput, PlacementNode, PlacementStrategy, Rendezvous, verify,
};
use clusterkit::{ClusterKit, Options};
use clusterkit_examples::kv::{Op, Records};
use clusterkit_replica::{InMemory, Replica};
use serde_json::{Value, json};
use tokio::task::{JoinSet, block_in_place};

type KvReplica = Replica<InMemory<Records>>;
type Response = Result<Json<Value>, (StatusCode, String)>;

const VALUE: Bytes = Bytes::from_static(&[b'v'; 100]);
/// Number of different keys that are written.
const WRITTEN_KEYS: usize = 1_000;
/// More keys than a branch predictor learns, but few enough to stay in the cache.
const LOCATED_KEYS: u32 = 4_096;
const LOOKUP_TURNS: u32 = 500;
const PLACEMENT_TURNS: u32 = 5;
const ZONES: u32 = 3;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter("info,openraft=warn")
        .with_writer(std::io::stderr)
        .init();
    let options = Options::from_env()?;
    let store = InMemory::default();
    let replica: KvReplica = match std::env::var("STORE").as_deref() {
        Ok("memory") => Replica::start_in_memory(options, store).await?,
        _ => Replica::start(options, store).await?,
    };
    let routes = Router::new()
        .route("/measure/writes/{writers}/{millis}", post(writes))
        .route("/measure/topology-locate", post(topology_locate))
        .route("/measure/node-locate/{threads}", post(node_locate))
        .route("/measure/is-primary/{threads}", post(is_primary))
        .route("/measure/client-locate/{threads}", post(client_locate))
        .route("/measure/placement/{partitions}/{nodes}", post(placement))
        .with_state(replica.clone());
    replica.cluster().serve(routes);
    replica.run_until_signal().await?;
    Ok(())
}

async fn writes(replica: State<KvReplica>, Path((writers, millis)): Path<(u16, u64)>) -> Response {
    respond(count_writes(&replica, writers.into(), Duration::from_millis(millis)).await)
}

async fn topology_locate(replica: State<KvReplica>) -> Response {
    let topology = replica.cluster().topology();
    respond(time_lookups(replica.cluster(), 1, |key| {
        let found = topology.locate(key)?;
        black_box((found.partition, found.primary.raft_id, found.epoch));
        Ok(())
    }))
}

async fn node_locate(replica: State<KvReplica>, Path(threads): Path<u8>) -> Response {
    let node = replica.cluster();
    respond(time_lookups(node, threads, |key| {
        black_box(&node.locate(key)?);
        Ok(())
    }))
}

/// Asks about a partition that this node owns, because only that needs a proof of the lease.
async fn is_primary(replica: State<KvReplica>, Path(threads): Path<u8>) -> Response {
    let node = replica.cluster();
    let own = node
        .topology()
        .partitions()
        .find(|&partition| node.is_primary(partition));
    let own = own.context("this node owns no partition");
    respond(own.and_then(|own| {
        time_lookups(node, threads, |_| {
            black_box(node.is_primary(black_box(own)));
            Ok(())
        })
    }))
}

async fn client_locate(replica: State<KvReplica>, Path(threads): Path<u8>) -> Response {
    let node = replica.cluster();
    let client = node.client().connect().await.context("no client");
    respond(client.and_then(|client| {
        time_lookups(node, threads, |key| {
            black_box(&client.locate(key)?);
            Ok(())
        })
    }))
}

async fn placement(Path((partitions, nodes)): Path<(u32, u32)>) -> Response {
    respond(time_join(partitions, nodes))
}

fn respond(result: anyhow::Result<Value>) -> Response {
    let failure = |error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}"));
    result.map(Json).map_err(failure)
}

/// Lets `writers` tasks write to the partitions of this node for `lasts`, each with one write in
/// flight.
async fn count_writes(
    replica: &KvReplica,
    writers: usize,
    lasts: Duration,
) -> anyhow::Result<Value> {
    let keys = (0..10 * WRITTEN_KEYS).map(|number| format!("k{number}"));
    let is_owned = |key: &String| {
        replica
            .cluster()
            .is_primary(replica.partition(key.as_bytes()))
    };
    let keys = Vec::from_iter(keys.filter(is_owned).take(WRITTEN_KEYS));
    ensure!(keys.len() >= writers, "this node owns too few keys");
    let start = now();
    let mut tasks = JoinSet::new();
    for writer in 0..writers {
        let own = Vec::from_iter(keys.iter().skip(writer).step_by(writers).cloned());
        let replica = replica.clone();
        tasks.spawn(async move {
            let mut count = 0_u64;
            for key in own.iter().cycle().take_while(|_| start.elapsed() < lasts) {
                let partition = replica.partition(key.as_bytes());
                let op = Op::Set(key.clone(), VALUE);
                replica.write(partition, op).await?;
                count += 1;
            }
            anyhow::Ok(count)
        });
    }
    let count: anyhow::Result<u64> = tasks.join_all().await.into_iter().sum();
    Ok(json!({"count": count?, "seconds": start.elapsed().as_secs_f64()}))
}

/// Returns the nanoseconds that `locate` takes, and the nanoseconds for hashing the key alone.
/// Meanwhile, the further `threads` make the same lookups.
fn time_lookups(
    node: &ClusterKit,
    threads: u8,
    locate: impl Fn(&[u8]) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<Value> {
    let keys = Vec::from_iter((0..LOCATED_KEYS).map(|number| format!("user:{number:012}")));
    let keys = || keys.iter().map(|key| black_box(key.as_bytes()));
    let partitioner = *node.topology().partitioner();
    let hash = |key| {
        black_box(partitioner.hash(key));
        Ok(())
    };
    let locate_all = || keys().try_for_each(&locate);
    let is_done = AtomicBool::new(false);
    let seconds = std::thread::scope(|scope| {
        for _ in 1..threads {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    // The timed thread reports a failure.
                    _ = locate_all();
                }
            });
        }
        let seconds = typical(LOOKUP_TURNS, [&locate_all, &|| keys().try_for_each(hash)]);
        is_done.store(true, Ordering::Relaxed);
        seconds
    })?;
    Ok(json!(
        seconds.map(|time| time * 1e9 / f64::from(LOCATED_KEYS))
    ))
}

/// Returns the milliseconds to plan and verify the join of one node, and the milliseconds that
/// rendezvous hashing takes.
fn time_join(partitions: u32, nodes: u32) -> anyhow::Result<Value> {
    let node = |number: u32| {
        let id = NodeId::new(format!("node-{number:05}"))?;
        anyhow::Ok(PlacementNode::new(id).with_zone(format!("zone-{}", number % ZONES)))
    };
    let members = (0..nodes).map(node).collect::<Result<_, _>>()?;
    let mut input = PlacementInput::new(partitions, 3, members);
    input.current = block_in_place(|| MinimalMove::new().place(&input))?.rows;
    input.nodes.push(node(nodes)?);
    let plan = || {
        verify(&input, &MinimalMove::new().place(black_box(&input))?)?;
        Ok(())
    };
    let rendezvous = || {
        black_box(Rendezvous::new().place(black_box(&input))?);
        Ok(())
    };
    let seconds = typical(PLACEMENT_TURNS, [&plan, &rendezvous])?;
    Ok(json!(seconds.map(|time| time * 1e3)))
}

/// Runs both jobs in turn, and returns the median time of each in seconds. The shortest time would
/// be from a moment in which no other thread ran.
fn typical(turns: u32, jobs: [&dyn Fn() -> anyhow::Result<()>; 2]) -> anyhow::Result<[f64; 2]> {
    block_in_place(|| {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..turns {
            for (job, times) in jobs.iter().zip(&mut times) {
                let start = now();
                job()?;
                times.push(start.elapsed());
            }
        }
        Ok(times.map(|mut times| {
            times.sort_unstable();
            times[times.len() / 2].as_secs_f64()
        }))
    })
}

#[allow(clippy::disallowed_methods, reason = "this program measures time")]
fn now() -> Instant {
    Instant::now()
}
