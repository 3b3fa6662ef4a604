//! Checkers that judge a run only by what it recorded.
//!
//! A simulation (of either level) or a test with real processes records what clients, hooks, owners
//! and replicas did, in the types of these modules, and passes the record to a checker. The checker
//! returns a broken promise as a [`Violation`]. All work is bounded and
//! deterministic: the same record has the same verdict on every build.
//!
//! | module | judges | from |
//! | --- | --- | --- |
//! | [`linear`] | linearizability, key by key | a [`History`] |
//! | [`records`] | the promises of the key-value service: no write is lost, no value is invented | a [`History`], the copies at the end |
//! | [`hooks`] | at least once, in order, rejoin first | committed events, calls of each process |
//! | [`owners`] | one primary per partition and epoch, tokens that never overlap | claims in true time |
//! | [`replicas`] | equal state at equal index, a log that never changes | hashes as they are made |
//!
//! ```
//! use std::time::Duration;
//!
//! use clusterkit_sim::check::linear::{self, Linear};
//! use clusterkit_sim::check::{Answer, ClientCall, History, Ending, Seen, Value};
//!
//! let at = Duration::from_millis;
//! let mut history = History::new();
//! let write = history.invoke(1, "color", ClientCall::Write(Value(7)), at(10));
//! let read = history.invoke(2, "color", ClientCall::Read { fresh: true }, at(12));
//! let found = Answer::Found(Seen::Value(Value(7), None));
//! history.ended(read, at(15), Ending::Done(found));
//! history.ended(write, at(90), Ending::Unknown); // Timed out, but it was applied.
//! assert_eq!(linear::check(&history, 100_000), Ok(Linear::Holds));
//!
//! let late = history.invoke(2, "color", ClientCall::Read { fresh: true }, at(95));
//! history.ended(late, at(96), Ending::Done(Answer::Found(Seen::Absent)));
//! let violation = linear::check(&history, 100_000).unwrap_err();
//! assert_eq!(violation.rule, "linearizable");
//! ```

mod deprecated;
mod history;
pub mod hooks;
pub mod linear;
pub mod owners;
pub mod records;
pub mod replicas;
#[cfg(test)]
mod testing;

use crate::Violation;
#[allow(deprecated, reason = "released names stay")]
pub use deprecated::Call;
pub use history::{
    Answer, CallTicket, ClientCall, ClientOperation, Ending, History, Precondition, Seen, Value,
    WriteVersion,
};
