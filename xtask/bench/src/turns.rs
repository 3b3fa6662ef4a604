//! [`Turns`]: runs the loads of a comparison in turn, so that a change in the machine's load
//! affects all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use xtask::ui;

use super::figures::{median, ratios};
use super::generator::{Load, Sample};
use super::nodes::Nodes;
use super::row::{Outcome, Rounds, number};

/// The length of the first run of a load, which is not counted.
const WARM_UP: Duration = Duration::from_millis(200);

/// Runs a load for about the given time. Blocks the thread.
pub(crate) type Workload<'a> = Box<dyn Fn(Duration) -> anyhow::Result<Sample> + 'a>;

/// Creates the keys of `load`, and returns the workload that runs it.
pub(crate) fn generated(load: Load) -> Outcome<Workload<'static>> {
    block_in_place(|| load.fill())?;
    Ok(Box::new(move |lasts| load.run(lasts)))
}

/// Returns a workload that fails if `nodes` change their roles during `run`.
pub(crate) fn on_nodes<'a>(
    nodes: &'a Nodes,
    run: impl Fn(Duration) -> anyhow::Result<Sample> + 'a,
) -> Workload<'a> {
    Box::new(move |lasts| {
        let sample = run(lasts)?;
        Handle::current().block_on(nodes.check_unchanged())?;
        Ok(sample)
    })
}

/// Returns the operations per second of `sample`.
pub(crate) fn rate(sample: &Outcome<Sample>) -> Outcome<f64> {
    Ok(sample.as_ref()?.per_second)
}

/// Returns the results of each of the `variants` in all `rounds`. Each round begins one variant
/// later than the round before. Stops at the first error.
pub(crate) async fn rotate<V, T>(
    rounds: usize,
    variants: &[V],
    measure: impl AsyncFn(&V) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<Vec<T>>> {
    let bar = ui::bar("measuring", (rounds * variants.len()) as u64);
    let mut results = Vec::from_iter(variants.iter().map(|_| Vec::new()));
    for round in 0..rounds {
        for turn in 0..variants.len() {
            let at = (round + turn) % variants.len();
            results[at].push(Box::pin(measure(&variants[at])).await?);
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    Ok(results)
}

fn medians(samples: &[Sample]) -> Sample {
    let of = |field: fn(&Sample) -> f64| median(&Vec::from_iter(samples.iter().map(field)));
    Sample {
        per_second: of(|sample| sample.per_second),
        server_cpu_us: of(|sample| sample.server_cpu_us),
        generator_cpu_us: of(|sample| sample.generator_cpu_us),
    }
}

pub(crate) struct Turns {
    pub(crate) rounds: u8,
    pub(crate) lasts: Duration,
    /// The samples of every load in all runs so far, by the name of the load.
    samples: BTreeMap<String, Vec<Sample>>,
}

impl Turns {
    pub(crate) const fn new(rounds: u8, lasts: Duration) -> Self {
        Self {
            rounds,
            lasts,
            samples: BTreeMap::new(),
        }
    }

    /// Returns the medians of each of the named `workloads`.
    pub(crate) async fn compare<const N: usize>(
        &mut self,
        what: &str,
        workloads: [(&str, Outcome<Workload<'_>>); N],
    ) -> [Outcome<Sample>; N] {
        let results = self.run(what, workloads).await;
        results.map(|rounds| rounds.results().map(medians))
    }

    /// Returns, for each of the `workloads`, the ratio of its rate to the first workload's rate in
    /// the same round, as the median of all rounds. On a machine whose speed changes, this varies
    /// much less than a ratio of medians.
    pub(crate) async fn ratios<const N: usize>(
        &mut self,
        what: &str,
        workloads: [(&str, Outcome<Workload<'_>>); N],
    ) -> [Outcome<f64>; N] {
        let rates = self
            .run(what, workloads)
            .await
            .map(|rounds| rounds.values(|sample| sample.per_second));
        rates
            .each_ref()
            .map(|own| Ok(median(&ratios(own.as_ref()?, rates[0].as_ref()?))))
    }

    async fn run<const N: usize>(
        &mut self,
        what: &str,
        workloads: [(&str, Outcome<Workload<'_>>); N],
    ) -> [Rounds<Sample>; N] {
        let mut results = [const { Rounds::new() }; N];
        for round in 0..self.rounds {
            for ((_, workload), rounds) in workloads.iter().zip(&mut results) {
                let run = async {
                    let workload = workload.as_ref()?;
                    if round == 0 {
                        block_in_place(|| workload(WARM_UP))?;
                    }
                    Ok(block_in_place(|| workload(self.lasts))?)
                };
                rounds.run(run).await;
            }
        }
        for ((name, _), rounds) in workloads.iter().zip(&results) {
            if let Ok(samples) = rounds.results() {
                let load = self.samples.entry(format!("{what}: {name}"));
                load.or_default().extend(samples);
            }
        }
        results
    }

    /// Returns what each load has cost, as Markdown.
    pub(crate) fn table(&self) -> String {
        if self.samples.is_empty() {
            return String::new();
        }
        let mut table = String::from(
            "\n| load | operations per second | CPU of the servers, µs each | CPU of the \
             generator, µs each |\n| --- | ---: | ---: | ---: |\n",
        );
        for (name, samples) in &self.samples {
            let load = medians(samples);
            let figures = [load.per_second, load.server_cpu_us, load.generator_cpu_us].map(number);
            table.push_str(&format!("| {name} | {} |\n", figures.join(" | ")));
        }
        table
    }

    pub(crate) fn document(&self) -> Value {
        let loads = self.samples.iter();
        loads
            .map(|(name, samples)| (name.as_str(), json!(medians(samples))))
            .collect()
    }
}
