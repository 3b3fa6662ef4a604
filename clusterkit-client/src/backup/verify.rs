//! Requests a comparison of the replicas of each partition. The partition's primary carries it out.

use clusterkit_http::api::ProblemCode;
use clusterkit_http::api::verify::{Comparison, VerifyDocument};
use clusterkit_http::client::{HttpRequest, HttpResponse};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::progress::{BackupPhase, Tracker};
use super::requests::{CONCURRENCY, Nodes, problem_code};

pub(super) async fn verify(
    nodes: &Nodes<'_>,
    tracker: &Tracker,
) -> Result<Vec<Comparison>, BackupError> {
    let incompatible = |reason: &str| BackupError::Incompatible {
        reason: reason.to_owned(),
    };
    let (manifest, _) = nodes.manifest().await?;
    if !manifest.replicated {
        return Err(incompatible(
            "the application does not use clusterkit-replica, so the cluster cannot read its \
             replicas",
        ));
    }
    let partitions = manifest.snapshot_count();
    tracker.begin(BackupPhase::Comparing, partitions);
    let comparisons = stream::iter(0..partitions)
        .map(|partition| nodes.retry(move || compare(nodes, partition)))
        .buffered(CONCURRENCY)
        .inspect_ok(|_| tracker.add_partition());
    let compared = comparisons.try_collect().await;
    compared.map_err(|error| match problem_code(&error) {
        Some(ProblemCode::NotFound) => {
            incompatible("the node's build cannot compare replicas: upgrade all nodes")
        }
        _ => error,
    })
}

async fn compare(nodes: &Nodes<'_>, partition: u32) -> Result<Comparison, BackupError> {
    let path = format!("/v1/verify/{partition}?transfer={}", fastrand::u64(..));
    loop {
        let polling = nodes.send(
            HttpRequest::post(&path),
            HttpResponse::json::<VerifyDocument>,
        );
        if let Some(comparison) = polling.await?.comparison {
            return Ok(comparison);
        }
    }
}
