//! The command line of `clusterkit-sim`.

use clap::Parser;
use clusterkit_sim::Level;

/// Simulates a cluster under faults, seed by seed, and reports every violated invariant.
#[derive(Clone, Debug, Parser)]
#[command(name = "cargo xtask sim", bin_name = "cargo xtask sim")]
pub(crate) struct Cli {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1_000)]
    pub(crate) seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Level to run: `core` (only the sans-IO state machines, over an idealised Raft log) or `full`
    /// (the complete product). By default both run, with one seed of `full` for every twenty of
    /// `core`.
    #[arg(long)]
    pub(crate) level: Option<Level>,
    /// Number of nodes at the start, instead of the number drawn from the seed.
    #[arg(long)]
    pub(crate) nodes: Option<u32>,
    /// Spread the faults of a seed over this many virtual hours, with the lease settings of a
    /// wide-area cluster. Only at the level `core`.
    #[arg(long, requires = "level")]
    pub(crate) hours: Option<u32>,
    /// Replace Raft in all seeds: by an idealised external log at the level `core`, by a model of
    /// etcd at `full`. Without this, the last third of the seeds of `full` runs on etcd.
    #[arg(long, requires = "level", conflicts_with = "planted")]
    pub(crate) external_log: bool,
    /// At the level `full`, run the durable objects of the agent in place of `kv`.
    #[arg(long, requires = "level", conflicts_with = "planted")]
    pub(crate) objects: bool,
    /// At the level `full`, give `kv` the store `OnDisk` in every seed, not in a third of them.
    #[arg(long, requires = "level", conflicts_with_all = ["planted", "objects"])]
    pub(crate) on_disk: bool,
    /// Do the scale run: 1,000 nodes, or --nodes, form a cluster, lose a third and end balanced.
    #[arg(long, conflicts_with_all = ["level", "planted", "twice", "hashes", "faults", "trace"])]
    pub(crate) scale: bool,
    /// Number of partitions in the scale run.
    #[arg(long, requires = "scale", default_value_t = 65_536)]
    pub(crate) partitions: u32,
    /// Run only this seed.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Print every step of the run. Only with --seed. If `RUST_LOG` is set, the logs of the nodes
    /// go to standard error.
    #[arg(long, requires = "seed")]
    pub(crate) trace: bool,
    /// Read the faults from standard input, one per line, instead of drawing them from the seed.
    #[arg(long)]
    pub(crate) faults: bool,
    /// Plant each known bug in turn and check that the simulator finds it.
    #[arg(long, conflicts_with = "seed")]
    pub(crate) planted: bool,
    /// Plant this bug. Only in builds with `--cfg clusterkit_planted`, as `cargo xtask sim` makes
    /// them.
    #[arg(long)]
    pub(crate) plant: Option<String>,
    /// Number of seeds that run at the same time.
    #[arg(long, default_value_t = 2)]
    pub(crate) jobs: usize,
    /// Run every seed twice, in two processes, and check that both runs are identical.
    #[arg(long, conflicts_with_all = ["seed", "planted"])]
    pub(crate) twice: bool,
    /// Print the trace hash of every seed, to compare two builds.
    #[arg(long, conflicts_with_all = ["seed", "planted"])]
    pub(crate) hashes: bool,
    /// Run as a worker: print one line per seed and nothing else.
    #[arg(long, hide = true)]
    pub(crate) worker: bool,
}

impl Cli {
    /// Returns the chosen level, or `core` for options that run at one level only.
    pub(crate) fn level(&self) -> Level {
        self.level.unwrap_or(Level::Core)
    }
}
