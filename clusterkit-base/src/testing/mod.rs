//! Conformance suites for the traits of this crate, and checks of stored formats.
//!
//! [`check_storage`] checks a storage, and [`check_engine`] a control plane. [`check_golden`]
//! checks that this build reads the formats of every feature level, and [`damaged`] generates fuzz
//! input for decoders.

mod control;
mod damage;
mod golden;
mod storage;

pub use self::control::{ControlViolation, check_control_plane, check_engine};
pub use self::damage::damaged;
pub use self::golden::{check_golden, check_own_golden, compare};
pub use self::storage::check_storage;
use crate::storage::StorageError;

/// A violation of the contract of [`Storage`](crate::storage::Storage), or of a file format.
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
