//! Runs a whole cluster with faults and checks in one process, in virtual time, from one seed.
//!
//! The simulator runs ClusterKit's own code at two levels ([`Level`]). *Core* runs only the pure
//! rules, over an idealised log: thousands of nodes and hours of virtual time in seconds. *Full*
//! runs the complete product over a simulated network and simulated disks. Neither level reads a
//! real clock, thread, socket, disk or source of entropy, so the same seed gives the same [`Trace`]
//! on any build.
//!
//! ```
//! use clusterkit_sim::Rng;
//!
//! let root = Rng::new(42);
//! let (mut network, mut clients) = (root.split("network"), root.split("clients"));
//! let delays: Vec<u64> = (0..3).map(|_| network.below(100)).collect();
//! // Numbers drawn from one stream do not change the other streams.
//! let mut again = Rng::new(42).split("network");
//! clients.u64();
//! assert_eq!(delays, (0..3).map(|_| again.below(100)).collect::<Vec<_>>());
//! ```
//!
//! The primary type is [`SeedOutcome`], the result of one seed. A broken promise is a [`Violation`],
//! which is a value and never a panic, because a panic inside a simulated host could end the
//! runtime.
//!
//! # Your own program
//!
//! A user implements [`Program`]: what a node runs, what a client does and which promises must
//! hold. [`Simulation`] runs it as a cluster with faults, and reduces the faults of a failed run to
//! the few that cause the failure.
//!
//! ```
//! use clusterkit::ClusterKit;
//! use clusterkit_sim::{SimClient, Process, Program, ProgramError, Simulation, Violation};
//!
//! /// Stores a greeting in the cluster and waits until it is stopped.
//! struct Greeter;
//!
//! #[async_trait::async_trait]
//! impl Program for Greeter {
//!     async fn node(&self, process: Process) -> Result<(), ProgramError> {
//!         let greeting = format!("{} is here", process.id());
//!         let cluster = ClusterKit::start(process.options().partitions(4)).await?;
//!         process.started(&cluster);
//!         cluster.set_data(process.id(), greeting.into_bytes()).await?;
//!         process.stopped().await;
//!         cluster.shutdown().await;
//!         Ok(())
//!     }
//!
//!     async fn verify(&self, client: SimClient) -> Result<(), Violation> {
//!         // Ask the nodes over `client.network()` whether every greeting is stored.
//!         assert!(!client.seeds().is_empty());
//!         Ok(())
//!     }
//! }
//!
//! let without_faults = "".parse().expect("an empty schedule is valid");
//! let report = Simulation::new(|_| Greeter).nodes(1).faults(without_faults).run(7);
//! assert_eq!(report.outcome.violation, None);
//! ```
//!
//! The example `failover` of this crate is a complete program with a promise to check.
//!
//! `cargo xtask sim` runs many seeds in several processes. It starts the binary of this crate.

pub mod check;
pub mod core_level;
mod deprecated;
pub mod disk;
pub mod full;
mod outcome;
mod rng;
mod run;
mod schedule;
mod seed_lists;
mod standing;
mod trace;
mod violation;

#[allow(deprecated, reason = "released names stay")]
pub use deprecated::{Client, Outcome, Report};
pub use full::{Failure, Observer, Process, Program, ProgramError, SimClient, Simulation, Totals};
pub use outcome::{Level, MalformedOutcome, OpenChecks, SeedOutcome};
pub use rng::Rng;
pub use run::{RunOptions, SeedReport};
pub use schedule::{
    DuelConfig, Fault, FaultKind, FaultSchedule, MalformedSchedule, ScheduleConfig, ScheduledFault,
    Shrunk, Side, Unsynced,
};
pub use trace::Trace;
pub use violation::Violation;
