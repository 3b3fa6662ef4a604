//! The read-only commands.

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;

use clusterkit_base::clock::Stopwatch;
use clusterkit_base::input::{clean, escaped, text_file};
use clusterkit_client::{Node, Topology};
use clusterkit_core::text::canonical_name;
use clusterkit_http::Method;
use clusterkit_http::api::v1::{
    ExplainDocument, FindingDocument, LocateDocument, MayStopDocument, NodeDetailDocument,
    NodeListDocument, OperationDocument, OperationsDocument, PausesDocument, PlansDocument,
    StatusDocument,
};
use clusterkit_http::api::{TopologyDocument, counted, rfc3339};
use clusterkit_http::query::{escape, escape_bytes};
use console::{Term, style};
use data_encoding::HEXLOWER_PERMISSIVE;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::args::common::Format;
use crate::args::{
    ExplainArgs, LocateArgs, NodesArgs, OperationsArgs, OperationsCommand, PartitionsArgs,
    StatusArgs,
};
use crate::bounded;
use crate::cluster::{Cluster, Document};
use crate::commands::change::{NONE, done, first_reason};
use crate::failure::{Answer, Failure};
use crate::output::{escaped_lines, is_closed, say, say_json, table};
use crate::times::{POLL, human, local, since, stamp};
use crate::workload;

pub(crate) async fn status(cluster: &Cluster, args: &StatusArgs) -> Result<Answer, Failure> {
    let fetch = async || cluster.get::<StatusDocument>("/v1/status").await;
    let found = match &args.wait {
        None => match fetch().await {
            Ok(found) => found,
            Err(failure) => {
                workload::advise(None).await;
                return Err(failure);
            }
        },
        Some(wanted) => {
            let lasting = args.lasting.unwrap_or_default();
            let has_it: Cell<Option<Stopwatch>> = Cell::new(None);
            // A failed request also restarts the `--for` timer.
            let reason = RefCell::new(String::new());
            let fetch = async || {
                let found = fetch().await.inspect_err(|_| has_it.set(None))?;
                if found.read.state != *wanted {
                    reason.replace(first_reason(cluster).await);
                }
                Ok(found)
            };
            let left = |status: &StatusDocument| {
                let since = has_it.get().unwrap_or_else(Stopwatch::start);
                let is_so = status.state == *wanted;
                has_it.set(is_so.then_some(since));
                let is_over = is_so && since.elapsed() >= lasting;
                let reason = reason.borrow();
                if !is_over {
                    Some(format!(
                        "{}: {}{reason}",
                        status.state,
                        escaped(&status.text)
                    ))
                } else {
                    None
                }
            };
            cluster.wait_until(fetch, left).await?
        }
    };
    cluster.show(&found, |status| {
        describe(status, cluster.format == Format::Wide)
    });
    workload::advise(Some((cluster, &found.read))).await;
    let is_fine = matches!(found.read.state.as_str(), "healthy" | "moving");
    Ok(Answer::is(is_fine || args.wait.is_some()))
}

/// Returns the cluster status in one line.
pub(crate) fn headline(status: &StatusDocument) -> String {
    let state = match status.state.as_str() {
        "healthy" => style("healthy").bold(),
        "moving" => style("moving").magenta().bold(),
        "degraded" => style("degraded").yellow().bold(),
        other => style(other).red().bold(),
    };
    let since = status.since.as_ref().map(|at| {
        let ago = since(at).map(human).unwrap_or_default();
        format!(" since {} ({ago})", local(at))
    });
    format!(
        "{state}{}: {}",
        since.unwrap_or_default(),
        escaped(&status.text)
    )
}

/// Returns the cluster status with the figures behind it, and one line for each further problem.
/// With `is_wide`, each finding gets a line.
fn describe(status: &StatusDocument, is_wide: bool) -> String {
    let mut text = headline(status);
    let mut findings = status.findings.iter();
    if status.state != "healthy"
        && let Some(worst) = findings.next()
    {
        text += &format!(" [{}]", escaped(&worst.code));
    }
    let mut line = |name: &str, value: String| {
        // Writing to a string cannot fail.
        let _ = write!(text, "\n  {name:<11} {}", escaped(&value));
    };
    let partitions = status.partitions;
    let served = partitions.total - partitions.unserved - partitions.read_only;
    let read_only = match partitions.read_only {
        0 => String::new(),
        count => format!(", {count} read-only"),
    };
    let short = match partitions.short {
        0 => String::from("all replicas are in sync"),
        short => format!("{short} under-replicated"),
    };
    // Without a quorum, this node's view may be stale.
    let known = if status.quorum.ok { "" } else { "last known: " };
    line(
        "partitions",
        format!(
            "{known}{served} of {} served{read_only}; {short}",
            partitions.total
        ),
    );
    let nodes = status.nodes;
    let zones = match nodes.zones {
        0 | 1 => String::new(),
        zones => format!(", {zones} zones"),
    };
    line(
        "nodes",
        format!("{known}{} of {} up{zones}", nodes.up, nodes.total),
    );
    for (node, reasons) in &status.departures {
        line(
            "departure",
            format!("{known}{node}: {}", reasons.join(", ")),
        );
    }
    let leader = status.leader.as_deref().unwrap_or("none known");
    let voters = match status.quorum.voters.len() {
        _ if !status.control_plane.is_raft() => String::new(),
        voters => format!(", {} of {} up", status.quorum.up, counted(voters, "voter")),
    };
    let standbys = match status.quorum.standbys.len() {
        0 => String::new(),
        standbys => format!(", {}", counted(standbys, "standby")),
    };
    line(
        &escaped(&status.control_plane.name).to_string(),
        format!("{known}leader {leader}{voters}{standbys}"),
    );
    let spare = match status.may_fail.nodes {
        0 => String::from("no node"),
        some => format!("any {}", counted(some, "node")),
    };
    let limit = &status.may_fail.limited_by;
    line("may fail", format!("{spare} (limited by {limit})"));
    if let Some(next) = &status.next {
        line("next", next.clone());
    }
    let is_blocker = |finding: &FindingDocument| {
        finding.part_of.is_none() && !matches!(&*finding.severity, "info" | "moving")
    };
    for finding in findings.filter(|finding| is_wide || is_blocker(finding)) {
        line(&escaped(&finding.severity), finding_line(finding));
    }
    text
}

fn finding_line(finding: &FindingDocument) -> String {
    let age = finding.since.as_deref().and_then(since);
    let age = age.map(|age| format!(", for {}", human(age)));
    let advice = finding.advice.as_ref().map(|advice| format!("; {advice}"));
    let cause = finding
        .part_of
        .as_ref()
        .map(|code| format!(", part of {code}"));
    let [age, advice, part_of] = [age, advice, cause].map(Option::unwrap_or_default);
    format!("{}{age}{advice} [{}{part_of}]", finding.cause, finding.code)
}

pub(crate) async fn ready(cluster: &Cluster, wait: bool, synced: bool) -> Result<Answer, Failure> {
    let path = if synced {
        "/v1/ready?synced=true"
    } else {
        "/v1/ready"
    };
    let fetch = async || cluster.ready(path).await;
    let found = if wait {
        cluster
            .wait_until(fetch, |readiness| readiness.message.as_deref().map(escaped))
            .await?
    } else {
        fetch().await?
    };
    cluster.show(&found, |readiness| match &readiness.message {
        Some(reason) => format!("not ready: {}", escaped(reason)),
        None => String::from("ready"),
    });
    Ok(Answer::is(found.read.ready))
}

pub(crate) async fn watch(cluster: &Cluster) -> Result<Answer, Failure> {
    let term = Term::stdout();
    let redraws = term.is_term() && cluster.format != Format::Json;
    let mut told = String::new();
    let mut lines = 0;
    loop {
        let status = cluster.get::<StatusDocument>("/v1/status").await;
        if told.is_empty() && lines == 0 && status.is_err() {
            // The first request failed.
            return status.map(|_| Answer::Yes);
        }
        let shown = match &status {
            Ok(status) if redraws => {
                let mut shown = describe(&status.read, false);
                for part in [nodes_now(cluster).await, operations_now(cluster).await] {
                    shown.push_str("\n\n");
                    shown.push_str(&part.unwrap_or_else(|failure| failure.to_string()));
                }
                shown
            }
            Ok(status) => headline(&status.read),
            Err(failure) => failure.to_string(),
        };
        if redraws {
            // A terminal that cannot clear lines shows the frames one below the other.
            let _ = term.clear_last_lines(lines);
            let (rows, columns) = term.size();
            let shown = fitted(&shown, rows, columns);
            lines = shown.lines().count();
            say(&shown);
        } else {
            // The age of a state does not count as a change.
            let key = match &status {
                Ok(polled) => format!("{}{}", polled.read.state, polled.read.text),
                Err(_) => shown.clone(),
            };
            if key != told {
                match &status {
                    Ok(polled) if cluster.format == Format::Json => cluster.show(polled, headline),
                    _ => say(format_args!("{}  {shown}", local(&stamp()))),
                }
                told = key;
            }
        }
        if is_closed() {
            return Ok(Answer::Yes);
        }
        sleep(POLL * 2).await;
    }
}

/// Crops `text` to the terminal's size, leaving the last row free.
pub(crate) fn fitted(text: &str, rows: u16, columns: u16) -> String {
    let lines = text.lines().take(usize::from(rows).saturating_sub(1));
    let cut = lines.map(|line| console::truncate_str(line, columns.into(), "…"));
    cut.collect::<Vec<_>>().join("\n")
}

async fn nodes_now(cluster: &Cluster) -> Result<String, Failure> {
    let found: Document<NodeListDocument> = cluster.get("/v1/nodes").await?;
    Ok(nodes_table(found.read.nodes.iter(), false))
}

async fn operations_now(cluster: &Cluster) -> Result<String, Failure> {
    let found: Document<OperationsDocument> = cluster.get("/v1/operations?limit=10").await?;
    Ok(if found.read.operations.is_empty() {
        String::from("No operation is running.")
    } else {
        operations_table(found.read.operations.iter(), false)
    })
}

pub(crate) async fn nodes(cluster: &Cluster, args: &NodesArgs) -> Result<Answer, Failure> {
    let mut found: Document<NodeListDocument> = cluster.get("/v1/nodes").await?;
    if cluster.format == Format::Wide {
        // Only the node itself knows its version and its applied index.
        let requests = found
            .read
            .nodes
            .iter()
            .map(|entry| cluster.node_detail(&entry.node));
        let details = join_all(requests).await;
        for (node, detail) in found.read.nodes.iter_mut().zip(details) {
            if let Some(detail) = detail {
                node.version = detail.version;
                node.applied = detail.applied;
            }
        }
    }
    cluster.show(&found, |document| {
        let listed = document.nodes.iter().filter(|detail| {
            let is = |wanted: &Option<String>, value: &str| {
                wanted
                    .as_ref()
                    .is_none_or(|wanted| wanted == canonical_name(value))
            };
            is(&args.zone, &detail.node.zone) && is(&args.status, detail.node.status.as_str())
        });
        nodes_table(listed, cluster.format == Format::Wide)
    });
    Ok(Answer::Yes)
}

fn nodes_table<'a>(nodes: impl Iterator<Item = &'a NodeDetailDocument>, is_wide: bool) -> String {
    let mut heads = vec![
        "NODE",
        "ZONE",
        "WEIGHT#",
        "STATUS",
        "RAFT",
        "PRIMARY#",
        "REPLICAS#",
        "SHARE#",
        "SINCE",
    ];
    if is_wide {
        heads.extend([
            "ADDRESS", "SERVICES", "VERSION", "APPLIED#", "LEVEL#", "NOTES",
        ]);
    }
    let rows = nodes.map(|detail| {
        let node = &detail.node;
        let mut row = vec![
            node.id.to_string(),
            node.zone.clone(),
            node.weight.to_string(),
            String::from(node.status.as_str()),
            detail.log.clone(),
            detail.primaries.to_string(),
            (detail.primaries + detail.replicas).to_string(),
            match (detail.share_floor, detail.share_ceil) {
                (floor, ceil) if floor == ceil => ceil.to_string(),
                (floor, ceil) => format!("{floor}-{ceil}"),
            },
            local(&rfc3339(node.status_since)),
        ];
        if is_wide {
            let services = node
                .services
                .iter()
                .map(|(name, at)| format!("{name}={at}"));
            let unhealthy = detail
                .unhealthy
                .as_ref()
                .map(|report| format!("{}: {}", report.health, report.reason));
            let intent = detail
                .intent
                .as_ref()
                .map(|announcement| format!("{} announced", announcement.intent));
            let behind = if detail.behind > 0 {
                Some(format!("{} replicas behind", detail.behind))
            } else {
                None
            };
            let notes = [unhealthy, intent, behind].into_iter().flatten();
            row.extend([
                node.address.clone(),
                services.collect::<Vec<_>>().join(" "),
                detail.version.clone().unwrap_or_default(),
                detail.applied.map_or_default(|index| index.to_string()),
                node.feature_level.to_string(),
                notes.collect::<Vec<_>>().join("; "),
            ]);
        }
        row
    });
    table(&heads, rows)
}

pub(crate) async fn topology(
    cluster: &Cluster,
) -> Result<(Document<TopologyDocument>, Topology), Failure> {
    let found: Document<TopologyDocument> = cluster.get("/v1/topology").await?;
    let topology = found.read.to_topology();
    let topology = topology.map_err(|error| Failure::Refused(error.to_string()))?;
    Ok((found, topology))
}

pub(crate) async fn partitions(
    cluster: &Cluster,
    args: &PartitionsArgs,
) -> Result<Answer, Failure> {
    let (document, topology) = topology(cluster).await?;
    if let Some(node) = &args.node
        && topology.node(node).is_none()
    {
        return Err(Failure::Refused(format!("no member is called `{node}`")));
    }
    // As in `/v1/status`: the replicas of an evicted node still count as missing.
    let is_missed = |node: &Node| {
        let mut all = topology.partitions();
        node.evicted
            && all.any(|id| {
                topology
                    .members(id)
                    .any(|member| member.raft_id == node.raft_id)
            })
    };
    let nodes = topology.nodes().iter();
    let takers = nodes.filter(|node| node.takes_data() || is_missed(node));
    let wanted = takers.count().min(topology.replication_factor() as usize);
    let mut rows = Vec::new();
    for partition in topology.partitions() {
        let holders = LocateDocument::new(&topology, partition).holders;
        let is_up = |id: &str| {
            let node = topology.node(id);
            node.is_some_and(|node| node.status.as_str() != "down")
        };
        let complete = holders.iter().filter(|holder| {
            matches!(holder.role.as_str(), "primary" | "replica") && is_up(holder.node.as_str())
        });
        let complete = complete.count();
        let joins = holders.iter().any(|holder| holder.role == "joining");
        let is_of = |id: &String| holders.iter().any(|holder| holder.node.as_str() == id);
        if args.short && complete >= wanted
            || args.moving && !joins
            || !args.node.as_ref().is_none_or(is_of)
        {
            continue;
        }
        let mut notes = Vec::new();
        let mut primary = String::from("none");
        let mut others = Vec::new();
        for holder in &holders {
            let name = holder.node.to_string();
            match holder.role.as_str() {
                "primary" => primary = name,
                "joining" => notes.push(format!("copying to {name}")),
                role => {
                    if !is_up(&name) {
                        notes.push(format!("{name} is down"));
                    } else if role == "behind" {
                        notes.push(format!("{name} is behind"));
                    }
                    others.push(name);
                }
            }
        }
        rows.push(vec![
            partition.to_string(),
            primary,
            others.join(", "),
            format!("{complete} of {wanted}"),
            notes.join("; "),
        ]);
    }
    let is_clean = !args.short || rows.is_empty();
    let heads = ["PARTITION#", "PRIMARY", "REPLICAS", "IN SYNC", "NOTES"];
    cluster.show(&document, |_| {
        if rows.is_empty() {
            String::from("No matching partitions.")
        } else {
            table(&heads, rows)
        }
    });
    Ok(Answer::is(is_clean))
}

/// The longest list of keys that `locate --stdin` reads.
const KEYS_MAX_BYTES: usize = 256 << 20;

pub(crate) async fn locate(cluster: &Cluster, args: &LocateArgs) -> Result<Answer, Failure> {
    let read = |text: &str| {
        if args.hex {
            HEXLOWER_PERMISSIVE
                .decode(clean(text).as_bytes())
                .map_err(|_| {
                    Failure::Usage(format!(
                        "the key is `{text}`, must be pairs of hexadecimal digits"
                    ))
                })
        } else {
            Ok(text.as_bytes().to_vec())
        }
    };
    let path = |key: &[u8]| format!("/v1/locate?key={}", escape_bytes(key));
    let Some(key) = &args.key else {
        let (_, topology) = topology(cluster).await?;
        let keys = bounded::read(std::io::stdin(), KEYS_MAX_BYTES)
            .map_err(|error| Failure::Refused(format!("cannot read the keys: {error}")))?;
        let keys = text_file(&keys)
            .map_err(|limit| Failure::Usage(format!("standard input must be {limit}")))?;
        for line in keys.lines().take_while(|_| !is_closed()) {
            let key = read(line)?;
            // With a custom hash, a node must be asked, because only the nodes have the hash
            // function.
            let found = if topology.can_locate() {
                LocateDocument::new(&topology, topology.partition(&key))
            } else {
                cluster.get(&path(&key)).await?.read
            };
            let partition = found.partition;
            if cluster.format == Format::Json {
                let found = serde_json::to_string(&found);
                say_json(found.map_err(|error| Failure::Refused(error.to_string()))?);
                continue;
            }
            let holders = found.holders.iter().map(|holder| holder.node.to_string());
            let holders: Vec<String> = holders.collect();
            say(format!(
                "{}\t{partition}\t{}",
                escaped(line),
                holders.join(",")
            ));
        }
        return Ok(Answer::Yes);
    };
    let found: Document<LocateDocument> = cluster.get(&path(&read(key)?)).await?;
    cluster.show(&found, |location| {
        let rows = location.holders.iter().map(|holder| {
            let services = holder.services.iter();
            let services = services.map(|(name, at)| format!("{name}={at}"));
            let services: Vec<_> = services.collect();
            vec![
                format!("  {}", holder.node),
                holder.role.clone(),
                holder.address.clone(),
                services.join(" "),
            ]
        });
        let rows = table(&["  NODE", "ROLE", "ADDRESS", "SERVICES"], rows);
        format!(
            "{} is in partition {} (epoch {})\n{rows}",
            escaped(key),
            location.partition,
            location.epoch
        )
    });
    Ok(Answer::Yes)
}

pub(crate) async fn explain(cluster: &Cluster, args: &ExplainArgs) -> Result<Answer, Failure> {
    if args.history {
        let found: Document<PlansDocument> = cluster.get("/v1/plans").await?;
        cluster.show(&found, |history| {
            let rows = history.plans.iter().map(|plan| {
                let by = plan.trigger_node.as_ref().map(ToString::to_string);
                let trigger = serde_json::json!(plan.trigger);
                vec![
                    local(&plan.at),
                    trigger.as_str().unwrap_or_default().replace('_', " "),
                    by.unwrap_or_default(),
                    plan.copies.to_string(),
                    plan.minimum.map_or_default(|minimum| minimum.to_string()),
                    plan.primary_changes.to_string(),
                ]
            });
            let heads = ["AT", "CAUSE", "NODE", "COPIES#", "MINIMUM#", "PRIMARIES#"];
            table(&heads, rows)
        });
        return Ok(Answer::Yes);
    }
    let of_key = args.key.as_ref().map(|key| format!("key={}", escape(key)));
    let of_partition = args
        .partition
        .map(|partition| format!("partition={partition}"));
    let of_node = args
        .node
        .as_ref()
        .map(|node| format!("node={}", escape(node)));
    let query = [of_key, of_partition, of_node].into_iter().flatten();
    let path = format!("/v1/explain?{}", query.collect::<Vec<_>>().join("&"));
    let found: Document<ExplainDocument> = cluster.get(&path).await?;
    cluster.show(&found, |explanation| escaped_lines(&explanation.text));
    Ok(Answer::Yes)
}

pub(crate) async fn operations(
    cluster: &Cluster,
    args: &OperationsArgs,
) -> Result<Answer, Failure> {
    if let Some(OperationsCommand::Cancel { id }) = &args.command {
        let path = format!("/v1/operations/{}", escape(id));
        let text = format!("{id} is cancelled");
        return done(cluster, Method::Delete, &path, NONE, &text).await;
    }
    let found: Document<OperationsDocument> = cluster.get("/v1/operations?limit=10000").await?;
    cluster.show(&found, |document| {
        let listed = document.operations.iter();
        let listed =
            listed.filter(|operation| !args.overdue || operation.state.as_str() == "overdue");
        let listed: Vec<_> = listed.collect();
        if listed.is_empty() {
            return String::from("No operation is running.");
        }
        let is_wide = cluster.format == Format::Wide || args.overdue;
        let mut shown = operations_table(listed.into_iter(), is_wide);
        if document.left_off > 0 {
            let _ = write!(shown, "\nand {} more", document.left_off);
        }
        shown
    });
    Ok(Answer::Yes)
}

/// Lists operations. Operations on single partitions are only counted, unless `is_wide` is set.
fn operations_table<'a>(
    operations: impl Iterator<Item = &'a OperationDocument>,
    is_wide: bool,
) -> String {
    let (listed, counted_only): (Vec<_>, Vec<_>) =
        operations.partition(|operation| is_wide || operation.partition.is_none());
    let rows = listed.iter().map(|operation| {
        let blocker = operation
            .blockers
            .first()
            .map(|blocker| blocker.text.clone());
        vec![
            operation.id.clone(),
            String::from(operation.state.as_str()),
            local(&operation.since),
            format!(
                "{} of {}",
                operation.progress.done, operation.progress.total
            ),
            blocker.unwrap_or_default(),
        ]
    });
    let mut shown = if listed.is_empty() {
        String::new()
    } else {
        table(&["ID", "STATE", "SINCE", "DONE", "WAITS FOR"], rows) + "\n"
    };
    if !counted_only.is_empty() {
        let count = counted(counted_only.len(), "partition");
        let _ = write!(shown, "{count} in progress (`--format wide` lists them)");
    }
    shown
}

pub(crate) async fn pauses(cluster: &Cluster) -> Result<Answer, Failure> {
    let found: Document<PausesDocument> = cluster.get("/v1/pauses").await?;
    // Ignore a failure, because the role `read` may not see the custom data that records this
    // pause. The status shows the pause too.
    let alarms = super::objects::alarm_pause(cluster)
        .await
        .unwrap_or_default();
    cluster.show(&found, |document| {
        if document.paused.is_empty() && alarms.is_none() {
            return String::from("Nothing is paused.");
        }
        let rows = document.paused.iter().map(|pause| {
            let held = pause.held.map(|held| match (held.copies, held.partitions) {
                (0, 0) => String::from("nothing"),
                (0, partitions) => counted(partitions, "primary change"),
                (1, _) => String::from("1 replica"),
                (copies, _) => format!("{copies} replicas"),
            });
            vec![
                pause.work.to_string(),
                local(&pause.since),
                held.unwrap_or_default(),
                pause.reason.clone(),
            ]
        });
        let alarms = alarms.map(|reason| {
            vec![
                String::from("alarms"),
                String::new(),
                String::from("their hooks"),
                reason,
            ]
        });
        table(
            &["WORK", "SINCE", "HOLDS BACK", "REASON"],
            rows.chain(alarms),
        )
    });
    Ok(Answer::Yes)
}

pub(crate) async fn may_stop(
    cluster: &Cluster,
    nodes: &[String],
    wait: bool,
) -> Result<Answer, Failure> {
    let nodes: Vec<_> = nodes.iter().map(|node| escape(node)).collect();
    let path = format!("/v1/may-stop?nodes={}", nodes.join(","));
    let risks = |verdict: &MayStopDocument| {
        let risks: Vec<_> = verdict
            .risks
            .iter()
            .map(|risk| escaped(&risk.text))
            .collect();
        risks.join("\n    ")
    };
    let fetch = async || cluster.get::<MayStopDocument>(&path).await;
    let left = |verdict: &MayStopDocument| (!verdict.may_stop).then(|| risks(verdict));
    let found = if wait {
        cluster.wait_until(fetch, left).await?
    } else {
        fetch().await?
    };
    cluster.show(&found, |verdict| {
        if verdict.may_stop {
            String::from("yes")
        } else {
            format!("no: {}", risks(verdict))
        }
    });
    Ok(Answer::is(found.read.may_stop))
}
