//! `cargo xtask sim`: builds the simulator with all assertions and starts it.
//!
//! The program is `clusterkit-sim`, which has its own `--help`. The options are repeated here for
//! `cargo xtask sim --help`, and so that `tidy` can check the commands in documents.

use clap::Args;
use xtask::workspace::run_command;

/// Options of `cargo xtask sim`.
#[derive(Args)]
pub(crate) struct SimArgs {
    /// Number of seeds to run.
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed.
    #[arg(long)]
    from: Option<u64>,
    /// Level to run: `core` (only the rules, over an idealised log) or `full` (the complete
    /// product). By default both run, with one seed of `full` for every twenty of `core`.
    #[arg(long)]
    level: Option<String>,
    /// Number of nodes at the start, instead of the number drawn from the seed.
    #[arg(long)]
    nodes: Option<u32>,
    /// Spread the faults of a seed over this many virtual hours, with the lease settings of a
    /// cluster whose machines are far apart. Only at the level `core`.
    #[arg(long)]
    hours: Option<u32>,
    /// Replace Raft in all seeds: by an idealised external log at the level `core`, by a model of
    /// etcd at `full`.
    #[arg(long)]
    external_log: bool,
    /// At the level `full`, run the durable objects of the agent in place of `kv`.
    #[arg(long)]
    objects: bool,
    /// At the level `full`, give `kv` the store `OnDisk` in every seed, not in a third of them.
    #[arg(long)]
    on_disk: bool,
    /// Do the scale run: 1,000 nodes, or --nodes, form a cluster, lose a third and end balanced.
    #[arg(long)]
    scale: bool,
    /// Number of partitions in the scale run [default: 65536].
    #[arg(long)]
    partitions: Option<u32>,
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Print every step of the run. Only with --seed. If `RUST_LOG` is set, the logs of the nodes
    /// go to standard error.
    #[arg(long)]
    trace: bool,
    /// Read the faults from standard input, one per line, instead of drawing them from the seed.
    #[arg(long)]
    faults: bool,
    /// Plant each known bug in turn and check that the simulator finds it.
    #[arg(long)]
    planted: bool,
    /// Plant this bug.
    #[arg(long)]
    plant: Option<String>,
    /// Run every seed twice, in two processes, and check that both runs are identical.
    #[arg(long)]
    twice: bool,
    /// Print the trace hash of every seed, to compare two builds.
    #[arg(long)]
    hashes: bool,
    /// Number of seeds that run at the same time.
    #[arg(long)]
    jobs: Option<usize>,
}

/// Builds and starts the simulator, with the options of this process.
pub(crate) fn run() -> anyhow::Result<()> {
    run_command(xtask_launcher::simulator().args(std::env::args_os().skip(2)))
}
