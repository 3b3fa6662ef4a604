//! The section `calls`: typed calls, against Valkey with three primaries. The program
//! `measure-calls` is ClusterKit's node, and also the client of both systems.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::task::block_in_place;
use xtask::harness::Store;

use super::throughput::with_store;
use crate::figures::median;
use crate::nodes::{self, Nodes};
use crate::programs::{Program, Programs};
use crate::row::{Outcome, Row};
use crate::turns::{Turns, rotate};
use crate::usage::{anonymous_memory, cpu_seconds};

const CALLERS: [usize; 3] = [1, 64, 1_024];

/// The name, the access, and the target for each of [`CALLERS`].
type Case = (&'static str, &'static str, [f64; 3]);

const IN_MEMORY: &[Case] = &[
    ("writes in memory", "set", [0.5, 0.6, 0.8]),
    ("reads", "get", [0.85, 0.85, 0.9]),
];
const ON_DISK: &[Case] = &[("writes on disk", "set", [0.9, 1.0, 1.0])];

/// The servers of one of the two compared systems.
pub(super) struct Servers<'a> {
    pub(super) program: &'a Path,
    pub(super) name: &'static str,
    pub(super) addresses: Vec<String>,
    pub(super) pids: Vec<u32>,
}

/// The calls per second, the CPU time of all servers per call in µs, and the 99th percentile of the
/// latency in ms.
type Figures = [f64; 3];

impl Servers<'_> {
    /// Runs one load and returns its figures. If `lasts` is zero, each key is written once.
    pub(super) fn load(
        &self,
        access: &str,
        callers: usize,
        lasts: Duration,
    ) -> anyhow::Result<Figures> {
        let before = cpu_seconds(&self.pids)?;
        let mut command = Command::new(self.program);
        command.args([
            self.name,
            access,
            &callers.to_string(),
            &lasts.as_millis().to_string(),
        ]);
        let output = block_in_place(|| command.args(&self.addresses).output())?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let numbers = str::from_utf8(&output.stdout)?
            .split_whitespace()
            .map(str::parse);
        let numbers = numbers.collect::<Result<Vec<f64>, _>>()?;
        let [count, seconds, p99] = *numbers.first_chunk().context("too few figures")?;
        let cpu = cpu_seconds(&self.pids)? - before;
        Ok([count / seconds, cpu / count * 1e6, p99 * 1e3])
    }

    pub(super) fn memory(&self) -> anyhow::Result<f64> {
        let bytes = self.pids.iter().map(|pid| anonymous_memory(*pid));
        Ok(bytes.sum::<anyhow::Result<u64>>()? as f64)
    }
}

pub(crate) async fn rows(programs: &Programs, turns: &Turns) -> Vec<Row> {
    let mut rows = Vec::new();
    for (store, cases) in [(Store::Memory, IN_MEMORY), (Store::Disk, ON_DISK)] {
        match Box::pin(compare(programs, turns, store, cases)).await {
            Ok(measured) => rows.extend(measured),
            Err(missing) => rows.push(Row::new(format!("typed {}", cases[0].0), Err(missing))),
        }
    }
    rows
}

async fn compare(
    programs: &Programs,
    turns: &Turns,
    store: Store,
    cases: &[Case],
) -> Outcome<Vec<Row>> {
    let program = programs.path(Program::MeasureCalls)?;
    let mut valkeys = Vec::new();
    for _ in 0..3 {
        valkeys.push(nodes::valkey(matches!(store, Store::Disk)).await?);
    }
    let nodes = Nodes::three(Ok(program), with_store(store)).await?;
    let systems = [
        Servers {
            program,
            name: "ours",
            addresses: nodes.cluster.seeds(),
            pids: nodes.cluster.pids(),
        },
        Servers {
            program,
            name: "valkey",
            addresses: valkeys.iter().map(|valkey| valkey.address()).collect(),
            pids: valkeys.iter().flat_map(|valkey| valkey.pids()).collect(),
        },
    ];
    for system in &systems {
        system.load("set", 64, Duration::ZERO)?;
    }
    let mut rows = Vec::new();
    for (name, access, targets) in cases {
        for (callers, target) in CALLERS.into_iter().zip(targets) {
            let load = async |system: &Servers<'_>| system.load(access, callers, turns.lasts);
            let rounds = rotate(turns.rounds.into(), &systems, load).await?;
            let column = |system: usize, index: usize| {
                Vec::from_iter(rounds[system].iter().map(|figures| figures[index]))
            };
            let row = |index: usize, unit: &str| {
                let row = Row::new(
                    format!("typed {name}, {callers} at once: {unit}"),
                    Ok(median(&column(0, index))),
                );
                row.against("Valkey", Ok(median(&column(1, index))))
            };
            rows.extend([
                row(0, "calls per second").at_least(*target),
                row(1, "CPU, µs each"),
                row(2, "p99, ms"),
            ]);
        }
    }
    if matches!(store, Store::Memory) {
        // The memory should not grow any more: the keys are the same, and the logs have reached
        // their limits.
        let before = systems[0].memory()?;
        systems[0].load("set", 1_024, turns.lasts * 10)?;
        let grown = systems[0].memory()? / before;
        rows.push(
            Row::new(
                "memory after ten more rounds of typed writes, to that before",
                Ok(grown),
            )
            .at_most(1.2),
        );
    }
    nodes.check_unchanged().await?;
    Ok(rows)
}
