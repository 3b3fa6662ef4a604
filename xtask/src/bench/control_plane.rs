//! `cargo xtask bench control-plane`: compares etcd with embedded Raft and gRPC between nodes with the default
//! transport, and measures the load of an idle cluster on etcd.
//!
//! Each measurement has a new cluster, and only one cluster runs at a time. The variants take turns, in an order that
//! rotates with each round, so that a change in the load of the machine affects all of them. The exception is
//! [`side_by_side`].

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::{Map, Value, json};
use tokio::task::block_in_place;

use super::failover::{self, Subject, load};
use super::figures::median;
use super::measured::Measured;
use super::usage::cores_during;
use super::writes::record_writes;
use crate::clock::{Stopwatch, human};
use crate::harness::{Cluster, ControlPlane, Etcd, NodeArgs, PeerTransport};
use crate::{runtime, ui};

/// The baseline, then the variants that are compared with it.
const VARIANTS: [(ControlPlane, PeerTransport); 3] = [
    (ControlPlane::Raft, PeerTransport::Http),
    (ControlPlane::Etcd, PeerTransport::Http),
    (ControlPlane::Raft, PeerTransport::Grpc),
];

/// The name in JSON and the name for humans of each figure of a [`Round`].
const FIGURES: [(&str, &str); 4] = [
    ("leader_failover_ms", "failover of the leader, ms"),
    ("follower_failover_ms", "failover of a follower, ms"),
    ("writes_per_s", "writes per second"),
    ("cpu_us_per_write", "CPU per write, with etcd's, us"),
];

/// The figures of one variant in one round.
type Round = [f64; FIGURES.len()];

const WRITERS: u16 = 64;
/// Time for which writes open connections and create their keys before they are counted.
const WARM_UP: Duration = Duration::from_secs(1);
/// The number and the length of the turns that each cluster has in [`side_by_side`].
const TURNS: usize = 60;
const TURN: Duration = Duration::from_millis(500);
/// Time without a new revision after which a new cluster counts as idle.
const QUIET: Duration = Duration::from_secs(3);
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Options of `cargo xtask bench control-plane`.
#[derive(Args)]
#[command(
    mut_arg("control_plane", |it| it.hide(true)),
    mut_arg("peer_transport", |it| it.hide(true))
)]
pub(crate) struct ControlPlaneArgs {
    /// Number of rounds. Each figure is the median.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Seconds for which writes are counted in each round.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    seconds: u8,
    /// Number of nodes in the idle cluster.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u8).range(1..=100))]
    idle_nodes: u8,
    /// Seconds for which the idle cluster is observed.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..))]
    idle_seconds: u16,
    #[command(flatten)]
    measured: Measured,
}

/// The load of an idle cluster. CPU is in percent of one core.
#[derive(serde::Serialize)]
struct Idle {
    nodes: u8,
    revisions: f64,
    requests_per_s: f64,
    etcd_cpu_percent: f64,
    nodes_cpu_percent: f64,
}

/// Runs the bench.
pub(crate) fn run(args: &ControlPlaneArgs) -> anyhow::Result<()> {
    Etcd::check_installed()?;
    let binary = args.measured.prepare()?;
    ui::headline(&format!(
        "bench control-plane: {} rounds, 3 nodes, {WRITERS} writers, load {}",
        args.rounds,
        load()
    ));
    let watch = Stopwatch::start();
    let rounds = runtime::run(compare(&binary, args))?;
    let mut document = report(&rounds);

    let ratios = runtime::run(Box::pin(side_by_side(&binary, args.measured.node_args)))?;
    let (ratio, low, high) = (median(&ratios), ratios[TURNS / 4], ratios[TURNS * 3 / 4]);
    println!(
        "\n  side by side, writes per second on etcd are {ratio:.2} of Raft's (quartiles {low:.2} and {high:.2})"
    );
    document.insert("side_by_side_etcd_ratio".into(), json!(ratio));

    let idle = runtime::run(idle(&binary, args))?;
    println!(
        "\n  {} idle nodes on etcd for {} s: {} new revisions, {:.0} requests per second; of one core, etcd's three \
         members use {:.1} %, and all nodes {:.1} %",
        idle.nodes,
        args.idle_seconds,
        idle.revisions,
        idle.requests_per_s,
        idle.etcd_cpu_percent,
        idle.nodes_cpu_percent
    );
    println!("\n  {}; load {} at the end", human(watch.elapsed()), load());
    if args.measured.json {
        document.insert("idle".into(), json!(idle));
        println!("{}", Value::Object(document));
    }
    Ok(())
}

/// Returns the rounds of each of the [`VARIANTS`].
async fn compare(binary: &Path, args: &ControlPlaneArgs) -> anyhow::Result<[Vec<Round>; 3]> {
    let bar = ui::bar("measuring", u64::from(args.rounds) * VARIANTS.len() as u64);
    let mut rounds = [const { Vec::new() }; VARIANTS.len()];
    for round in 0..usize::from(args.rounds) {
        for turn in 0..VARIANTS.len() {
            let variant = (round + turn) % VARIANTS.len();
            let (control_plane, peer_transport) = VARIANTS[variant];
            let node_args = NodeArgs {
                control_plane,
                peer_transport,
                ..args.measured.node_args
            };
            let lasts = Duration::from_secs(args.seconds.into());
            rounds[variant].push(Box::pin(measure(binary, node_args, lasts)).await?);
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    Ok(rounds)
}

async fn measure(binary: &Path, node_args: NodeArgs, lasts: Duration) -> anyhow::Result<Round> {
    let runs = failover::of_leader_and_follower(binary, node_args).await?;
    let failover_ms = |of_leader: bool| {
        let run = runs.iter().find(|run| run.leader == of_leader);
        anyhow::Ok(run.context("a failover is missing")?.write.as_secs_f64() * 1e3)
    };

    let mut subject = Subject::form(binary, node_args, 3, false).await?;
    subject.lines.close();
    let mut writes = record_writes(&subject, WRITERS)?;
    let etcd = subject.cluster.etcd().map(Etcd::pids);
    writes.pids.extend(etcd.unwrap_or_default());
    let sample = block_in_place(|| writes.run(WARM_UP).and_then(|_| writes.run(lasts)))?;
    let (rate, cpu_us) = (sample.per_second, sample.server_cpu_us);
    subject.cluster.check_alive()?;
    Ok([failover_ms(true)?, failover_ms(false)?, rate, cpu_us])
}

/// Returns the sorted ratios of writes per second on etcd to those on Raft, while both clusters run and take turns. Then
/// etcd's own use of the cores and the disk burdens both alike. On machines of its own, it would burden neither.
async fn side_by_side(binary: &Path, node_args: NodeArgs) -> anyhow::Result<Vec<f64>> {
    let (mut subjects, mut loads) = (Vec::new(), Vec::new());
    for control_plane in [ControlPlane::Raft, ControlPlane::Etcd] {
        let node_args = NodeArgs {
            control_plane,
            ..node_args
        };
        let mut subject = Box::pin(Subject::form(binary, node_args, 3, false)).await?;
        subject.lines.close();
        let writes = record_writes(&subject, WRITERS)?;
        block_in_place(|| writes.run(WARM_UP))?;
        subjects.push(subject);
        loads.push(writes);
    }
    let mut ratios = Vec::new();
    for turn in 0..TURNS {
        let mut rates = [0.0; 2];
        for at in [turn % 2, 1 - turn % 2] {
            rates[at] = block_in_place(|| loads[at].run(TURN))?.per_second;
        }
        ratios.push(rates[1] / rates[0]);
    }
    for subject in &mut subjects {
        subject.cluster.check_alive()?;
    }
    ratios.sort_unstable_by(f64::total_cmp);
    Ok(ratios)
}

/// Prints the medians, and the ratios of each variant to the baseline of the same round. Returns the same as JSON.
fn report([raft, etcd, grpc]: &[Vec<Round>; 3]) -> Map<String, Value> {
    let header = [
        "",
        "Raft",
        "etcd",
        "ratio (range)",
        "Raft, gRPC",
        "ratio (range)",
    ];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    let mut document = Map::new();
    for (at, (key, name)) in FIGURES.into_iter().enumerate() {
        let middle = |rounds: &[Round]| median(&Vec::from_iter(rounds.iter().map(|it| it[at])));
        let mut row = vec![name.to_owned(), format!("{:.0}", middle(raft))];
        let mut figure = json!({"raft": middle(raft)});
        for (variant, rounds) in [("etcd", etcd), ("grpc", grpc)] {
            let ratios = rounds.iter().zip(raft).map(|(it, base)| it[at] / base[at]);
            let mut ratios = Vec::from_iter(ratios);
            ratios.sort_unstable_by(f64::total_cmp);
            let (ratio, low, high) = (median(&ratios), ratios[0], ratios[ratios.len() - 1]);
            row.push(format!("{:.0}", middle(rounds)));
            row.push(format!("{ratio:.2} ({low:.2} to {high:.2})"));
            figure[variant] = json!(middle(rounds));
            figure[format!("{variant}_ratio")] = json!(ratio);
        }
        rows.push(row);
        document.insert(key.into(), figure);
    }
    print!("{}", ui::table(&rows));
    document
}

async fn idle(binary: &Path, args: &ControlPlaneArgs) -> anyhow::Result<Idle> {
    let node_args = NodeArgs {
        control_plane: ControlPlane::Etcd,
        ..args.measured.node_args
    };
    let mut subject = Subject::form(binary, node_args, args.idle_nodes.into(), false).await?;
    subject.lines.close();
    let cluster = &mut subject.cluster;
    let is_quiet = async |cluster: &Cluster| {
        let before = cluster.etcd()?.counters().await?;
        tokio::time::sleep(QUIET).await;
        let added = cluster.etcd()?.counters().await?.revision - before.revision;
        ensure!(added == 0.0, "{added} new revisions in {QUIET:?}");
        Ok(())
    };
    let what = "the new cluster to become idle";
    cluster.wait_until(what, IDLE_TIMEOUT, is_quiet).await?;

    let (etcd, nodes) = (cluster.etcd()?, cluster.pids());
    let before = etcd.counters().await?;
    let (members, window) = (etcd.pids(), Duration::from_secs(args.idle_seconds.into()));
    let (of_etcd, of_nodes) =
        tokio::try_join!(cores_during(&members, window), cores_during(&nodes, window))?;
    let after = etcd.counters().await?;
    cluster.check_alive()?;
    Ok(Idle {
        nodes: args.idle_nodes,
        revisions: after.revision - before.revision,
        requests_per_s: (after.requests - before.requests) / window.as_secs_f64(),
        etcd_cpu_percent: of_etcd * 100.0,
        nodes_cpu_percent: of_nodes * 100.0,
    })
}
