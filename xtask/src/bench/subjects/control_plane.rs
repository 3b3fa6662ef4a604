//! `cargo xtask bench control-plane`: compares etcd with embedded Raft and gRPC between nodes with the default
//! transport, and measures the load of an idle cluster on etcd.
//!
//! Each measurement has a new cluster, and only one cluster runs at a time. The variants take turns, in an order that
//! rotates with each round, so that a change in the load of the machine affects all of them. The exception is
//! [`side_by_side`].

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::failover_steps::Watched;
use super::writes::record_writes;
use crate::bench::command::CommandArgs;
use crate::bench::figures::{median, print_table, ratios};
use crate::bench::generator::Load;
use crate::bench::nodes::Nodes;
use crate::bench::turns::rotate;
use crate::bench::usage::cores_during;
use crate::harness::{Cluster, ControlPlane, Etcd, NodeArgs, PeerTransport};
use crate::runtime;

/// The baseline, then the variants that are compared with it.
const VARIANTS: [(ControlPlane, PeerTransport); 3] = [
    (ControlPlane::Raft, PeerTransport::Http),
    (ControlPlane::Etcd, PeerTransport::Http),
    (ControlPlane::Raft, PeerTransport::Grpc),
];

/// The names of the figures of a [`Round`]. The CPU includes etcd's.
const FIGURES: [&str; 4] = [
    "leader_failover_ms",
    "follower_failover_ms",
    "writes_per_s",
    "cpu_us_per_write",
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
    command: CommandArgs,
}

pub(crate) fn run(args: &ControlPlaneArgs) -> anyhow::Result<()> {
    Etcd::check_installed()?;
    let node_args = args.command.node_args;
    let variants = VARIANTS.map(|(control_plane, peer_transport)| NodeArgs {
        control_plane,
        peer_transport,
        ..node_args
    });
    let lasts = Duration::from_secs(args.seconds.into());
    args.command.run(|binary| {
        let round = async |variant: &NodeArgs| measure(binary, *variant, lasts).await;
        let mut document = report(&runtime::run(rotate(args.rounds.into(), &variants, round))?);

        let ratios = runtime::run(side_by_side(binary, node_args))?;
        let (ratio, low, high) = (median(&ratios), ratios[TURNS / 4], ratios[TURNS * 3 / 4]);
        println!("\n  side by side, writes per second on etcd are {ratio:.2} of Raft's (quartiles {low:.2} and {high:.2})");
        document["side_by_side_etcd_ratio"] = json!(ratio);

        document["idle"] = runtime::run(idle(binary, args))?;
        println!("\n  idle on etcd for {} s:", args.idle_seconds);
        let fields = "nodes revisions requests_per_s etcd_cpu_percent nodes_cpu_percent";
        print_table(fields, [&document["idle"]]);
        Ok(document)
    })
}

async fn measure(binary: &Path, node_args: NodeArgs, lasts: Duration) -> anyhow::Result<Round> {
    let mut watched = Watched::form(binary, node_args, 3, false).await?;
    let mut rng = fastrand::Rng::new();
    let leader = watched.fail_over(true, &mut rng).await?;
    let follower = watched.fail_over(false, &mut rng).await?;
    let [leader, follower] = [leader, follower].map(|run| run.write.as_secs_f64() * 1e3);
    drop(watched);

    let (mut cluster, writes) = warmed_up(binary, node_args).await?;
    let sample = block_in_place(|| writes.run(lasts))?;
    cluster.check_alive()?;
    Ok([leader, follower, sample.per_second, sample.server_cpu_us])
}

/// Returns a new cluster, and writes that have run on it for [`WARM_UP`].
async fn warmed_up(binary: &Path, node_args: NodeArgs) -> anyhow::Result<(Cluster, Load)> {
    let cluster = Nodes::prepare(binary, node_args, 3)?;
    let (cluster, records) = Nodes::with_client(cluster, false).await?;
    let mut writes = record_writes(&cluster, &records, WRITERS)?;
    let etcd = cluster.etcd().map(Etcd::pids);
    writes.pids.extend(etcd.unwrap_or_default());
    block_in_place(|| writes.run(WARM_UP))?;
    Ok((cluster, writes))
}

/// Returns the sorted ratios of writes per second on etcd to those on Raft, while both clusters run and take turns. Then
/// etcd's own use of the cores and the disk burdens both alike. On machines of its own, it would burden neither.
async fn side_by_side(binary: &Path, node_args: NodeArgs) -> anyhow::Result<Vec<f64>> {
    let mut clusters = Vec::new();
    for control_plane in [ControlPlane::Raft, ControlPlane::Etcd] {
        let node_args = NodeArgs {
            control_plane,
            ..node_args
        };
        clusters.push(warmed_up(binary, node_args).await?);
    }
    let write =
        async |(_, writes): &(Cluster, Load)| Ok(block_in_place(|| writes.run(TURN))?.per_second);
    let rates = rotate(TURNS, &clusters, write).await?;
    for (cluster, _) in &mut clusters {
        cluster.check_alive()?;
    }
    Ok(ratios(&rates[1], &rates[0]))
}

/// Prints the medians of the [`VARIANTS`], and their ratios to the baseline of the same round. Returns the same as JSON.
fn report(variants: &[Vec<Round>]) -> Value {
    let mut document = json!({});
    for (at, name) in FIGURES.into_iter().enumerate() {
        let values =
            |variant: usize| Vec::from_iter(variants[variant].iter().map(|round| round[at]));
        let [raft, etcd, grpc] = [0, 1, 2].map(values);
        let mut row = json!({"figure": name, "raft": median(&raft)});
        for (variant, values) in [("etcd", etcd), ("grpc", grpc)] {
            let ratios = ratios(&values, &raft);
            row[variant] = json!(median(&values));
            row[format!("{variant}_ratio")] = json!(median(&ratios));
            row[format!("{variant}_range")] = json!([ratios.first(), ratios.last()]);
        }
        document[name] = row;
    }
    let fields = "figure raft etcd etcd_ratio etcd_range grpc grpc_ratio grpc_range";
    print_table(fields, FIGURES.map(|name| &document[name]));
    document
}

/// Returns the load of an idle cluster. CPU is in percent of one core, for all processes together.
async fn idle(binary: &Path, args: &ControlPlaneArgs) -> anyhow::Result<Value> {
    let node_args = NodeArgs {
        control_plane: ControlPlane::Etcd,
        ..args.command.node_args
    };
    let cluster = Nodes::prepare(binary, node_args, args.idle_nodes.into())?;
    let (mut cluster, _client) = Nodes::with_client(cluster, false).await?;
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
    Ok(json!({
        "nodes": args.idle_nodes,
        "revisions": after.revision - before.revision,
        "requests_per_s": (after.requests - before.requests) / window.as_secs_f64(),
        "etcd_cpu_percent": of_etcd * 100.0,
        "nodes_cpu_percent": of_nodes * 100.0,
    }))
}
