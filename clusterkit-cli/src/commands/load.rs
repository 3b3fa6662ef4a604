//! The commands about load: `load` shows it, `balance` sets the balancer, and `move` moves one
//! partition.

use std::fmt::Write as _;
use std::time::Duration;

use clusterkit_base::input::escaped;
use clusterkit_client::PartitionId;
use clusterkit_http::Method;
use clusterkit_http::api::load::{
    BalancingRequest, LoadDocument, LoadPlanDocument, StepDocument, TrafficDocument,
};
use clusterkit_http::api::v1::ChangedDocument;
use clusterkit_http::query::escape;
use console::Term;
use serde::Deserialize;
use tokio::time::sleep;

use crate::args::common::Format;
use crate::args::load::{BalanceArgs, LoadArgs, MoveArgs};
use crate::cluster::{Cluster, Document};
use crate::commands::change::{NONE, wait_for_plan};
use crate::commands::inspect::{fitted, topology};
use crate::failure::{Answer, Failure};
use crate::output::{is_closed, say, say_json, table, tell, warn};
use crate::times::local;

/// How often `--watch` polls.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The number of balancing steps that are shown below the table of nodes.
const STEPS_SHOWN: usize = 5;

const BALANCING: &str = "/v1/load/balancing";

/// The settings of the balancer. The mode and the measure are strings, because a later release of
/// the node may add values.
#[derive(Deserialize)]
struct Settings {
    mode: String,
    measure: String,
    threshold_percent: u32,
}

pub(crate) async fn load(cluster: &Cluster, args: &LoadArgs) -> Result<Answer, Failure> {
    let term = Term::stdout();
    let redraws = args.watch && term.is_term() && cluster.format != Format::Json;
    let mut shown = None;
    let mut lines = 0;
    loop {
        let (text, json) = match (look(cluster, args).await, &shown) {
            (Ok(found), _) => found,
            (Err(failure), None) => return Err(failure),
            (Err(failure), Some(before)) => {
                if *before != failure.to_string() {
                    warn(&failure);
                }
                shown = Some(failure.to_string());
                lines = 0;
                sleep(WATCH_INTERVAL).await;
                continue;
            }
        };
        if redraws {
            // A terminal that cannot clear lines shows the frames one below the other.
            let _ = term.clear_last_lines(lines);
            let (rows, columns) = term.size();
            let frame = fitted(&text, rows, columns);
            lines = frame.lines().count();
            say(frame);
        } else if shown.as_ref() != Some(&text) {
            match cluster.format {
                Format::Json => say_json(&json),
                Format::Table | Format::Wide => say(&text),
            }
        }
        if !args.watch || is_closed() {
            return Ok(Answer::Yes);
        }
        shown = Some(text);
        sleep(WATCH_INTERVAL).await;
    }
}

/// Returns what `args` ask for, as text and as the node's JSON.
async fn look(cluster: &Cluster, args: &LoadArgs) -> Result<(String, String), Failure> {
    fn both<T>(found: &Document<T>, write: fn(&T) -> String) -> (String, String) {
        let json = String::from_utf8_lossy(found.response.body());
        (write(&found.read), json.into_owned())
    }
    if args.plan {
        return Ok(both(&cluster.get("/v1/load/plan").await?, plan));
    }
    let (path, write): (_, fn(&LoadDocument) -> String) = match () {
        () if args.keys => ("/v1/load/keys", keys),
        () if args.partitions => ("/v1/load", partitions),
        () => ("/v1/load", nodes),
    };
    Ok(both(
        &cluster.get(&format!("{path}?limit={}", args.limit)).await?,
        write,
    ))
}

fn or_dash<T>(value: Option<T>, write: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| String::from("-"), write)
}

fn rate(per_second: f64) -> String {
    let digits = usize::from(per_second > 0.0 && per_second < 10.0);
    format!("{per_second:.digits$}")
}

fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

fn latency(millis: f64) -> String {
    match millis {
        1_000.0.. => format!("{:.1} s", millis / 1_000.0),
        10.0.. => format!("{millis:.0} ms"),
        _ => format!("{millis:.2} ms"),
    }
}

fn bytes(count: u64) -> String {
    indicatif::BinaryBytes(count).to_string()
}

const TRAFFIC: [&str; 4] = ["REQUESTS/S#", "ERRORS/S#", "UNITS/S#", "BUSY#"];

fn traffic(traffic: Option<TrafficDocument>) -> [String; 4] {
    [
        or_dash(traffic, |traffic| rate(traffic.requests_per_s)),
        or_dash(traffic, |traffic| rate(traffic.errors_per_s)),
        or_dash(traffic, |traffic| rate(traffic.units_per_s)),
        or_dash(traffic, |traffic| percent(traffic.busy)),
    ]
}

fn nodes(load: &LoadDocument) -> String {
    let heads = [
        &["NODE", "LOAD#", "PRIMARIES#"][..],
        &TRAFFIC,
        &["P50#", "P99#", "STORED#", "NOTE"],
    ];
    let rows = load.nodes.iter().map(|node| {
        let mut row = vec![
            node.node.clone(),
            format!("{:.2}", node.load),
            node.primaries.to_string(),
        ];
        row.extend(traffic(node.traffic));
        row.push(or_dash(
            node.traffic.and_then(|traffic| traffic.p50_ms),
            latency,
        ));
        row.push(or_dash(
            node.traffic.and_then(|traffic| traffic.p99_ms),
            latency,
        ));
        row.push(or_dash(node.stored_bytes, bytes));
        let hot = node
            .cause
            .as_ref()
            .map(|cause| format!("hot: {}", cause.code));
        let full = node.nearly_full.then(|| String::from("nearly full"));
        row.push(Vec::from_iter(hot.into_iter().chain(full)).join(", "));
        row
    });
    let balancing = load.balancing;
    let interval = Duration::from_millis(load.interval_ms);
    let mut shown = format!(
        "{}\n{}\nbalancing: {}, by {}; a sample every {interval:?}; LOAD is that of a node's \
         present primaries",
        escaped(&load.text),
        table(&heads.concat(), rows),
        balancing.mode,
        balancing.measure,
    );
    for step in load.steps.iter().take(STEPS_SHOWN).rev() {
        let at = step.at.as_deref().map(local).unwrap_or_default();
        let _ = write!(shown, "\n{at}  {}", escaped(&step.text));
    }
    shown
}

fn partitions(load: &LoadDocument) -> String {
    let heads = [
        &["PARTITION#", "PRIMARY", "SHARE#"][..],
        &TRAFFIC,
        &["STORED#"],
    ];
    let rows = load.partitions.iter().map(|partition| {
        let primary = or_dash(partition.primary.clone(), String::from);
        let mut row = vec![
            partition.partition.to_string(),
            primary,
            percent(partition.share),
        ];
        row.extend(traffic(Some(partition.traffic)));
        row.push(or_dash(partition.stored_bytes, bytes));
        row
    });
    table(&heads.concat(), rows)
}

fn keys(load: &LoadDocument) -> String {
    if load.keys.is_empty() {
        return String::from("No key is hot.");
    }
    let rows = load.keys.iter().map(|hot_key| {
        let key = hot_key
            .name
            .clone()
            .unwrap_or_else(|| format!("#{}", hot_key.id));
        vec![
            key,
            percent(hot_key.share),
            hot_key.partition.to_string(),
            hot_key.node.clone(),
        ]
    });
    let mut shown = table(&["KEY", "SHARE#", "PARTITION#", "NODE"], rows);
    if load.keys.iter().all(|key| key.name.is_none()) {
        shown += "\nNodes show the names of keys only with CLUSTERKIT_HOT_KEY_NAMES=true.";
    }
    shown
}

fn plan(plan: &LoadPlanDocument) -> String {
    let text = |step: &StepDocument| escaped(&step.text);
    let mut lines: Vec<String> = plan.steps.iter().map(text).collect();
    if plan.steps.is_empty() {
        lines.push(String::from("Nothing would move."));
    }
    if plan.steps.iter().any(|step| step.copies) {
        let size = plan
            .bytes
            .map_or_else(|| String::from("an unknown size"), bytes);
        lines.push(format!("To copy: {size}."));
    }
    lines.extend(
        plan.waits
            .iter()
            .map(|wait| format!("The balancer waits: {}.", escaped(&wait.text))),
    );
    let rows = plan.nodes.iter().map(|node| {
        let cause = node.cause.as_ref().map(|cause| cause.text.clone());
        let [before, after] = [node.before, node.after].map(|load| format!("{load:.2}"));
        vec![node.node.clone(), before, after, cause.unwrap_or_default()]
    });
    lines.push(table(
        &["NODE", "LOAD#", "AFTER#", "STAYS HOT BECAUSE"],
        rows,
    ));
    lines.join("\n")
}

pub(crate) async fn balance(cluster: &Cluster, args: BalanceArgs) -> Result<Answer, Failure> {
    let mut change = BalancingRequest::default();
    change.mode = args.mode;
    change.measure = args.by;
    change.threshold_percent = args.threshold;
    if change != BalancingRequest::default() {
        let changing = cluster.change::<ChangedDocument>(Method::Post, BALANCING, Some(&change));
        changing.await?;
    }
    cluster.show(&cluster.get::<Settings>(BALANCING).await?, |settings| {
        escaped(&format!(
            "balancing: {}, by {}; a node is hot {} % above its share",
            settings.mode, settings.measure, settings.threshold_percent
        ))
    });
    Ok(Answer::Yes)
}

pub(crate) async fn move_partition(cluster: &Cluster, args: &MoveArgs) -> Result<Answer, Failure> {
    let partition = args.partition;
    let to = escape(&args.to);
    let dry_run = args.dry_run;
    let from = args
        .from
        .as_ref()
        .map(|node| format!("&from={}", escape(node)));
    let from = from.unwrap_or_default();
    let path = format!("/v1/move?partition={partition}&to={to}&dry_run={dry_run}{from}");
    let done: Document<LoadPlanDocument> = cluster.change(Method::Post, &path, NONE).await?;
    cluster.show(&done, |move_plan| match move_plan.steps.first() {
        None => escaped(&format!("Partition {partition} is on {} already.", args.to)),
        Some(_) if dry_run => plan(move_plan) + "\nNothing has changed: this is a preview.",
        Some(step) => {
            escaped(&step.text)
                + "\nIt stays there for an hour, unless a failure or a drain moves it."
        }
    });
    if let Some(plan) = done.read.plan.filter(|_| args.wait) {
        wait_for_plan(cluster, plan).await?;
        check_moved(cluster, args).await?;
    }
    Ok(Answer::Yes)
}

/// Checks that the partition has really moved. A plan also ends when a failure has replaced it with
/// another plan.
async fn check_moved(cluster: &Cluster, args: &MoveArgs) -> Result<(), Failure> {
    let topology = topology(cluster).await?.1;
    let partition = PartitionId(args.partition);
    let members = Vec::from_iter(topology.members(partition).map(|member| member.id.as_str()));
    let has_moved = match args.from {
        Some(_) => members.contains(&args.to.as_str()),
        None => (topology.primary(partition)).is_some_and(|primary| primary.id == *args.to),
    };
    let place = escaped(&format!(
        "partition {partition} is on {}",
        members.join(", ")
    ));
    if !has_moved {
        let advice = "`clusterkit events` shows what has happened";
        return Err(Failure::Refused(format!(
            "the move was abandoned, {place}: {advice}"
        )));
    }
    tell(place);
    Ok(())
}
