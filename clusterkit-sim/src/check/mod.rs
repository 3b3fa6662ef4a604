//! Checkers that verify a run from its recorded history alone.
//!
//! A simulation (at the core level or the full level) or a test with real processes records what
//! clients, hooks, primaries and replicas did, in the types of these modules, and passes the record
//! to a checker. The checker returns a [`Violation`] if an invariant does not hold. All work is
//! bounded and deterministic: the same record gives the same result on every build.
//!
//! | module | checks | input |
//! | --- | --- | --- |
//! | [`linear`] | linearizability, key by key | a [`History`] |
//! | [`records`] | the key-value service loses no write and invents no value | a [`History`], the final replicas |
//! | [`hooks`] | at-least-once delivery, in order, rejoin first | committed events, calls of each process |
//! | [`owners`] | one primary per partition and epoch, tokens that never overlap | claims in true time |
//! | [`replicas`] | equal state at equal index, committed entries never change | hashes, as the run produces them |
//!
//! ```
//! use std::time::Duration;
//!
//! use clusterkit_sim::check::linear::{self, Linear};
//! use clusterkit_sim::check::{ClientCall, History, Outcome, Response, Seen, Value};
//!
//! let at = Duration::from_millis;
//! let mut history = History::new();
//! let write = history.invoke(1, "color", ClientCall::Write(Value(7)), at(10));
//! let read = history.invoke(2, "color", ClientCall::Read { fresh: true }, at(12));
//! let found = Response::Found(Seen::Value(Value(7), None));
//! history.ended(read, at(15), Outcome::Done(found));
//! history.ended(write, at(90), Outcome::Unknown); // Timed out, but it was applied.
//! assert_eq!(linear::check(&history, 100_000), Ok(Linear::Holds));
//!
//! let late = history.invoke(2, "color", ClientCall::Read { fresh: true }, at(95));
//! history.ended(late, at(96), Outcome::Done(Response::Found(Seen::Absent)));
//! let violation = linear::check(&history, 100_000).unwrap_err();
//! assert_eq!(violation.rule, "linearizable");
//! ```

mod history;
pub mod hooks;
pub mod linear;
pub mod owners;
pub mod records;
pub mod replicas;
#[cfg(test)]
mod testing;

use crate::Violation;
pub use history::{
    CallTicket, ClientCall, ClientOperation, History, Outcome, Precondition, Response, Seen, Value,
    WriteVersion,
};
