//! The conformance suites for an implementation of [`Storage`].
//!
//! Run [`check_storage`] and [`check_raft_storage`] on your own storage in a test. Both built-in
//! implementations pass them. The suites find violations of the contract, but not the loss of
//! unsynced writes, which needs a simulated disk.

use std::path::PathBuf;
use std::sync::Arc;

use clusterkit_base::clock::SystemClock;
use clusterkit_base::storage::{Storage, StorageError};
use clusterkit_base::tasks::Execution;
use clusterkit_base::views::ViewCell;
use clusterkit_core::id::RaftId;
use openraft::testing::log::{StoreBuilder, Suite};

pub use clusterkit_base::testing::{StorageViolation, check_storage};

use crate::log::state_machine::StateMachine;
use crate::log::store::LogStore;
use crate::log::writer::Writer;
use crate::types::TypeConfig;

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
            Arc::new(SystemClock::new()),
        ));
        let machine = StateMachine::open(Arc::clone(&storage), writer, view, Execution::Threads)
            .map_err(|error| unusable(&error))?;
        Ok((Guard { storage }, log, machine))
    }
}
