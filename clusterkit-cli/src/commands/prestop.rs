//! `clusterkit prestop`: asks one node to prepare for its shutdown, and waits until it may stop.
//! The node decides which steps are needed.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use clusterkit_base::clock::Stopwatch;
use clusterkit_base::input::escaped;
use clusterkit_http::Method;
use clusterkit_http::api::describe;
use clusterkit_http::api::v1::PrestopDocument;
use clusterkit_http::query::escape;

use crate::args::common::Format;
use crate::cluster::Cluster;
use crate::commands::change::NONE;
use crate::failure::{Answer, Failure};
use crate::output::{say, say_json, tell};
use crate::workload::Workload;

/// The time that Kubernetes is given to take the pod out of its Services, which it does while
/// `preStop` runs. Until then, new connections keep arriving.
const DEREGISTRATION_TIME: Duration = Duration::from_secs(2);

/// How often the workload is read again during a long stop.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) async fn prestop(cluster: &Cluster) -> Result<Answer, Failure> {
    let deregistered = tokio::time::sleep(DEREGISTRATION_TIME);
    cluster.select_first();
    if Workload::configured().is_some() {
        // Kubernetes takes a terminating pod out of its Services by itself. Wait for that first,
        // because a node that leaves the cluster could end its process earlier.
        tokio::time::sleep(DEREGISTRATION_TIME).await;
    }
    let query = RefCell::new(desired_size(cluster).await);
    let read_at = Cell::new(Stopwatch::start());
    let next_step = async || {
        if read_at.get().elapsed() > REFRESH_INTERVAL {
            query.replace(desired_size(cluster).await);
            read_at.set(Stopwatch::start());
        }
        let path = format!(
            "/v1/prestop{}",
            query.borrow().as_deref().unwrap_or_default()
        );
        step(cluster, &path).await
    };
    // Unlike the later requests, the first one fails if the address is wrong.
    if next_step().await?.is_some() {
        cluster
            .wait_while(async || match next_step().await {
                // A node that has left ends its process.
                Err(Failure::Unreachable(_)) if cluster.is_gone().await => Ok(None),
                result => result,
            })
            .await?;
    }
    deregistered.await;
    match cluster.format {
        Format::Json => say_json(serde_json::json!({ "may_stop": true })),
        Format::Table | Format::Wide => say("the node may stop"),
    }
    Ok(Answer::Yes)
}

/// Returns the query string that tells the node the desired size of its workload. Without a query
/// string, the node guesses.
async fn desired_size(cluster: &Cluster) -> Option<String> {
    let name = Workload::configured()?;
    let read = Workload::read(&name).await.inspect_err(|error| {
        tell(escaped(&format!(
            "cannot read {name}, so the desired size is unknown: {}",
            describe(&**error)
        )));
    });
    let Some(workload) = read.ok()? else {
        // A deleted Deployment may be applied again, and its new pods then need the data.
        return if name.starts_with("statefulset/") {
            Some(String::from("?size=0"))
        } else {
            None
        };
    };
    let surplus = workload.surplus(&cluster.member_ids().await)?.join(",");
    Some(format!(
        "?size={}&surplus={}",
        workload.size(),
        escape(&surplus)
    ))
}

/// Returns what the node waits for, `None` when it may stop.
async fn step(cluster: &Cluster, path: &str) -> Result<Option<String>, Failure> {
    match cluster
        .change::<PrestopDocument>(Method::Post, path, NONE)
        .await
    {
        Ok(response) => Ok(response.read.waits_for),
        // The request is safe to retry after an unknown outcome.
        Err(Failure::Unknown(text)) => Ok(Some(text)),
        Err(failure) => Err(failure),
    }
}
