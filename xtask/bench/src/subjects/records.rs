//! The sections `records` and `many-records`: `OnDisk` with realistic amounts of small records,
//! whose keys are random.
//!
//! `kv` gets all requests through one node, which forwards two out of three. etcd gets all requests
//! on its leader.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use clusterkit_base::clock::Stopwatch;
use data_encoding::BASE64;
use xtask::harness::Store;
use xtask::times::percentile;

use super::throughput::{KV_CLIENTS, with_store};
use crate::figures::median;
use crate::generator::Load;
use crate::nodes::{self, FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::protocol::{Protocol, etcd_put, http};
use crate::row::{Outcome, Row};
use crate::usage::anonymous_memory;

const RECORDS: u64 = 200_000;
const MANY_RECORDS: u64 = 2_000_000;
const KEY_BYTES: usize = 16;
const LARGE: usize = 1_000;
const SMALL: usize = 100;
const RESTARTS: usize = 3;

/// How long the reads last, and how long the paced writes before a join last.
const WINDOW: Duration = Duration::from_secs(10);
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
struct Inserts {
    per_second: f64,
    p99_ms: f64,
}

/// The figures of one build with [`RECORDS`] large records.
struct Lifecycle {
    inserts: Inserts,
    reads_per_second: f64,
    restart_seconds: f64,
    join_mb_per_second: f64,
}

/// The p99 of paced inserts around a join, in milliseconds.
struct AroundJoin {
    before: f64,
    during: f64,
    /// Measured after the join, for as long as the join took. Like the join, this period has the
    /// additional process on the same cores, and as many flushes and compactions.
    after: f64,
}

fn figure<T>(outcome: &Outcome<T>, of: impl Fn(&T) -> f64) -> Outcome<f64> {
    Ok(of(outcome.as_ref()?))
}

pub(crate) async fn rows(programs: &Programs) -> Vec<Row> {
    let (ours, paced) = match Box::pin(lifecycle(programs.path(Program::Kv))).await {
        Ok((ours, nodes)) => {
            let paced = Box::pin(join_under_writes(nodes, ours.inserts.per_second / 3.0)).await;
            (Ok(ours), paced.map_err(Into::into))
        }
        Err(missing) => (Err(missing.clone()), Err(missing)),
    };
    let etcd = fill_etcd(Protocol::Http, LARGE);
    let grpc = fill_etcd(Protocol::EtcdPut, LARGE);
    let small = start(programs.path(Program::Kv))
        .await
        .and_then(|nodes| Ok(insert(&writes(&nodes, 0..RECORDS, SMALL)?)?));
    let etcd_small = fill_etcd(Protocol::Http, SMALL);
    let released = Box::pin(lifecycle(programs.path(Program::UnbufferedKv)))
        .await
        .map(|(released, _)| released);

    let large = ours.as_ref().map(|ours| ours.inserts).map_err(Into::into);
    let rate = |inserts: &Outcome<Inserts>| figure(inserts, |inserts| inserts.per_second);
    let p99 = |inserts: &Outcome<Inserts>| figure(inserts, |inserts| inserts.p99_ms);
    let since_release = |what: &str, of: fn(&Lifecycle) -> f64| {
        Row::new(what, figure(&ours, of)).against("0.1.4", figure(&released, of))
    };
    let during_join = |baseline: &'static str, of: fn(&AroundJoin) -> f64| {
        let what = "p99 at a third of the peak rate during a join, ms";
        Row::new(what, figure(&paced, |p99| p99.during))
            .against(baseline, figure(&paced, of))
            .at_most(3.0)
    };
    let inserts = "`OnDisk` inserts per second, 1,000 bytes";
    vec![
        Row::new(inserts, rate(&large))
            .against("etcd, JSON", rate(&etcd))
            .at_least(1.3),
        Row::new(inserts, rate(&large)).against("etcd, gRPC", rate(&grpc)),
        since_release(inserts, |build| build.inserts.per_second),
        Row::new("p99 of those inserts, ms", p99(&large))
            .against("etcd, JSON", p99(&etcd))
            .at_most(1.5),
        Row::new("`OnDisk` inserts per second, 100 bytes", rate(&small))
            .against("etcd, JSON", rate(&etcd_small))
            .at_least(1.3),
        since_release("`OnDisk` reads per second", |build| build.reads_per_second).at_least(0.8),
        since_release("restart after a kill of all nodes, s", |build| {
            build.restart_seconds
        })
        .at_most(1.2),
        since_release("a join, MB/s", |build| build.join_mb_per_second).at_least(2.0),
        during_join("before it", |p99| p99.before),
        during_join("after it", |p99| p99.after),
    ]
}

pub(crate) async fn growth(programs: &Programs) -> Vec<Row> {
    let slices = start(programs.path(Program::Kv)).await.and_then(|nodes| {
        let slices = (0..MANY_RECORDS / RECORDS).map(|slice| {
            let inserts = insert(&writes(
                &nodes,
                slice * RECORDS..(slice + 1) * RECORDS,
                LARGE,
            )?)?;
            let memory = nodes.cluster.pids().into_iter().try_fold(0, |most, pid| {
                anonymous_memory(pid).map(|bytes| bytes.max(most))
            })?;
            Ok((inserts.per_second, memory as f64 / 1e6))
        });
        slices.collect::<Outcome<Vec<_>>>()
    });
    let row = |what: &str, of: fn((f64, f64)) -> f64| {
        Row::new(what, figure(&slices, |slices| of(slices[slices.len() - 1])))
            .against("at 200,000", figure(&slices, |slices| of(slices[0])))
    };
    vec![
        row(
            "`OnDisk` inserts per second at 2 million records",
            |(rate, _)| rate,
        )
        .at_least(0.7),
        row(
            "anonymous memory at 2 million records, MB",
            |(_, memory)| memory,
        )
        .at_most(1.2),
    ]
}

async fn start(program: Outcome<&Path>) -> Outcome<Nodes> {
    Nodes::three(program, with_store(Store::Database)).await
}

async fn lifecycle(program: Outcome<&Path>) -> Outcome<(Lifecycle, Nodes)> {
    let mut nodes = start(program).await?;
    let inserts = insert(&writes(&nodes, 0..RECORDS, LARGE)?)?;
    let reads = keys(0..RECORDS).map(|key| http(&format!("GET /kv/get?key={key}"), ""));
    let reads_per_second = on_first(&nodes, reads)?.run(WINDOW)?.per_second;
    let mut restarts = Vec::new();
    for _ in 0..RESTARTS {
        let ids = nodes.cluster.up();
        ids.iter().try_for_each(|id| nodes.cluster.kill(id))?;
        let watch = Stopwatch::start();
        ids.iter().try_for_each(|id| nodes.cluster.restart(id))?;
        nodes = Nodes::settle(nodes.cluster).await?;
        restarts.push(watch.elapsed().as_secs_f64());
    }
    let watch = Stopwatch::start();
    nodes = join(nodes).await?;
    // The fourth node gets replicas of three quarters of the partitions.
    let megabytes = 0.75 * RECORDS as f64 * (KEY_BYTES + LARGE) as f64 / 1e6;
    let join_mb_per_second = megabytes / watch.elapsed().as_secs_f64();
    Ok((
        Lifecycle {
            inserts,
            reads_per_second,
            restart_seconds: median(&restarts),
            join_mb_per_second,
        },
        nodes,
    ))
}

async fn join(Nodes { mut cluster, .. }: Nodes) -> anyhow::Result<Nodes> {
    let id = format!("node-{}", cluster.up().len() + 1);
    let seeds = cluster.seeds();
    cluster.add(&id)?;
    cluster.start(&id, &seeds)?;
    let nodes = Nodes::settle_within(cluster, JOIN_TIMEOUT).await?;
    anyhow::ensure!(
        nodes.cluster.view_of(FIRST).await?.replicas_of(&id) > 0,
        "{id} has no data"
    );
    Ok(nodes)
}

async fn join_under_writes(nodes: Nodes, per_second: f64) -> anyhow::Result<AroundJoin> {
    let before = writes(&nodes, RECORDS..2 * RECORDS, LARGE)?.latencies(per_second, WINDOW)?;
    let load = writes(&nodes, 2 * RECORDS..3 * RECORDS, LARGE)?;
    let has_joined = Arc::new(AtomicBool::new(false));
    let is_done = Arc::clone(&has_joined);
    let writing = tokio::task::spawn_blocking(move || {
        load.latencies_until(per_second, JOIN_TIMEOUT, &is_done)
    });
    let watch = Stopwatch::start();
    let joined = join(nodes).await;
    let took = watch.elapsed();
    has_joined.store(true, Ordering::Relaxed);
    let during = writing.await?;
    let nodes = joined?;
    let after = writes(&nodes, 3 * RECORDS..4 * RECORDS, LARGE)?.latencies(per_second, took)?;
    Ok(AroundJoin {
        before: p99_ms(&before)?,
        during: p99_ms(&during?)?,
        after: p99_ms(&after)?,
    })
}

fn keys(numbers: Range<u64>) -> impl Iterator<Item = String> {
    numbers.map(|number| format!("{:0KEY_BYTES$x}", fastrand::Rng::with_seed(number).u64(..)))
}

/// Neither system compresses, so all records can have the same value.
fn value(bytes: usize) -> String {
    std::iter::repeat_with(fastrand::alphanumeric)
        .take(bytes)
        .collect()
}

fn on_first(nodes: &Nodes, requests: impl Iterator<Item = Vec<u8>>) -> anyhow::Result<Load> {
    Ok(Load::on(
        nodes.cluster.member(FIRST)?.kv_address(),
        Protocol::Http,
        requests,
        KV_CLIENTS,
        nodes.cluster.pids(),
    ))
}

fn writes(nodes: &Nodes, numbers: Range<u64>, bytes: usize) -> anyhow::Result<Load> {
    let value = value(bytes);
    on_first(
        nodes,
        keys(numbers).map(|key| http(&format!("POST /kv/set?key={key}"), &value)),
    )
}

fn fill_etcd(protocol: Protocol, bytes: usize) -> Outcome<Inserts> {
    let etcd = nodes::etcd()?;
    let value = value(bytes);
    let is_grpc = matches!(protocol, Protocol::EtcdPut);
    let encoded = BASE64.encode(value.as_bytes());
    let requests = keys(0..RECORDS).map(|key| {
        if is_grpc {
            return etcd_put(&key, &value);
        }
        http(
            "POST /v3/kv/put",
            &format!(
                r#"{{"key":"{}","value":"{encoded}"}}"#,
                BASE64.encode(key.as_bytes())
            ),
        )
    });
    Ok(insert(&Load::on(
        etcd.leader_and_followers()?.0,
        protocol,
        requests,
        KV_CLIENTS,
        etcd.pids(),
    ))?)
}

fn insert(load: &Load) -> anyhow::Result<Inserts> {
    let watch = Stopwatch::start();
    let latencies = load.latencies_of_all()?;
    Ok(Inserts {
        per_second: latencies.len() as f64 / watch.elapsed().as_secs_f64(),
        p99_ms: p99_ms(&latencies)?,
    })
}

fn p99_ms(latencies: &[Duration]) -> anyhow::Result<f64> {
    Ok(percentile(latencies, 99)
        .context("no request has finished")?
        .as_secs_f64()
        * 1e3)
}
