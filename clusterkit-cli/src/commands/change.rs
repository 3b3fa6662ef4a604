//! The commands that change the cluster. Expensive ones show their cost first and ask for
//! confirmation.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use clusterkit_base::input::escaped;
use clusterkit_client::{Drain, NodeId};
use clusterkit_http::Method;
use clusterkit_http::api::v1::{
    ChangedDocument, LimitDocument, NodeChangeDocument, NodeDetailDocument, OperationDocument,
    OperationsDocument, PauseRequest, PausesDocument, RebalanceDocument, RecoveryDocument,
    RecoveryRequest, StatusDocument,
};
use clusterkit_http::api::{ProblemCode, counted};
use clusterkit_http::query::escape;
use serde::Serialize;

use crate::args::{DrainArgs, HandoverArgs, PlanArgs, RemoveArgs, SetArgs};
use crate::cluster::{Cluster, Document};
use crate::failure::{Answer, Failure};
use crate::output::{ask, table, tell};
use crate::times::{human, local};

/// For requests without a body.
pub(crate) const NONE: Option<&()> = None;

pub(crate) async fn plan(cluster: &Cluster, args: &PlanArgs) -> Result<Answer, Failure> {
    let mut is_held = false;
    let preview = match (&args.drain, &args.weight) {
        (Some(node), _) => preview_drain(cluster, node, Method::Post).await?,
        (None, Some((node, weight))) => {
            let mut change = NodeChangeDocument::default();
            change.weight = Some(*weight);
            let path = format!("{}?dry_run=true", path_of(node, ""));
            cluster.change(Method::Post, &path, Some(&change)).await?
        }
        (None, None) => {
            let path = "/v1/rebalance?dry_run=true";
            let preview = cluster.change(Method::Post, path, NONE).await?;
            is_held = cost(&preview.read).is_none() && is_paused(cluster, "balance").await?;
            if is_held {
                preview_resume(cluster, "balance").await?
            } else {
                preview
            }
        }
    };
    cluster.show(&preview, |rebalance| {
        let mut shown = describe(rebalance);
        if let Some(id) = rebalance.id.filter(|_| cost(rebalance).is_some()) {
            let _ = write!(shown, "\nApply exactly this with:  clusterkit apply {id}");
        }
        if is_held {
            shown += "\nbalance is paused. Resume it with:  clusterkit resume balance";
        }
        shown
    });
    Ok(Answer::Yes)
}

/// Previews a drain, or its cancellation (`DELETE`).
async fn preview_drain(
    cluster: &Cluster,
    node: &str,
    method: Method,
) -> Result<Document<RebalanceDocument>, Failure> {
    let path = format!("{}?dry_run=true", path_of(node, "/drain"));
    cluster.change(method, &path, NONE).await
}

/// Previews what would move if `work` were resumed.
async fn preview_resume(
    cluster: &Cluster,
    work: &str,
) -> Result<Document<RebalanceDocument>, Failure> {
    let path = format!("/v1/pauses/{work}?dry_run=true");
    cluster.change(Method::Delete, &path, NONE).await
}

async fn is_paused(cluster: &Cluster, work: &str) -> Result<bool, Failure> {
    let pauses: Document<PausesDocument> = cluster.get("/v1/pauses").await?;
    Ok(pauses
        .read
        .paused
        .iter()
        .any(|pause| pause.work.as_str() == work))
}

fn path_of(node: &str, rest: &str) -> String {
    format!("/v1/nodes/{}{rest}", escape(node))
}

/// Returns what a change costs, `None` if it moves nothing.
pub(crate) fn cost(plan: &RebalanceDocument) -> Option<String> {
    let copies = plan.copies;
    let primaries = plan.primary_changes.len();
    let is_fewest = plan.minimum == Some(copies) && copies > 0;
    let copies = if copies > 0 {
        Some(match copies {
            1 => String::from("1 replica to copy"),
            copies => format!("{copies} replicas to copy"),
        })
    } else {
        None
    };
    let copies = copies.map(|text| {
        if is_fewest {
            text + " (the fewest possible)"
        } else {
            text
        }
    });
    let primaries = if primaries > 0 {
        Some(match primaries {
            1 => String::from("1 partition changes its primary"),
            many => format!("{many} partitions change their primary"),
        })
    } else {
        None
    };
    let parts: Vec<_> = [copies, primaries].into_iter().flatten().collect();
    if !parts.is_empty() {
        Some(parts.join(", "))
    } else {
        None
    }
}

/// Describes what a plan moves.
pub(crate) fn describe(plan: &RebalanceDocument) -> String {
    let Some(mut shown) = cost(plan) else {
        return String::from("Nothing would move.");
    };
    let change = |before: u32, after: u32| {
        if before == after {
            before.to_string()
        } else {
            format!("{before} -> {after}")
        }
    };
    let rows = plan.nodes.iter().map(|node| {
        vec![
            node.node.to_string(),
            change(node.replicas_before, node.replicas_after),
            change(node.primaries_before, node.primaries_after),
        ]
    });
    let _ = write!(shown, "\n{}", table(&["NODE", "REPLICAS", "PRIMARY"], rows));
    for limit in &plan.limits {
        let _ = write!(shown, "\n{}", escaped(&limit.text));
    }
    shown
}

/// Warns if `plan` deletes replicas that no other node can take.
fn warn_if_under_replicated(plan: &RebalanceDocument) {
    let is_short = |limit: &&LimitDocument| limit.is_under_replicated();
    let deletes = plan.transfers.iter().any(|transfer| transfer.to.is_none());
    if let Some(limit) = plan.limits.iter().find(is_short).filter(|_| deletes) {
        let text = escaped(&limit.text);
        tell(format!(
            "warning: this leaves fewer replicas than the replication factor. {text}"
        ));
    }
}

/// Asks for confirmation, unless `is_sure`. Without a terminal, `--yes` is required.
fn confirm(question: &str, is_sure: bool) -> Result<bool, Failure> {
    if is_sure {
        return Ok(true);
    }
    ask(question).ok_or_else(|| {
        Failure::Usage(format!(
            "{question} Nothing has changed: without a terminal, pass --yes"
        ))
    })
}

pub(crate) async fn apply(cluster: &Cluster, id: &str, wait: bool) -> Result<Answer, Failure> {
    let path = format!("/v1/rebalance?apply={}", escape(id));
    let done: Document<RebalanceDocument> = cluster.change(Method::Post, &path, NONE).await?;
    cluster.show(&done, |rebalance| match cost(rebalance) {
        Some(cost) => format!("Rebalance started: {cost}"),
        None => String::from("Nothing had to move."),
    });
    if let Some(plan) = done.read.plan.filter(|_| wait) {
        wait_for_plan(cluster, plan).await?;
    }
    Ok(Answer::Yes)
}

pub(crate) async fn wait_for_plan(cluster: &Cluster, plan: impl Display) -> Result<(), Failure> {
    let path = format!("/v1/operations/plan-{plan}");
    cluster
        .wait_while(async || {
            let found = cluster.get::<OperationDocument>(&path).await?.read;
            let progress = found.progress;
            let reason = reason(&found);
            Ok(Some(format!(
                "{} of {} partitions have moved{reason}",
                progress.done, progress.total
            )))
        })
        .await?;
    tell("the plan has finished");
    Ok(())
}

/// Returns what blocks an operation, such as its slowest transfer.
fn reason(operation: &OperationDocument) -> String {
    let reason = operation.blockers.first();
    reason.map_or_default(|blocker| format!(": {}", escaped(&blocker.text)))
}

/// Returns what the first operation of the cluster waits for.
pub(crate) async fn first_reason(cluster: &Cluster) -> String {
    let found = cluster.get::<OperationsDocument>("/v1/operations?limit=1");
    let found = found.await.ok();
    let first = found
        .as_ref()
        .and_then(|document| document.read.operations.first());
    first.map_or_default(reason)
}

/// Returns what the operation `id` waits for, or an empty string if it is not running.
async fn slowest(cluster: &Cluster, id: &str) -> String {
    let path = format!("/v1/operations/{}", escape(id));
    let found = cluster.get::<OperationDocument>(&path).await;
    found.map_or_else(|_| String::new(), |found| reason(&found.read))
}

pub(crate) async fn set(cluster: &Cluster, args: &SetArgs) -> Result<Answer, Failure> {
    let mut change = NodeChangeDocument::default();
    change.weight = args.weight;
    change.zone.clone_from(&args.zone);
    let path = path_of(&args.node, "");
    let dry_run = format!("{path}?dry_run=true");
    let preview = cluster
        .change(Method::Post, &dry_run, Some(&change))
        .await?;
    if args.dry_run {
        cluster.show(&preview, describe);
        return Ok(Answer::Yes);
    }
    warn_if_under_replicated(&preview.read);
    let cost = cost(&preview.read).unwrap_or_else(|| String::from("nothing moves"));
    let text = format!("{} is updated: {cost}", args.node);
    done(cluster, Method::Post, &path, Some(&change), &text).await
}

/// Makes a change that needs no preview, and prints `text`.
pub(crate) async fn done(
    cluster: &Cluster,
    method: Method,
    path: &str,
    body: Option<&impl Serialize>,
    text: &str,
) -> Result<Answer, Failure> {
    let changed: Document<ChangedDocument> = cluster.change(method, path, body).await?;
    cluster.show(&changed, |_| escaped(text));
    Ok(Answer::Yes)
}

pub(crate) async fn recover(
    cluster: &Cluster,
    lost: Vec<String>,
    dry_run: bool,
    is_sure: bool,
) -> Result<Answer, Failure> {
    // If a node still has a working etcd, a recovery on a copy of that etcd would create a second
    // cluster beside the node.
    if let Some((node, plane)) = cluster.node_without_outage().await {
        return Err(Failure::Refused(format!(
            "the node at {node} has a working {plane}, and needs no recovery. If other nodes use \
             a copy of it, correct their endpoints, or first stop the old {plane} for good"
        )));
    }
    cluster.select_most_up_to_date().await?;
    let names = lost.join(", ");
    let lost: Result<Vec<NodeId>, _> = lost.iter().map(NodeId::new).collect();
    let lost = lost.map_err(|error| Failure::Usage(error.to_string()))?;
    let request = RecoveryRequest::new(lost);
    let path = "/v1/recovery?dry_run=true";
    let preview: Document<RecoveryDocument> =
        cluster.change(Method::Post, path, Some(&request)).await?;
    let cost = |recovery: &RecoveryDocument| {
        let gone = &recovery.without_copy;
        let older = recovery.partitions.iter().filter(|id| !gone.contains(id));
        let older: Vec<_> = older.copied().collect();
        let losses = [(&older, "only a stale replica"), (gone, "no replica")];
        let losses = losses.into_iter().filter(|(ids, _)| !ids.is_empty());
        let losses = losses.map(|(ids, left)| {
            let all: Vec<_> = ids.iter().map(ToString::to_string).collect();
            let count = counted(ids.len(), "partition");
            format!("{count} with {left} ({})", all.join(", "))
        });
        let losses: Vec<_> = losses.collect();
        let left = if losses.is_empty() {
            String::from("every partition has an in-sync replica")
        } else {
            format!("there are {}", losses.join(" and "))
        };
        let node = &recovery.node;
        let known_at = local(&recovery.known_at);
        if names.is_empty() {
            return format!(
                "the cluster continues from the state of {node}, which last heard from it at \
                 {known_at}: later writes may be lost"
            );
        }
        format!(
            "without {names}, {left}. {node} last heard from the cluster at {known_at}: writes \
             after that time may be lost"
        )
    };
    if dry_run {
        cluster.show(&preview, cost);
        return Ok(Answer::Yes);
    }
    let question = if names.is_empty() {
        format!("{}.", cost(&preview.read))
    } else {
        format!("{}. These nodes can never return.", cost(&preview.read))
    };
    if !confirm(&question, is_sure)? {
        return Ok(Answer::No);
    }
    if is_sure {
        tell(&question);
    }
    let status = cluster.get::<StatusDocument>("/v1/status").await?;
    let accepted: Document<RecoveryDocument> = cluster
        .change(Method::Post, "/v1/recovery", Some(&request))
        .await?;
    cluster.show(&accepted, |recovery| {
        if !status.read.control_plane.is_raft() {
            return String::from("The cluster continues. No node needs a restart.");
        }
        if names.is_empty() {
            return format!(
                "The process of {} exits: start it again, unless a supervisor does. The other \
                 nodes follow it by themselves.",
                recovery.node
            );
        }
        format!(
            "The process of {} still runs: stop it, and start it again. On Kubernetes it restarts \
             by itself: do not delete its pod. The other survivors follow it by themselves.",
            recovery.node
        )
    });
    Ok(Answer::Yes)
}

pub(crate) async fn drain(cluster: &Cluster, args: &DrainArgs) -> Result<Answer, Failure> {
    let node = &args.node;
    let path = path_of(node, "/drain");
    if args.cancel && !args.dry_run {
        let text = format!("{node} accepts data again");
        return done(cluster, Method::Delete, &path, NONE, &text).await;
    }
    let method = if args.cancel {
        Method::Delete
    } else {
        Method::Post
    };
    let preview = preview_drain(cluster, node, method).await?;
    if args.dry_run {
        cluster.show(&preview, describe);
        return Ok(Answer::Yes);
    }
    let cost = cost(&preview.read).unwrap_or_else(|| String::from("nothing is copied"));
    let end = if args.remove {
        ". It then leaves the cluster"
    } else {
        ""
    };
    warn_if_under_replicated(&preview.read);
    if !confirm(&format!("drain {node}: {cost}{end}."), args.yes)? {
        return Ok(Answer::No);
    }
    let target = if args.remove {
        format!("{path}?leave=true")
    } else {
        path
    };
    let text = format!("{node} is draining");
    done(cluster, Method::Post, &target, NONE, &text).await?;
    if args.wait {
        if args.remove {
            cluster.add_fallbacks_for(node).await?;
        }
        wait_until_empty(cluster, node, args.remove).await?;
        tell(if args.remove {
            format!("{node} has left the cluster")
        } else {
            format!(
                "{node} is empty. Stop its process permanently, then run:  clusterkit remove {}",
                clusterkit_base::input::shell_word(node)
            )
        });
    }
    Ok(Answer::Yes)
}

async fn wait_until_empty(cluster: &Cluster, node: &str, leaves: bool) -> Result<(), Failure> {
    let operation = format!("{}-{node}", if leaves { "leave" } else { "drain" });
    cluster
        .wait_while(async || {
            let found = cluster
                .get::<NodeDetailDocument>(&path_of(node, ""))
                .await?;
            let held = found.read.primaries + found.read.replicas;
            if found.read.node.drain == Drain::No {
                return Err(Failure::Refused(format!(
                    "the drain of {node} was cancelled"
                )));
            }
            if held == 0 && !leaves {
                // The node cannot be removed before the operation has ended. The wait ends when the
                // request for the operation returns 404.
                let path = format!("/v1/operations/{}", escape(&operation));
                let found = cluster.get::<OperationDocument>(&path).await?.read;
                return Ok(Some(format!(
                    "{node} is deleting its replicas{}",
                    reason(&found)
                )));
            }
            let left = counted(held, "partition");
            let slowest = slowest(cluster, &operation).await;
            Ok(Some(format!("{left} left on {node}{slowest}")))
        })
        .await
}

pub(crate) async fn remove(cluster: &Cluster, args: &RemoveArgs) -> Result<Answer, Failure> {
    let node = &args.node;
    let mut path = path_of(node, "/remove");
    if args.force {
        let found: Document<NodeDetailDocument> = cluster.get(&path_of(node, "")).await?;
        let held = found.read.primaries + found.read.replicas;
        let question = format!(
            "remove {node} with its {held} replicas: data that only this node has is lost."
        );
        if !confirm(&question, args.yes)? {
            return Ok(Answer::No);
        }
        path.push_str("?force=true");
    }
    let text = format!("{node} is removed");
    done(cluster, Method::Post, &path, NONE, &text).await?;
    if cluster.has_token() {
        tell(
            "If its disk was stolen, the cluster's keys are compromised: clusterkit authority \
             rotate --distrust",
        );
    }
    Ok(Answer::Yes)
}

/// Reserves the stop of a node for `time`.
pub(crate) async fn reserve_stop(
    cluster: &Cluster,
    nodes: &[String],
    time: Duration,
    wait: bool,
) -> Result<Answer, Failure> {
    let [node] = nodes else {
        let count = nodes.len();
        return Err(Failure::Usage(format!(
            "--reserve takes one node, not {count}"
        )));
    };
    let path = path_of(node, "/restart-intent");
    let ms = time.as_millis();
    let target = format!("{path}?ttl_ms={ms}&reserve=true");
    let text = format!("yes: the stop of {node} is reserved for {}", human(time));
    let unsafe_because = format!("{}: ", ProblemCode::Unsafe);
    let risks = async || match done(cluster, Method::Post, &target, NONE, &text).await {
        Ok(_) => Ok(None),
        Err(Failure::Refused(text)) => match text.strip_prefix(&unsafe_because) {
            Some(risks) => Ok(Some(risks.to_owned())),
            None => Err(Failure::Refused(text)),
        },
        // A reservation is safe to retry after an unknown outcome.
        Err(Failure::Unknown(text)) => Err(Failure::Unreachable(text)),
        // `wait_while` would treat this as completion.
        Err(Failure::Missing(text)) => Err(Failure::Refused(text)),
        Err(failure) => Err(failure),
    };
    if wait {
        cluster.wait_while(risks).await?;
    } else if let Some(risks) = risks().await? {
        tell(format!("no: {}", escaped(&risks)));
        return Ok(Answer::No);
    }
    Ok(Answer::Yes)
}

pub(crate) async fn handover(cluster: &Cluster, args: &HandoverArgs) -> Result<Answer, Failure> {
    let node = &args.node;
    let path = path_of(node, "/handover");
    if args.back {
        let text = format!("{node} may be primary again");
        return done(cluster, Method::Delete, &path, NONE, &text).await;
    }
    let target = match args.restart {
        Some(time) => {
            let ms = time.as_millis();
            format!("{}?ttl_ms={ms}&", path_of(node, "/restart-intent"))
        }
        None => format!("{path}?"),
    };
    if args.dry_run {
        let target = format!("{target}dry_run=true");
        let preview = cluster.change(Method::Post, &target, NONE).await?;
        cluster.show(&preview, describe);
        return Ok(Answer::Yes);
    }
    let text = match args.restart {
        Some(time) => format!(
            "{node} is handing over its primaries. Restart it within {}",
            human(time)
        ),
        None => format!("{node} is handing over its primaries"),
    };
    done(cluster, Method::Post, &target, NONE, &text).await?;
    if args.wait {
        let kind = args.restart.map_or("handover", |_| "restart");
        let operation = format!("{kind}-{node}");
        cluster
            .wait_while(async || {
                let found = cluster
                    .get::<NodeDetailDocument>(&path_of(node, ""))
                    .await?;
                let left = found.read.primaries;
                if left > 0 && found.read.intent.is_none() {
                    return Err(Failure::Refused(format!(
                        "the handover of {node} was cancelled"
                    )));
                }
                if left == 0 {
                    return Ok(None);
                }
                let left = counted(left, "partition");
                let slowest = slowest(cluster, &operation).await;
                Ok(Some(format!("{node} is still primary of {left}{slowest}")))
            })
            .await?;
        tell(format_args!("{node} has no primaries left"));
    }
    Ok(Answer::Yes)
}

pub(crate) async fn pause(
    cluster: &Cluster,
    work: &str,
    reason: String,
) -> Result<Answer, Failure> {
    let body = PauseRequest { reason };
    let path = format!("/v1/pauses/{work}");
    let text = format!("{work} is paused");
    done(cluster, Method::Put, &path, Some(&body), &text).await?;
    // The pause is in effect even if this request fails.
    let held = preview_resume(cluster, work).await.ok();
    if let Some(cost) = held.and_then(|preview| cost(&preview.read)) {
        tell(format_args!("It holds back: {cost}"));
    }
    Ok(Answer::Yes)
}

pub(crate) async fn acknowledge(cluster: &Cluster) -> Result<Answer, Failure> {
    let text = "the alarms about lost data and diverged replicas are acknowledged";
    done(cluster, Method::Post, "/v1/acknowledge", NONE, text).await?;
    Ok(Answer::Yes)
}

pub(crate) async fn reset_time(cluster: &Cluster) -> Result<Answer, Failure> {
    let text = "partitions with timestamps in the future return to the present";
    done(cluster, Method::Post, "/v1/reset-time", NONE, text).await?;
    Ok(Answer::Yes)
}

pub(crate) async fn resume(
    cluster: &Cluster,
    work: &str,
    dry_run: bool,
) -> Result<Answer, Failure> {
    let path = format!("/v1/pauses/{work}");
    if dry_run {
        let preview = preview_resume(cluster, work).await?;
        cluster.show(&preview, describe);
        return Ok(Answer::Yes);
    }
    done(
        cluster,
        Method::Delete,
        &path,
        NONE,
        &format!("{work} is resumed"),
    )
    .await
}
