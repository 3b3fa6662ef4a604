//! The section `services`: what request ids, subscribers of the change feed and pending timers cost
//! `kv`.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use tokio::task::block_in_place;
use xtask::harness::Store;
use xtask::kv::Records;

use super::idle::wait_until_quiet;
use super::throughput::{KV_CLIENTS, with_store};
use super::writes::VALUE;
use crate::generator::Load;
use crate::nodes::{FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::protocol::{Protocol, http};
use crate::row::{Outcome, Row};
use crate::turns::{Turns, Workload, generated, on_nodes};
use crate::usage::cores_during;

const KEYS: usize = 1_000;
const SUBSCRIBERS: usize = 100;
const TIMERS: usize = 1_000_000;

/// How often the subscribers read their sockets.
const READ_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_WINDOW: Duration = Duration::from_secs(20);

pub(crate) async fn rows(programs: &Programs, turns: &mut Turns) -> Vec<Row> {
    let start = |store| Nodes::three(programs.path(Program::Kv), with_store(store));
    let mut rows = Vec::new();
    for (store, name) in [
        (Store::Memory, "in memory"),
        (Store::Disk, "on disk"),
        (Store::Database, "in a database"),
    ] {
        let nodes = start(store).await;
        let with_ids = Protocol::HttpWithIds(AtomicU64::new(0));
        let workloads = [
            ("plain", workload(&nodes, Protocol::Http, false).await),
            ("with ids", workload(&nodes, with_ids, false).await),
            ("watched", workload(&nodes, Protocol::Http, true).await),
        ];
        let [_, with_ids, watched] = turns.ratios(&format!("write {name}"), workloads).await;
        for (what, ratio, target) in [("ids", with_ids, 0.85), ("100 subscribers", watched, 0.8)] {
            let what = format!("`kv` writes per second with {what} over those without, {name}");
            rows.push(Row::new(what, ratio).at_least(target));
        }
    }
    let with = start(Store::Memory).await;
    let without = start(Store::Memory).await;
    let cpu = idle_cpu(&with, &without).await;
    let row = Row::new(
        "idle CPU with a million timers, % of a core",
        cpu.clone().map(|percents| percents.0),
    );
    rows.push(
        row.against("without", cpu.map(|percents| percents.1))
            .at_most(1.2),
    );
    rows
}

/// Returns a load of `count` writes that are sent to the first node. Each key begins with the
/// number of a subscriber.
async fn load(nodes: &Nodes, protocol: Protocol, count: usize, query: &str) -> Outcome<Load> {
    let first = nodes.cluster.member(FIRST)?;
    let records = Records::connect(&[first.address()]).await?;
    let keys = (0..).map(|number| format!("{:02}-{number}", number % SUBSCRIBERS));
    // Timers use all keys, so that every node gets some. Throughput is measured only with keys that
    // the first node owns.
    let keys =
        keys.filter(|key| count == TIMERS || records.locate(key).1.as_deref() == Some(FIRST));
    let request = |key| http(&format!("POST /kv/set?key={key}{query}"), VALUE);
    let requests = keys.take(count).map(request);
    let pids = nodes.cluster.pids();
    Ok(Load::on(
        first.kv_address(),
        protocol,
        requests,
        KV_CLIENTS,
        pids,
    ))
}

async fn workload(
    nodes: &Outcome<Nodes>,
    protocol: Protocol,
    is_watched: bool,
) -> Outcome<Workload<'_>> {
    let nodes = nodes.as_ref()?;
    let write = generated(load(nodes, protocol, KEYS, "").await?)?;
    if !is_watched {
        return Ok(on_nodes(nodes, write));
    }
    let addresses: Vec<String> = nodes
        .cluster
        .members()
        .map(|member| member.kv_address())
        .collect();
    Ok(on_nodes(nodes, move |lasts| {
        let mut streams = subscribe(&addresses)?;
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| read(&mut streams, &is_over));
            let sample = write(lasts);
            is_over.store(true, Ordering::Relaxed);
            let bytes = reading
                .join()
                .map_err(|_| anyhow!("the reader panicked"))??;
            let sample = sample?;
            // Each event has the value, and a much longer cursor.
            let written = sample.per_second * lasts.as_secs_f64() * VALUE.len() as f64;
            ensure!(bytes as f64 > written, "the subscribers got {bytes} bytes");
            Ok(sample)
        })
    }))
}

/// Opens the streams, on all nodes in turn.
fn subscribe(addresses: &[String]) -> anyhow::Result<Vec<TcpStream>> {
    let open = |(number, address): (usize, &String)| {
        let mut stream = TcpStream::connect(address)?;
        stream.write_all(&http(&format!("GET /kv/watch?prefix={number:02}-"), ""))?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        ensure!(&status == b"HTTP/1.1 200", "{}", status.escape_ascii());
        stream.set_nonblocking(true)?;
        Ok(stream)
    };
    (0..SUBSCRIBERS)
        .zip(addresses.iter().cycle())
        .map(open)
        .collect()
}

/// Reads all `streams` until the load `is_over`, and returns the number of bytes.
fn read(streams: &mut [TcpStream], is_over: &AtomicBool) -> anyhow::Result<usize> {
    let mut buffer = vec![0; 256 << 10];
    let mut bytes = 0;
    while !is_over.load(Ordering::Relaxed) {
        std::thread::sleep(READ_INTERVAL);
        for stream in &mut *streams {
            match stream.read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                length => {
                    let part = &buffer[..length?];
                    let has_ended = part.is_empty() || part.ends_with(b"\r\n0\r\n\r\n");
                    ensure!(!has_ended, "the stream of a subscriber has ended");
                    bytes += part.len();
                }
            }
        }
    }
    Ok(bytes)
}

/// Sets the timers in the first cluster. Returns the CPU use per node of each cluster, measured
/// during the same seconds.
async fn idle_cpu(with: &Outcome<Nodes>, without: &Outcome<Nodes>) -> Outcome<(f64, f64)> {
    let with = with.as_ref()?;
    let without = without.as_ref()?;
    let timers = load(with, Protocol::Http, TIMERS, "&ttl_ms=3600000").await?;
    block_in_place(|| timers.fill())?;
    let percent = async |nodes: &Nodes| {
        let pids = nodes.cluster.pids();
        wait_until_quiet(&pids).await?;
        anyhow::Ok(cores_during(&pids, IDLE_WINDOW).await? * 100.0 / pids.len() as f64)
    };
    Ok(tokio::try_join!(percent(with), percent(without))?)
}
