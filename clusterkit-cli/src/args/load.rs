//! The options of the commands about load.

use clap::Args;
use clap_complete::ArgValueCandidates;

use crate::args::normalize::{Lenient, keyword, node_id};
use crate::commands::completions::nodes;

#[derive(Debug, Args)]
pub(crate) struct LoadArgs {
    /// List the hottest partitions instead of the nodes.
    #[arg(long, conflicts_with_all = ["keys", "plan"])]
    pub(crate) partitions: bool,
    /// List the hottest keys.
    #[arg(long, conflicts_with = "plan")]
    pub(crate) keys: bool,
    /// Preview the balancer's next round, also while balancing is off.
    #[arg(long)]
    pub(crate) plan: bool,
    /// Show it again and again, until Ctrl-C.
    #[arg(long)]
    pub(crate) watch: bool,
    /// The number of partitions to list.
    #[arg(long, default_value_t = 20, value_parser = Lenient(clap::value_parser!(u32)))]
    pub(crate) limit: u32,
}

#[derive(Debug, Args)]
pub(crate) struct BalanceArgs {
    /// What the balancer may move: `off`, `primaries`, or `all` to swap replicas too.
    #[arg(value_parser = keyword(["off", "primaries", "all"]))]
    pub(crate) mode: Option<String>,
    /// What counts as load: `requests`, `units` or `time`.
    #[arg(long, value_parser = keyword(["requests", "units", "time"]), value_name = "MEASURE")]
    pub(crate) by: Option<String>,
    /// How far above its share the load of a node may stay: 3 to 100.
    #[arg(long, value_parser = Lenient(clap::value_parser!(u32)), value_name = "PERCENT")]
    pub(crate) threshold: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// The number of the partition.
    #[arg(value_parser = Lenient(clap::value_parser!(u32)))]
    pub(crate) partition: u32,
    /// The new primary. If it has no replica, it takes that of the current primary.
    #[arg(
        long,
        value_name = "NODE",
        value_parser = node_id(),
        add = ArgValueCandidates::new(nodes)
    )]
    pub(crate) to: String,
    /// Move the replica of this node instead, with the role that it has.
    #[arg(
        long,
        value_name = "NODE",
        value_parser = node_id(),
        add = ArgValueCandidates::new(nodes)
    )]
    pub(crate) from: Option<String>,
    /// Only show the step and its effect.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Wait until the partition has moved. Fails if the cluster abandons the move.
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) wait: bool,
}
