//! [`Simulation`]: runs a user's application under faults, one seed after another.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::plan::Plan;
use super::program::{Cast, Program};
use super::thread::run_as;
use crate::{
    FaultKind, FaultSchedule, Level, OpenChecks, Rng, RunOptions, SeedOutcome, SeedReport,
    Violation,
};

/// Default number of clients.
const CLIENTS: u32 = 2;
/// Maximum number of runs for shrinking one schedule.
const SHRINK_TRIES: u32 = 200;

/// Runs a user's [`Program`] as a whole cluster under faults, from seeds.
///
/// The number of nodes, the zones and the faults are drawn from the seed unless they are set here.
/// Every run checks the invariants of ClusterKit, as `cargo xtask sim` does: equal states, one
/// leader per term, one primary per epoch, and recovery after the last fault. The application
/// checks its own invariants in [`Program::check`] and [`Program::verify`].
///
/// A seed repeats the same run in builds with `--cfg tokio_unstable` (`RUSTFLAGS`). In other builds
/// there may be small differences, because the randomness inside tokio cannot be seeded.
///
/// The example `clusterkit-sim/examples/failover` is a complete application with an invariant to
/// check.
pub struct Simulation {
    make: Make,
    options: RunOptions,
    clients: u32,
    unwanted: Vec<FaultKind>,
}

/// Creates the application of a run.
type Make = Arc<dyn Fn(&mut Rng) -> Arc<dyn Program> + Send + Sync>;

/// Totals over all seeds that ran.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Totals {
    /// Number of seeds.
    pub seeds: u64,
    /// Virtual time of all runs, in hours.
    pub virtual_hours: f64,
    /// The checks that gave no verdict.
    pub open_checks: OpenChecks,
}

/// The first seed that violated an invariant.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// The seed. [`Simulation::run`] reproduces the failure.
    pub seed: u64,
    /// The violated invariant.
    pub violation: Violation,
    /// The smallest fault schedule found that still causes the violation, for
    /// [`Simulation::faults`].
    pub faults: FaultSchedule,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.seed;
        let violation = &self.violation;
        write!(
            f,
            "seed {seed}: {violation}; with these faults:\n{}",
            self.faults
        )
    }
}

impl std::error::Error for Failure {}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("options", &self.options)
            .field("clients", &self.clients)
            .field("unwanted", &self.unwanted)
            .finish_non_exhaustive()
    }
}

impl Simulation {
    /// Returns a simulation that calls `make` for each run. The application can draw its own
    /// settings from the given randomness.
    #[must_use]
    pub fn new<P: Program>(make: impl Fn(&mut Rng) -> P + Send + Sync + 'static) -> Self {
        Self {
            make: Arc::new(move |rng| Arc::new(make(rng))),
            options: RunOptions::default(),
            clients: CLIENTS,
            unwanted: Vec::new(),
        }
    }

    /// Sets the number of nodes at the start, 1 to 200. Default: 1 to 9, drawn from the seed.
    #[must_use]
    pub const fn nodes(mut self, nodes: u32) -> Self {
        self.options.nodes = Some(nodes);
        self
    }

    /// Sets the number of clients, at most 100. Default 2.
    #[must_use]
    pub const fn clients(mut self, clients: u32) -> Self {
        self.clients = clients;
        self
    }

    /// Sets the faults. Default: drawn from the seed.
    #[must_use]
    pub fn faults(mut self, faults: FaultSchedule) -> Self {
        self.options.faults = Some(faults);
        self
    }

    /// Excludes faults of these kinds, which the application does not claim to tolerate.
    #[must_use]
    pub fn without(mut self, kinds: &[FaultKind]) -> Self {
        self.unwanted.extend_from_slice(kinds);
        self
    }

    /// Keeps the readable lines of the trace: [`SeedReport::trace`].
    #[must_use]
    pub const fn trace(mut self) -> Self {
        self.options.trace = true;
        self
    }

    /// Runs one seed.
    ///
    /// # Panics
    /// If the application panics outside of a task.
    #[must_use]
    pub fn run(&self, seed: u64) -> SeedReport {
        self.run_with(seed, self.options.clone())
    }

    /// Runs the seeds in order until one violates an invariant, and then shrinks the fault schedule
    /// of that seed.
    ///
    /// # Errors
    /// [`Failure`], the first seed with a violation.
    ///
    /// # Panics
    /// If the application panics outside of a task.
    pub fn check(&self, seeds: RangeInclusive<u64>) -> Result<Totals, Failure> {
        let mut totals = Totals::default();
        for seed in seeds {
            let report = self.run(seed);
            let SeedOutcome {
                violation,
                virtual_time,
                open_checks,
                ..
            } = report.outcome;
            totals.seeds += 1;
            totals.open_checks += open_checks;
            totals.virtual_hours += virtual_time.as_secs_f64() / 3_600.0;
            if let Some(violation) = violation {
                let faults = self.shrink(seed, &violation.rule, &report.faults);
                return Err(Failure {
                    seed,
                    violation,
                    faults,
                });
            }
        }
        Ok(totals)
    }

    /// Returns the smallest subset of `faults` found that still breaks `rule`.
    fn shrink(&self, seed: u64, rule: &str, faults: &FaultSchedule) -> FaultSchedule {
        let breaks = |faults: &FaultSchedule| {
            let mut options = self.options.clone();
            options.faults = Some(faults.clone());
            let again = self.run_with(seed, options).outcome.violation;
            again.is_some_and(|violation| violation.rule == rule)
        };
        faults.shrink(SHRINK_TRIES, breaks).schedule
    }

    fn run_with(&self, seed: u64, options: RunOptions) -> SeedReport {
        let make = Arc::clone(&self.make);
        let clients = self.clients;
        let unwanted = self.unwanted.clone();
        run_as(seed, options, move |mut setting| {
            let cast = Cast {
                program: make(&mut setting.root.split("program")),
                about: Level::Full.to_string(),
                clients,
                unwanted,
                has_store: false,
                has_accidents: false,
                may_diverge: false,
                serves_records: false,
                has_tokens: false,
                is_on_etcd: false,
            };
            let faults = setting
                .faults
                .take()
                .unwrap_or_else(|| setting.draw_faults(&cast));
            Plan {
                cast,
                faults,
                etcd: None,
            }
        })
    }
}
