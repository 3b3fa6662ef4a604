//! The example `queue` on real processes, through kills and a join.

#[path = "../../src/bin/queue/sdk.rs"]
mod sdk;

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use clusterkit_client::Client;
use clusterkit_http::client::HttpRequest;
use futures_util::StreamExt as _;
use futures_util::future::join_all;

use self::sdk::{Depth, Job, Lease};
use crate::child_process::ChildProcess;
use crate::fleet::{Fleet, NODES};
use crate::{LIMIT, eventually};

const PROGRAM: &str = env!("CARGO_BIN_EXE_queue");

/// No lease expires within the test, so a job that comes twice was enqueued twice.
const LEASE: Lease = Lease {
    max: 20,
    timeout_ms: 3_600_000,
};

/// Leases and acknowledges what is ready, and returns the names of these jobs.
async fn work(client: &Client) -> Vec<String> {
    let mut depths = client.read_all(&Depth);
    let mut names = Vec::new();
    while let Some((partition, depth)) = depths.next().await {
        if depth.is_ok_and(|depth| depth > 0) {
            let leased = client.typed().partition(partition).write(&LEASE).await;
            let (jobs, receipts): (Vec<_>, Vec<_>) = leased.unwrap().into_iter().unzip();
            let acknowledged = client.write_all(&receipts).await;
            assert_eq!(acknowledged, vec![Ok(true); jobs.len()]);
            names.extend(jobs.into_iter().map(|job| job.name));
        }
    }
    names
}

#[tokio::test]
async fn no_job_is_lost_or_repeated_through_kills_and_a_join() {
    let mut fleet = Fleet::start(PROGRAM, |queue, _, _| {
        queue.env("CLUSTERKIT_PARTITIONS", "8").env("EXPECT", "3");
    });
    let settled = HttpRequest::get("/v1/settled");
    let seeds = fleet.addresses();
    assert_eq!(fleet.send(0, &settled).await.0, 200);
    let client = Client::builder(&seeds).call_deadline(Duration::from_secs(30));
    let client = client.connect().await.unwrap();
    let enqueued = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    let produce = async |producer: usize| {
        let mut names = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            let name = format!("{producer}-{}", names.len());
            let body = String::new();
            names.push(name.clone());
            client.write(&Job { name, body }).await.unwrap();
            enqueued.fetch_add(1, Ordering::Relaxed);
        }
        names
    };
    let working = async {
        let mut names = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            names.extend(work(&client).await);
        }
        names
    };
    let progress = async || {
        let goal = enqueued.load(Ordering::Relaxed) + 100;
        let is_reached = async || (enqueued.load(Ordering::Relaxed) >= goal).then_some(());
        eventually(2 * LIMIT, "further jobs", is_reached).await;
    };
    let accidents = async {
        for node in 0..NODES {
            progress().await;
            fleet.kill(node);
            progress().await;
            fleet.run(node);
            assert_eq!(fleet.send(node, &settled).await.0, 200);
        }
        let mut command = Command::new(PROGRAM);
        command
            .env_clear()
            .env("NODE_ID", "node-3")
            .env("HTTP_ADDR", "127.0.0.1:0");
        command
            .env("JOIN_ADDR", seeds.join(","))
            .env("DATA_DIR", fleet.data(3))
            .env("CLUSTERKIT_PARTITIONS", "8");
        let joined = ChildProcess::spawn_logged(&mut command, &fleet.data(3).with_extension("log"));
        let has_moved = async || {
            let topology = client.topology();
            let mut primaries = topology
                .partitions()
                .filter_map(|partition| topology.primary(partition));
            primaries
                .any(|primary| primary.id == "node-3")
                .then_some(())
        };
        eventually(2 * LIMIT, "a move", has_moved).await;
        progress().await;
        is_over.store(true, Ordering::Relaxed);
        joined
    };
    let (produced, mut done, _joined) =
        tokio::join!(join_all((0..16).map(produce)), working, accidents);
    while client
        .read_all(&Depth)
        .any(async |(_, depth)| depth != Ok(0))
        .await
    {
        done.extend(work(&client).await);
    }
    let produced = BTreeSet::from_iter(produced.into_iter().flatten());
    done.sort();
    assert!(
        done.iter().eq(&produced),
        "{} jobs were done, of {}",
        done.len(),
        produced.len()
    );
    assert_eq!(
        fleet.send(0, &HttpRequest::post("/v1/calls/depth")).await.1,
        "[0,0,0,0,0,0,0,0]"
    );
}

#[cfg(unix)]
#[tokio::test]
async fn a_read_from_replicas_outlasts_a_frozen_primary() {
    let fleet = Fleet::start(PROGRAM, |queue, _, _| {
        queue.env("CLUSTERKIT_PARTITIONS", "32").env("EXPECT", "3");
    });
    assert_eq!(fleet.send(0, &HttpRequest::get("/v1/settled")).await.0, 200);
    let client = Client::connect(fleet.addresses()).await.unwrap();
    let stale = client.typed().max_age(Duration::ZERO).deadline(LIMIT);
    fleet.process(1).unwrap().signal("STOP");
    // Some of these reach a follower that then asks the frozen primary.
    let read = |partition| stale.partition(partition).read(&Depth);
    for depth in join_all(client.topology().partitions().map(read)).await {
        assert_eq!(depth, Ok(0));
    }
    // A follower that waited for that primary would have given up, and the client would have tried
    // again.
    for node in [0, 2] {
        let (_, metrics) = fleet.send(node, &HttpRequest::get("/metrics")).await;
        assert!(metrics.contains("clusterkit_call_duration_seconds_count{call=\"depth\"}"));
        assert!(!metrics.contains("status=\"503\""), "{metrics}");
    }
}
