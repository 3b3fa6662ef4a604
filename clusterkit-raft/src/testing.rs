//! Conformance checks for implementations of this crate's traits.
//!
//! Run [`check_storage`] and [`check_raft_storage`] on your own [`Storage`] in a test. The two implementations
//! in this crate pass the same checks. The checks find violations of the contract, but not the loss of
//! unsynced writes, which needs a simulated disk. [`check_engine`] checks a control plane. [`check_golden`] checks
//! that this build reads the formats of every feature level, and [`damaged`] generates fuzz input for decoders.

mod control;
mod damage;
mod golden;
mod storage;

use std::path::PathBuf;
use std::sync::Arc;

use clusterkit_core::id::RaftId;
use openraft::testing::log::{StoreBuilder, Suite};

pub use self::control::{ControlViolation, check_control_plane, check_engine};
pub use self::damage::damaged;
#[cfg(test)]
pub(crate) use self::golden::compare;
pub use self::golden::{check_golden, check_own_golden};
pub use self::storage::check_storage;
use crate::log::state_machine::StateMachine;
use crate::log::store::LogStore;
use crate::log::writer::Writer;
use crate::member::view::ViewCell;
use crate::rt::clock::SystemWallClock;
use crate::rt::execution::Execution;
use crate::storage::{Storage, StorageError};
use crate::types::TypeConfig;

/// A violation of the contract of [`Storage`], or of a file format.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageViolation {
    /// A call failed that must succeed.
    #[error("{step} failed")]
    Failed {
        /// The step of the check.
        step: &'static str,
        /// The returned error.
        source: StorageError,
    },
    /// A call returned a wrong value.
    #[error("{step}: expected {expected}, found {found}")]
    Unexpected {
        /// The step of the check.
        step: &'static str,
        /// The value that the contract requires.
        expected: String,
        /// The returned value.
        found: String,
    },
}

/// Runs openraft's storage test suite on the log store and the state machine of this crate.
///
/// `fresh` must return a new, empty storage for each test.
///
/// # Errors
/// [`StorageError`] if a new storage cannot be used at all.
///
/// # Panics
/// If a test fails; the message names the violated rule.
///
/// # Cancel safety
/// Dropping the future ends the run.
pub async fn check_raft_storage<S: Storage>(
    fresh: impl Fn() -> Result<S, StorageError> + Send + Sync,
) -> Result<(), StorageError> {
    must_be_empty(&fresh()?)?;
    let outcome = Suite::<TypeConfig, LogStore, StateMachine, _, Guard>::test_all(Builder(fresh));
    Box::pin(outcome)
        .await
        .map_err(|error| StorageError::Corrupted {
            path: PathBuf::from("the storage under test"),
            detail: error.to_string(),
        })
}

fn must_be_empty(storage: &dyn Storage) -> Result<(), StorageError> {
    match storage.log_bounds()? {
        None => Ok(()),
        Some((first, last)) => Err(StorageError::damaged(
            storage,
            format_args!("a fresh storage holds the log from {first} to {last}"),
        )),
    }
}

struct Builder<F>(F);

/// Closes the storage when a test of the suite is over.
struct Guard {
    storage: Arc<dyn Storage>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.storage.close();
    }
}

impl<S, F> StoreBuilder<TypeConfig, LogStore, StateMachine, Guard> for Builder<F>
where
    S: Storage,
    F: Fn() -> Result<S, StorageError> + Send + Sync,
{
    async fn build(
        &self,
    ) -> Result<(Guard, LogStore, StateMachine), openraft::StorageError<TypeConfig>> {
        let unusable = |error: &dyn std::error::Error| {
            openraft::StorageError::read(
                <TypeConfig as openraft::type_config::TypeConfigExt>::err_from_string(error),
            )
        };
        let storage = (self.0)().map_err(|error| unusable(&error))?;
        let storage: Arc<dyn Storage> = Arc::new(storage);
        let writer = Writer::start(Arc::clone(&storage), Execution::Threads)
            .map_err(|error| unusable(&error))?;
        let log = LogStore::open(Arc::clone(&storage), writer.clone())
            .map_err(|error| unusable(&error))?;
        let view = Arc::new(ViewCell::new(
            RaftId(1),
            Arc::default(),
            Arc::new(SystemWallClock),
        ));
        let machine = StateMachine::open(Arc::clone(&storage), writer, view, Execution::Threads)
            .map_err(|error| unusable(&error))?;
        Ok((Guard { storage }, log, machine))
    }
}
