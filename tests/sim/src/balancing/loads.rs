//! The load patterns of the model, as requests per second for each partition, and the benchmark run
//! that measures one pattern.

use clusterkit_core::load::BalanceMode;
use fastrand::Rng;

use super::model::{INTERVAL, Model};

/// The mean load of a node, in requests per second.
const NODE_RATE: f64 = 1_000.0;

const ZIPF_KEYS: u32 = 1_000_000;

/// Noise is correlated over this many seconds.
const NOISE_SECONDS: f64 = 60.0;

/// The number of samples in half an hour.
const HALF_HOUR: usize = 120;

/// How the requests spread over the partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pattern<'a> {
    Uniform,
    /// Zipf 0.99 over a million keys.
    Zipf,
    /// Two tenants for every three nodes, each with 20 to 70 % of a node's load. The rest is
    /// uniform.
    Tenants,
    /// Like `Tenants`, but with new tenants every half hour.
    ChangingTenants,
    /// The requests of each key.
    Trace(&'a [f64]),
}

impl Pattern<'_> {
    pub(crate) fn draw(self, rng: &mut Rng, nodes: usize, partitions: usize) -> Vec<f64> {
        let mut rates = vec![0.0; partitions];
        let total = NODE_RATE * nodes as f64;
        let mut add = |rng: &mut Rng, rate| rates[rng.usize(..partitions)] += rate;
        match self {
            Self::Uniform => {}
            Self::Zipf => (1..=ZIPF_KEYS).for_each(|rank| add(rng, f64::from(rank).powf(-0.99))),
            Self::Trace(keys) => keys.iter().for_each(|requests| add(rng, *requests)),
            Self::Tenants | Self::ChangingTenants => {
                for _ in 0..nodes * 2 / 3 {
                    let share = 0.2 + 0.5 * rng.f64();
                    add(rng, NODE_RATE * share);
                }
            }
        }
        let sum: f64 = rates.iter().sum();
        let complete = |rate: f64| match self {
            Self::Zipf | Self::Trace(_) => rate * total / sum,
            _ => rate + (total - sum) / partitions as f64,
        };
        rates.into_iter().map(complete).collect()
    }
}

/// The noise of each partition, with this standard deviation relative to its rate.
#[derive(Debug)]
pub(crate) struct Noise(pub(crate) f64, pub(crate) Vec<f64>);

impl Noise {
    /// Returns `rates` in the next interval.
    pub(crate) fn apply(&mut self, rng: &mut Rng, rates: &[f64]) -> Vec<f64> {
        let memory = (-INTERVAL.as_secs_f64() / NOISE_SECONDS).exp();
        self.1.resize(rates.len(), 0.0);
        let next = |(state, rate): (&mut f64, &f64)| {
            let radius = (-2.0 * (1.0 - rng.f64()).ln()).sqrt();
            let normal = radius * (std::f64::consts::TAU * rng.f64()).cos();
            *state = memory * *state + (1.0 - memory * memory).sqrt() * normal;
            rate * (1.0 + self.0 * *state).max(0.0)
        };
        self.1.iter_mut().zip(rates).map(next).collect()
    }
}

/// The means over minutes 30 to 90 of several runs. The load is computed from the rates without
/// their noise.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Figures {
    /// The load of the busiest node divided by the mean load: with balancing by load, and with
    /// placement by partition count alone.
    pub(crate) by_load: f64,
    pub(crate) by_count: f64,
    /// The same ratio for the best possible placement. It is 1, or the hottest partition's load
    /// over the mean if that is higher.
    pub(crate) bound: f64,
    /// The steps in that hour, in percent of the partitions.
    pub(crate) steps_percent: f64,
}

/// Runs `pattern` for 90 minutes with each of `seeds` seeds, on equal nodes with three replicas.
pub(crate) fn measure(
    nodes: usize,
    partitions: u32,
    pattern: Pattern<'_>,
    noise: f64,
    seeds: u32,
) -> Figures {
    let mut figures = Figures::default();
    for seed in 1..=seeds {
        let cluster = |mode| Model::new(&vec![(1, ""); nodes], partitions, 3, mode);
        let mut model = cluster(BalanceMode::Primaries);
        let by_count = cluster(BalanceMode::Off);
        let rng = &mut Rng::with_seed(seed.into());
        let mut noise = Noise(noise, Vec::new());
        let mut base = Vec::new();
        for sample in 0..3 * HALF_HOUR {
            if sample == 0
                || (sample % HALF_HOUR == 0 && matches!(pattern, Pattern::ChangingTenants))
            {
                base = pattern.draw(rng, nodes, partitions as usize);
            }
            let rates = noise.apply(rng, &base);
            let (load, bound) = model.imbalance(&base);
            let (unbalanced, _) = by_count.imbalance(&base);
            let steps = model.sample(&rates).len();
            if steps > 0 {
                model.settle();
            }
            if sample >= HALF_HOUR {
                let share = 1.0 / (2 * HALF_HOUR) as f64 / f64::from(seeds);
                figures.by_load += load * share;
                figures.by_count += unbalanced * share;
                figures.bound += bound * share;
                figures.steps_percent += 100.0 * steps as f64 / f64::from(partitions * seeds);
            }
        }
    }
    figures
}
