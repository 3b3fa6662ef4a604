//! `--scale`: does the scale run of the core level, and prints what each phase costs.

use clusterkit_base::clock::Stopwatch;
use sim_lab::core_level::run_at_scale;

use crate::cli::Cli;

/// Returns whether every invariant holds.
pub(crate) fn run(cli: &Cli) -> bool {
    let seed = cli.seed.unwrap_or(cli.from);
    let nodes = cli.nodes.unwrap_or(1_000);
    println!("{nodes} nodes, {} partitions, seed {seed}", cli.partitions);
    let mut watch = Stopwatch::start();
    let ran = run_at_scale(seed, nodes, cli.partitions, |phase| {
        println!(
            "  {:<12} {:>7} entries {:>7} epochs {:>8.1?} virtual {:>8.1?} real",
            phase.name,
            phase.entries,
            phase.epochs,
            phase.virtual_time,
            watch.elapsed()
        );
        watch = Stopwatch::start();
    });
    match &ran {
        Ok(()) => println!("the cluster is balanced"),
        Err(violation) => println!("{violation}"),
    }
    ran.is_ok()
}
