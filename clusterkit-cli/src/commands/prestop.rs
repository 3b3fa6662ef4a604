//! `clusterkit prestop`: asks one node to prepare its stop, until it may stop. The node decides what that takes.

use std::time::Duration;

use clusterkit_http::Method;
use clusterkit_http::api::v1::PrestopDocument;

use crate::args::common::Format;
use crate::cluster::Cluster;
use crate::commands::change::NONE;
use crate::failure::{Answer, Failure};
use crate::output::say;

/// Kubernetes takes a pod out of its Services while `preStop` runs. Until then, new connections arrive.
const DEREGISTRATION_TIME: Duration = Duration::from_secs(2);

pub(crate) async fn prestop(cluster: &Cluster) -> Result<Answer, Failure> {
    let deregistered = tokio::time::sleep(DEREGISTRATION_TIME);
    cluster.select_first();
    // Unlike the later requests, the first one fails if the address is wrong.
    if step(cluster).await?.is_some() {
        cluster
            .wait_while(async || match step(cluster).await {
                // A node that has left ends its process.
                Err(Failure::Unreachable(_)) if cluster.is_gone().await => Ok(None),
                result => result,
            })
            .await?;
    }
    deregistered.await;
    match cluster.format {
        Format::Json => say(serde_json::json!({ "may_stop": true })),
        Format::Table | Format::Wide => say("the node may stop"),
    }
    Ok(Answer::Yes)
}

/// Returns what the node waits for, `None` when it may stop.
async fn step(cluster: &Cluster) -> Result<Option<String>, Failure> {
    match cluster
        .change::<PrestopDocument>(Method::Post, "/v1/prestop", NONE)
        .await
    {
        Ok(response) => Ok(response.read.waits_for),
        // The request may be repeated.
        Err(Failure::Unknown(text)) => Ok(Some(text)),
        Err(Failure::Missing(_)) => Err(Failure::Refused(String::from(
            "the node's build has no prestop: use `clusterkit may-stop`",
        ))),
        Err(failure) => Err(failure),
    }
}
