//! The commands and their options.

pub(crate) mod common;
pub(crate) mod load;
pub(crate) mod normalize;
pub(crate) mod objects;
mod setting;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::ArgValueCandidates;
use clusterkit_base::input;
use clusterkit_http::api::v1::{GrantName, event_kinds};
use serde::Deserialize;
use serde::de::IntoDeserializer;

use crate::args::common::Common;
use crate::args::load::{BalanceArgs, LoadArgs, MoveArgs};
use crate::args::normalize::{Lenient, keyword, name, node_id};
use crate::args::objects::ObjectsCommand;
use crate::args::setting::setting;
use crate::commands::completions::nodes;
use crate::commands::new::NewArgs;
use crate::times::duration;

/// The work that can be paused.
const WORK: [&str; 4] = ["repair", "drain", "balance", ALARMS];
pub(crate) const ALARMS: &str = "alarms";

/// The value of one `--type`.
type Kinds = Vec<&'static str>;

/// Inspect and operate a ClusterKit cluster, or run one on this machine.
#[derive(Debug, Parser)]
#[command(name = "clusterkit", version, disable_help_subcommand = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a replicated service in Rust or Python, with a test.
    New(NewArgs),
    /// Run an application as a local cluster.
    Dev(DevArgs),
    /// Run an application as its parent process. If it dies, its partitions fail over without
    /// waiting for the lease.
    #[cfg(unix)]
    Run {
        /// The application and its arguments.
        #[arg(required = true, last = true, value_name = "PROGRAM")]
        program: Vec<std::ffi::OsString>,
    },
    /// Show cluster health. Exits with 0 if it is healthy or moving, else with 10.
    Status(StatusArgs),
    /// Check whether a node is ready to serve. Queries only the first node in `--connect`. Exits
    /// with 10 if not.
    Ready {
        /// Wait until it is ready, or until `--timeout` expires.
        #[arg(long)]
        wait: bool,
        /// Also require that a starting node has its own replicas in sync.
        #[arg(long)]
        synced: bool,
    },
    /// Wait until the cluster can spare the first node in `--connect`, and move its data away if
    /// waiting cannot achieve that.
    Prestop,
    /// Show status, nodes and operations until Ctrl-C.
    Watch,
    /// List the nodes.
    Nodes(NodesArgs),
    /// List the partitions and their replicas.
    Partitions(PartitionsArgs),
    /// Show which nodes hold a key.
    Locate(LocateArgs),
    /// Explain the placement of a key, a partition or a node's replicas.
    Explain(ExplainArgs),
    /// Show the load of nodes, partitions or keys, and what the balancer does about it.
    Load(LoadArgs),
    /// List cluster events, oldest first.
    Events(EventsArgs),
    /// List running operations, or cancel one.
    Operations(OperationsArgs),
    /// List the work that operators have paused.
    Pauses,
    /// Check whether nodes can safely be stopped together. Exits with 10 if not.
    MayStop {
        /// The node ids. Inside a node's container, NODE_ID supplies it.
        #[arg(
            required = true,
            env = "NODE_ID",
            value_parser = node_id(),
            add = ArgValueCandidates::new(nodes)
        )]
        nodes: Vec<String>,
        /// Wait until it is safe, or until `--timeout` expires.
        #[arg(long)]
        wait: bool,
        /// Reserve the stop of one node for this long, or until it has restarted. Conflicting stops
        /// are refused meanwhile.
        #[arg(long, value_name = "TIME", value_parser = duration)]
        reserve: Option<Duration>,
    },
    /// Preview what a rebalance or another change would move. Changes nothing.
    Plan(PlanArgs),
    /// Apply a rebalance exactly as `plan` previewed it.
    Apply {
        /// The id that `plan` printed.
        #[arg(value_parser = name())]
        id: String,
        /// Wait until the data has moved.
        #[arg(long)]
        wait: bool,
    },
    /// Show the settings that all nodes share, or change them.
    Config {
        /// The changes, such as `replication_factor=3`.
        #[arg(value_name = "NAME=VALUE", value_parser = setting)]
        changes: Vec<(String, serde_json::Value)>,
        /// Only show what would move.
        #[arg(long, requires = "changes")]
        dry_run: bool,
    },
    /// Change the weight or the zone of a node.
    Set(SetArgs),
    /// Show or set how the cluster balances by load.
    Balance(BalanceArgs),
    /// Move one partition, or only its primary, to a node.
    Move(MoveArgs),
    /// Move all data of a node to other nodes.
    Drain(DrainArgs),
    /// Remove a node permanently from the cluster.
    Remove(RemoveArgs),
    /// Recover from the permanent loss of quorum. Name the surviving nodes with --connect.
    Recover {
        /// The permanently lost nodes. Name none if etcd, or most nodes, were restored from
        /// backups.
        #[arg(value_parser = node_id())]
        lost: Vec<String>,
        /// Only show which data is lost.
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Hand a node's primaries over to other nodes. No data moves.
    Handover(HandoverArgs),
    /// Pause a kind of work: `repair`, `drain`, `balance`, or the `alarms` of durable objects.
    Pause {
        /// The kind of work.
        #[arg(value_parser = keyword(WORK))]
        work: String,
        /// The reason, shown to other operators.
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// Resume paused work.
    Resume {
        /// The kind of work.
        #[arg(value_parser = keyword(WORK))]
        work: String,
        /// Only show what would move.
        #[arg(long)]
        dry_run: bool,
    },
    /// Acknowledge the alarms about lost data and diverged replicas.
    Acknowledge,
    /// Let partitions with timestamps in the future return to the present.
    ResetTime,
    /// Back up a running cluster: its settings, custom data and replicated partitions.
    Backup {
        /// An empty or new directory on this machine.
        #[arg(value_parser = input::path)]
        dir: PathBuf,
        /// Put the backup into a new directory in DIR, and then delete all but the newest COUNT
        /// backups of this cluster there.
        #[arg(long, value_name = "COUNT", value_parser = Lenient(str::parse::<NonZeroUsize>))]
        keep: Option<NonZeroUsize>,
        /// Accept a backup of only the settings and the custom data, because the application has
        /// its own storage.
        #[arg(long)]
        cluster_only: bool,
    },
    /// Fill a new cluster from a backup. If it is interrupted, run it again.
    Restore {
        /// The directory of the backup.
        #[arg(value_parser = input::path)]
        dir: PathBuf,
        /// Delete the data that the cluster has, instead of refusing.
        #[arg(long)]
        overwrite: bool,
        /// Pause the alarms of durable objects first, so that a drill calls no hook.
        /// `resume alarms` ends that.
        #[arg(long)]
        pause_alarms: bool,
    },
    /// Compare the replicas of each partition, and name those that differ or are damaged.
    Verify,
    /// Read and write the application's small values in the cluster state.
    #[command(subcommand)]
    Data(DataCommand),
    /// Inspect and repair the durable objects of `clusterkit-agent --state`, and their alarms.
    #[command(subcommand)]
    Objects(ObjectsCommand),
    /// Create, list and revoke the tokens of a secured cluster.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Rotate the certificate authority (CA) of a secured cluster, which signs the node
    /// certificates.
    #[command(subcommand)]
    Authority(AuthorityCommand),
    /// Print a shell completion script.
    Completions {
        /// The shell.
        #[arg(value_parser = keyword(["bash", "zsh", "fish"]))]
        shell: String,
    },
}

impl Command {
    /// Returns whether `--timeout` applies to the whole wait instead of each request.
    pub(crate) const fn waits(&self) -> bool {
        match self {
            Self::Status(args) => args.wait.is_some(),
            Self::Apply { wait, .. } | Self::MayStop { wait, .. } | Self::Ready { wait, .. } => {
                *wait
            }
            Self::Drain(args) => args.wait,
            Self::Move(args) => args.wait,
            Self::Handover(args) => args.wait,
            _ => false,
        }
    }
}

fn role(text: &str) -> Result<GrantName, String> {
    let read = GrantName::deserialize(text.into_deserializer());
    read.map_err(|error: serde::de::value::Error| error.to_string())
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Wait until the cluster has this state.
    #[arg(
        long,
        value_name = "STATE",
        value_parser = keyword(["healthy", "moving", "degraded", "unavailable"])
    )]
    pub(crate) wait: Option<String>,
    /// With `--wait`: require the state to hold for this long.
    #[arg(long = "for", value_parser = duration, value_name = "TIME", requires = "wait")]
    pub(crate) lasting: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct NodesArgs {
    /// Only nodes in this zone.
    #[arg(long, value_parser = name())]
    pub(crate) zone: Option<String>,
    /// Only nodes with this status: `joining`, `active`, `draining` or `down`.
    #[arg(long, value_parser = keyword(["joining", "active", "draining", "down"]))]
    pub(crate) status: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PartitionsArgs {
    /// Only under-replicated partitions. Exits with 10 if there are any.
    #[arg(long)]
    pub(crate) short: bool,
    /// Only partitions that are moving to other nodes.
    #[arg(long)]
    pub(crate) moving: bool,
    /// Only partitions of this node.
    #[arg(long, value_parser = node_id(), add = ArgValueCandidates::new(nodes))]
    pub(crate) node: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LocateArgs {
    /// The key.
    #[arg(required_unless_present = "stdin")]
    pub(crate) key: Option<String>,
    /// The key is hex-encoded.
    #[arg(long)]
    pub(crate) hex: bool,
    /// Read a list with one key per line from standard input.
    #[arg(long, conflicts_with = "key")]
    pub(crate) stdin: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Explain the partition of this key.
    #[arg(conflicts_with = "partition")]
    pub(crate) key: Option<String>,
    /// Explain this partition.
    #[arg(long, value_parser = Lenient(clap::value_parser!(u32)))]
    pub(crate) partition: Option<u32>,
    /// Explain this node's share of the replicas.
    #[arg(long, value_parser = node_id(), add = ArgValueCandidates::new(nodes))]
    pub(crate) node: Option<String>,
    /// List recent plans instead.
    #[arg(long, conflicts_with_all = ["key", "partition", "node"])]
    pub(crate) history: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Print each event as it happens.
    #[arg(long)]
    pub(crate) follow: bool,
    /// Only events newer than this, such as `1h`.
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) since: Option<Duration>,
    /// Only events of these kinds, such as `node_left`, separated by commas.
    #[arg(long = "type", value_parser = event_kinds, value_name = "KIND")]
    pub(crate) kinds: Vec<Kinds>,
    /// Only events whose text names this node.
    #[arg(long, value_parser = node_id(), add = ArgValueCandidates::new(nodes))]
    pub(crate) node: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct OperationsArgs {
    /// Only overdue operations.
    #[arg(long)]
    pub(crate) overdue: bool,
    #[command(subcommand)]
    pub(crate) command: Option<OperationsCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OperationsCommand {
    /// Cancel an operation.
    Cancel {
        /// Its id.
        #[arg(value_parser = name())]
        id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// Show what a drain of this node would move.
    #[arg(
        long,
        conflicts_with = "weight",
        value_parser = node_id(),
        add = ArgValueCandidates::new(nodes)
    )]
    pub(crate) drain: Option<String>,
    /// Show what a new weight would move, written as `node-1=2`.
    #[arg(long, value_parser = node_weight, value_name = "NODE=WEIGHT")]
    pub(crate) weight: Option<(String, u32)>,
}

fn node_weight(text: &str) -> Result<(String, u32), String> {
    let parsed = input::clean(text)
        .rsplit_once('=')
        .and_then(|(node, weight)| {
            let weight = input::clean(weight).parse().ok()?;
            Some((node.trim().to_owned(), weight))
        });
    parsed.ok_or_else(|| String::from("write the node and its weight like `node-1=2`"))
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// The node.
    #[arg(value_parser = node_id(), add = ArgValueCandidates::new(nodes))]
    pub(crate) node: String,
    /// Its share of the data relative to other nodes; 0 means none.
    #[arg(
        long,
        required_unless_present = "zone",
        allow_negative_numbers = true,
        value_parser = Lenient(clap::value_parser!(u32))
    )]
    pub(crate) weight: Option<u32>,
    /// Its failure domain; an empty string means none.
    #[arg(long, value_parser = name())]
    pub(crate) zone: Option<String>,
    /// Only show what would move.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// The node.
    #[arg(value_parser = node_id(), add = ArgValueCandidates::new(nodes))]
    pub(crate) node: String,
    /// Wait until the node has no data.
    #[arg(long)]
    pub(crate) wait: bool,
    /// Make the node leave the cluster once it is drained.
    #[arg(long)]
    pub(crate) remove: bool,
    /// Cancel the drain: the node accepts data again.
    #[arg(long, conflicts_with_all = ["wait", "remove"])]
    pub(crate) cancel: bool,
    /// Only show what would move.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The node.
    #[arg(value_parser = node_id(), add = ArgValueCandidates::new(nodes))]
    pub(crate) node: String,
    /// Remove it even if it has data. Data that only this node has is lost.
    #[arg(long)]
    pub(crate) force: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct HandoverArgs {
    /// The node.
    #[arg(value_parser = node_id(), add = ArgValueCandidates::new(nodes))]
    pub(crate) node: String,
    /// The node will restart within this time. Until then, its replicas are not replaced.
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) restart: Option<Duration>,
    /// Cancel the handover: the node may be primary again.
    #[arg(long, conflicts_with_all = ["restart", "wait", "dry_run"])]
    pub(crate) back: bool,
    /// Wait until the node has no primaries.
    #[arg(long)]
    pub(crate) wait: bool,
    /// Only show which primaries would change.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DataCommand {
    /// List the keys.
    List {
        /// Only keys with this prefix.
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Write a value to standard output, and its revision to standard error.
    Get {
        /// The key.
        key: String,
    },
    /// Set a value.
    Set {
        /// The key.
        key: String,
        /// The value. Without it and without `--file`, the value is read from standard input.
        value: Option<String>,
        /// Read the value from this file.
        #[arg(long, conflicts_with = "value", value_parser = input::path)]
        file: Option<PathBuf>,
        /// Only if the value still has this revision; 0 requires that the key does not exist.
        #[arg(long, value_name = "REVISION", value_parser = Lenient(clap::value_parser!(u64)))]
        if_revision: Option<u64>,
    },
    /// Delete a value.
    Delete {
        /// The key.
        key: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it. The cluster does not store its secret.
    Create {
        /// Its role: `join`, `read`, `data` or `operate`.
        #[arg(long, default_value = "join", value_parser = role)]
        role: GrantName,
        /// Its name, unique in the cluster. Default: its role and the current time.
        #[arg(long, value_parser = name())]
        name: Option<String>,
        /// Its lifetime. Default: one day for a join token; other tokens never expire.
        #[arg(long = "for", value_parser = duration, value_name = "TIME")]
        lifetime: Option<Duration>,
        /// How many nodes may join with it.
        #[arg(long, value_parser = Lenient(clap::value_parser!(u32)))]
        uses: Option<u32>,
    },
    /// Print a new token for nodes that will bootstrap a cluster together. Works offline.
    Generate,
    /// Revoke a token. Nodes that have joined with it stay.
    Revoke {
        /// Its name.
        name: String,
    },
    /// List the tokens.
    List,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuthorityCommand {
    /// Create a new CA. Nodes need no restart, and no request fails.
    Rotate {
        /// How long clients still trust the previous CA. Default: 30 days.
        #[arg(long, value_parser = duration, value_name = "TIME", conflicts_with = "distrust")]
        overlap: Option<Duration>,
        /// Distrust the previous CA at once, because its key is compromised. Create new tokens
        /// afterwards.
        #[arg(long)]
        distrust: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of nodes.
    #[arg(
        long,
        default_value_t = 3,
        value_parser = Lenient(clap::value_parser!(u16).range(1..=40))
    )]
    pub(crate) nodes: u16,
    /// Zones, separated by commas. They are assigned to the nodes round-robin.
    #[arg(long)]
    pub(crate) zones: Vec<String>,
    /// Node N gets the ports PORT + N for the cluster and PORT + 50 + N for the application.
    #[arg(
        long,
        default_value_t = 28_000,
        value_parser = Lenient(clap::value_parser!(u16).range(1_024..=65_400))
    )]
    pub(crate) port: u16,
    /// Directory for the nodes' data and logs. Without it, the data is deleted on exit.
    #[arg(long, value_name = "DIR", value_parser = input::path)]
    pub(crate) keep: Option<PathBuf>,
    /// The application and its arguments. A Rust application must call `Options::from_env`; start
    /// any other through `clusterkit-agent`.
    #[arg(required = true, last = true, value_name = "PROGRAM")]
    pub(crate) program: Vec<String>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_commands_do_not_contradict_each_other() {
        Cli::command().debug_assert();
    }
}
