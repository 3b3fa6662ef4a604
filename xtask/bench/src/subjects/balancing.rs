//! The section `balancing`: how even the load becomes, and with how many handovers. The rows for
//! large clusters come from the simulator's model, and the last rows from six `kv` processes.

#[path = "../../../../tests/sim/src/balancing/loads.rs"]
mod loads;
#[allow(dead_code, reason = "the simulator uses the rest")]
#[path = "../../../../tests/sim/src/balancing/model.rs"]
mod model;

use std::sync::Arc;

use tokio::task::block_in_place;
use xtask::harness::NodeArgs;
use xtask::kv::Records;
use xtask::skew::{self, BALANCED, Skew};

use self::loads::{Figures, Pattern, measure};
use crate::nodes::{FIRST, Nodes};
use crate::programs::{Program, Programs};
use crate::row::{Outcome, Row};

/// The requests for each product of a web shop. The file credits its source.
const TRACE: &str = include_str!("../../data/web12.csv");

/// For each cluster: its nodes and partitions, the number of seeds, and the target for the ratio of
/// the load to its bound.
const CLUSTERS: [((usize, u32), u32, f64); 2] = [((12, 256), 6, 1.10), ((100, 4_096), 2, 1.15)];

pub(crate) async fn rows(programs: &Programs) -> Vec<Row> {
    let mut rows = block_in_place(simulated);
    let real = real(programs).await;
    let what = "load of six `kv` nodes with all hot keys on one";
    rows.push(Row::new(
        format!("{what}, by count"),
        real.clone().map(|loads| loads.0),
    ));
    rows.push(Row::new(format!("{what}, balanced"), real.map(|loads| loads.1)).at_most(BALANCED));
    rows
}

fn simulated() -> Vec<Row> {
    let requests = |line: &str| {
        line.split(',')
            .skip(1)
            .map(|field| field.parse::<f64>().ok())
            .sum()
    };
    let trace: Vec<f64> = TRACE
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(requests)
        .collect();
    let patterns = [
        ("Zipf 0.99", Pattern::Zipf),
        ("hot tenants", Pattern::Tenants),
        ("web shop", Pattern::Trace(&trace)),
    ];
    let mut rows = Vec::new();
    for ((nodes, partitions), seeds, target) in CLUSTERS {
        let runs =
            |noise| patterns.map(|pattern| measure(nodes, partitions, pattern.1, noise, seeds));
        let noisy = runs(0.2);
        for ((name, _), figures) in patterns.iter().zip(noisy) {
            let row = Row::new(
                format!(
                    "load of {nodes} nodes, {name}; {:.2} by count",
                    figures.by_count
                ),
                Ok(figures.by_load),
            );
            rows.push(row.against("bound", Ok(figures.bound)).at_most(target));
        }
        let uniform = measure(nodes, partitions, Pattern::Uniform, 0.2, seeds);
        let still = [&runs(0.0)[..], &[uniform]].concat();
        let most =
            |runs: &[Figures]| Ok(runs.iter().map(|run| run.steps_percent).fold(0.0, f64::max));
        for (name, steps, target) in [
            ("5 % noise", most(&runs(0.05)), 1.0),
            ("20 % noise", most(&noisy), 5.0),
            ("constant or uniform load", most(&still), 0.0),
        ] {
            let what = format!("handovers an hour on {nodes} nodes, {name}, % of the partitions");
            rows.push(Row::new(what, steps).at_most(target));
        }
    }
    let ((nodes, partitions), seeds, _) = CLUSTERS[0];
    let figures = measure(nodes, partitions, Pattern::ChangingTenants, 0.2, seeds);
    let what = format!(
        "load of 12 nodes, new tenants every 30 minutes; {:.2} by count",
        figures.by_count
    );
    rows.push(Row::new(what, Ok(figures.by_load)).at_most(1.25));
    rows
}

/// Returns the load of the busiest node before and after balancing. If a write fails or is lost,
/// the rows fail.
async fn real(programs: &Programs) -> Outcome<(f64, f64)> {
    let mut cluster = Nodes::prepare(programs.path(Program::Kv)?, NodeArgs::default(), 6)?;
    cluster.set_for_all(&skew::OPTIONS)?;
    let mut nodes = Nodes::start_together(cluster).await?;
    let records = Arc::new(Records::connect(&nodes.cluster.seeds()).await?);
    let skew = Skew::start(&records, FIRST);
    let before = skew.imbalance(6);
    skew.balance(&mut nodes.cluster).await?;
    let after = skew.imbalance(6);
    skew.finish().await?;
    Ok((before, after))
}
