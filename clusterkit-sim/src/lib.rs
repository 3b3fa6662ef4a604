//! Deterministic simulation testing for ClusterKit: runs a whole cluster in one process, in virtual
//! time, injects faults and checks invariants, all from one seed.
//!
//! The simulator runs the complete product over a simulated network and simulated disks. It reads
//! no real clock, thread, socket, disk or source of entropy, so the same seed gives the same
//! [`Trace`]. That needs `--cfg tokio_unstable`: see [`full`]. All randomness comes from an
//! [`Rng`], which splits into independent named streams.
//!
//! The result of one seed is a [`SeedOutcome`]. An invariant that does not hold is a [`Violation`],
//! which is a value and never a panic, because a panic inside a simulated host could stop the
//! runtime. The checkers in [`check`] also work on histories recorded outside the simulator.
//!
//! # Testing your application
//!
//! Implement [`Program`]: what a node runs, what a client does and which invariants must hold.
//! [`Simulation`] runs it as a cluster under faults, and shrinks the fault schedule of a failed run
//! to the few faults that cause the failure.
//!
//! ```
//! use clusterkit::ClusterKit;
//! use clusterkit::client::http::{ClientLimits, HttpClient, HttpRequest};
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
//!         let http = HttpClient::over(client.network(), ClientLimits::default());
//!         let response = http.send(&client.seeds()[0], HttpRequest::get("/v1/data/node-1")).await;
//!         match response.map(|response| response.into_body()) {
//!             Ok(greeting) if greeting == "node-1 is here" => Ok(()),
//!             other => Err(Violation::new("greeting", format!("{other:?}"), client.true_time())),
//!         }
//!     }
//! }
//!
//! let without_faults = "".parse().expect("an empty schedule is valid");
//! let report = Simulation::new(|_| Greeter).nodes(1).faults(without_faults).run(7);
//! assert_eq!(report.outcome.violation, None);
//! ```
//!
//! The example `failover` of this crate is a complete application with an invariant to check.
//!
//! The API is [`Program`], [`Simulation`], the types in their signatures, and the checkers in
//! [`check`]. The rest serves ClusterKit's own tests: it is internal, and any release may change
//! it.
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod check;
mod coverage;
pub mod disk;
pub mod full;
#[doc(hidden)]
pub mod internal;
mod outcome;
mod rng;
mod run;
mod schedule;
mod seed_lists;
mod standing;
mod trace;
mod violation;

pub use coverage::{CheckRecord, Checker};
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
