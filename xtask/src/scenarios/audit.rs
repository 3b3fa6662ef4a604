//! Checks every acknowledged record at the end of a scenario, through the client and on every
//! replica.
//!
//! Before that, `convergence` has checked that all nodes agree and that every partition is fully
//! replicated.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::{StreamExt, stream};
use xtask::harness::{Cluster, View};
use xtask::kv::{Records, encode};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const IN_FLIGHT: usize = 16;

/// Reads every acknowledged record through the client.
pub(super) async fn readable(
    records: &Records,
    acknowledged: &[(String, Vec<u8>)],
) -> anyhow::Result<()> {
    let mut reads = stream::iter(acknowledged)
        .map(async |(key, value)| (key, value, records.get(key, READ_TIMEOUT).await))
        .buffer_unordered(IN_FLIGHT);
    let mut wrong = Vec::new();
    while let Some((key, value, read)) = reads.next().await {
        match read {
            Ok(Some(found)) if found == *value => {}
            Ok(Some(_)) => wrong.push(format!("`{key}` has another value")),
            Ok(None) => wrong.push(format!(
                "`{key}` is lost (partition {})",
                records.locate(key).0
            )),
            Err(error) => wrong.push(format!("{error:#}")),
        }
    }
    fail_if_any(&wrong, acknowledged.len(), "acknowledged records")
}

/// Reads every acknowledged record through every running node. `read` gets the node and the key.
pub(super) async fn readable_through_every_node(
    cluster: &Cluster,
    acknowledged: &[(String, Vec<u8>)],
    read: impl AsyncFn(&str, &str) -> anyhow::Result<Option<Vec<u8>>>,
) -> anyhow::Result<()> {
    for id in cluster.up() {
        let mut reads = stream::iter(acknowledged)
            .map(async |(key, value)| (key, value, read(&id, key).await))
            .buffer_unordered(IN_FLIGHT);
        let mut wrong = Vec::new();
        while let Some((key, value, found)) = reads.next().await {
            match found {
                Ok(Some(found)) if found == *value => {}
                Ok(Some(_)) => wrong.push(format!("`{key}` has another value through {id}")),
                Ok(None) => wrong.push(format!("`{key}` is lost through {id}")),
                Err(error) => wrong.push(format!("`{key}` through {id}: {error:#}")),
            }
        }
        fail_if_any(&wrong, acknowledged.len(), "acknowledged records")?;
    }
    Ok(())
}

/// Compares the replicas of every partition with the acknowledged records.
pub(super) async fn on_every_replica(
    cluster: &Cluster,
    records: &Records,
    view: &View,
    acknowledged: &[(String, Vec<u8>)],
) -> anyhow::Result<()> {
    let mut expected: BTreeMap<usize, Vec<&(String, Vec<u8>)>> = BTreeMap::new();
    for record in acknowledged {
        expected
            .entry(records.locate(&record.0).0)
            .or_default()
            .push(record);
    }
    let mut copies = Vec::new();
    for (partition, records) in &expected {
        let row = view
            .partitions
            .get(*partition)
            .context("the view lacks a partition")?;
        for holder in row.holders().filter(|holder| !row.behind.contains(holder)) {
            copies.push((*partition, holder, records));
        }
    }
    let count = copies.len();
    let mut looks = stream::iter(copies)
        .map(async |(partition, holder, records)| {
            let held = cluster.replica_records(holder, partition).await?;
            let lost =
                |record: &&&(String, Vec<u8>)| held.get(&record.0) != Some(&encode(&record.1));
            let missing: Vec<&str> = records
                .iter()
                .filter(lost)
                .map(|(key, _)| key.as_str())
                .collect();
            ensure!(
                missing.is_empty(),
                "the replica of partition {partition} on {holder} lacks {} of {}: {}",
                missing.len(),
                records.len(),
                missing[0]
            );
            Ok(())
        })
        .buffer_unordered(IN_FLIGHT);
    let mut wrong = Vec::new();
    while let Some(condition) = looks.next().await {
        if let Err(error) = condition {
            wrong.push(format!("{error:#}"));
        }
    }
    fail_if_any(&wrong, count, "copies")
}

fn fail_if_any(wrong: &[String], of: usize, what: &str) -> anyhow::Result<()> {
    if wrong.is_empty() {
        return Ok(());
    }
    let shown = wrong.iter().take(3).cloned().collect::<Vec<_>>().join("; ");
    bail!("{} of {of} {what} are wrong: {shown}", wrong.len());
}
