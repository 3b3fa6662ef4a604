//! [`Transaction`]: what `apply` sees of one partition of an [`OnDisk`](crate::OnDisk) store.
//! `view` has the counterpart for reads.

use std::cell::OnceCell;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use clusterkit_core::planted;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::on_disk::buffer::{Change, Changes};
use crate::on_disk::records::{Fault, Writable};
use crate::on_disk::view::DiskView;

/// The data of one partition while an operation is applied: a map of byte strings, ordered by key.
///
/// If the operation panics, or answers with a [`Rejection`](crate::typed::Rejection), its changes
/// are discarded.
///
/// Its methods return no errors, because the result of an operation must be the same on every
/// replica. If the disk fails or the data is damaged, reads find nothing from then on, the
/// transaction is rolled back, and its result is discarded.
pub struct Transaction<'a> {
    target: Target<'a>,
    failure: OnceCell<Fault>,
    /// The keys that the current operation has set in memory, in that order, each with the change
    /// that it has replaced.
    undo: Vec<(Arc<[u8]>, Option<Change>)>,
}

/// Where the changes of a transaction go.
pub(super) enum Target<'a> {
    Memory {
        before: &'a DiskView,
        changes: &'a mut Changes,
    },
    /// For an upgrade, which may change more than fits into memory.
    File(Box<Writable<'a>>),
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}

impl<'a> Transaction<'a> {
    /// Runs `work` on `target`. Returns the first failure of the store, if there was one.
    pub(super) fn on<T>(target: Target<'a>, work: impl FnOnce(&mut Self) -> T) -> Result<T, Fault> {
        let mut data = Self {
            target,
            failure: OnceCell::new(),
            undo: Vec::new(),
        };
        let result = work(&mut data);
        data.failure.into_inner().map_or(Ok(result), Err)
    }

    /// Calls the application's `apply`. Returns `None` if the store has failed, whether `apply`
    /// then returned or panicked.
    pub(super) fn run<T>(&mut self, apply: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.has_failed() {
            return None;
        }
        let answer = catch_unwind(AssertUnwindSafe(|| apply(self)));
        planted!(StorePanicIsSkipped if self.failure.take().is_some() =>
            resume_unwind(Box::new(())));
        if !self.has_failed() {
            Some(answer.unwrap_or_else(|panic| resume_unwind(panic)))
        } else {
            None
        }
    }

    /// Ends an operation, and discards its changes unless `is_kept` is true. Returns a hash of what
    /// it has changed.
    pub(super) fn end_operation(&mut self, is_kept: bool) -> u64 {
        planted!(FailureKeepsChanges => let is_kept = true);
        let Target::Memory { changes, .. } = &mut self.target else {
            return 0;
        };
        if !is_kept {
            for (key, replaced) in self.undo.drain(..).rev() {
                match replaced {
                    Some(change) => drop(changes.set(key, change)),
                    None => changes.forget(&key),
                }
            }
        }
        // Hash only the final value of each key, in key order: the order of the changes, and the
        // intermediate values, may differ on equal replicas.
        self.undo.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        self.undo.dedup_by(|one, other| one.0 == other.0);
        self.undo.drain(..).fold(0, |hash, (key, _)| {
            let value = changes.get(&key).and_then(Option::as_deref);
            xxh3_64_with_seed(&key, hash) ^ value.map_or(0, xxh3_64)
        })
    }

    fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    fn checked<T>(&self, result: Result<T, Fault>) -> Option<T> {
        result.map_err(|fault| self.failure.set(fault)).ok()
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        if self.has_failed() {
            return;
        }
        match &mut self.target {
            Target::Memory { changes, .. } => {
                let key = Arc::from(key);
                let replaced = changes.set(Arc::clone(&key), value.map(Into::into));
                self.undo.push((key, replaced));
            }
            Target::File(records) => {
                let replaced = records.set(key, value);
                self.checked(replaced);
            }
        }
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        if self.has_failed() {
            return None;
        }
        let key = key.as_ref();
        self.checked(match &self.target {
            Target::Memory { changes, .. } if let Some(change) = changes.get(key) => {
                Ok(change.as_deref().map(<[u8]>::to_vec))
            }
            Target::Memory { before, .. } => before.read(key),
            Target::File(records) => records.get(key),
        })?
    }

    /// Sets the value of `key`.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.set(key.as_ref(), Some(value.as_ref()));
    }

    /// Deletes `key`. Returns whether it existed.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> bool {
        let key = key.as_ref();
        let found = match &self.target {
            _ if self.has_failed() => Ok(false),
            Target::Memory { changes, .. } if let Some(change) = changes.get(key) => {
                Ok(change.is_some())
            }
            Target::Memory { before, .. } => before.contains(key),
            Target::File(records) => records.contains(key),
        };
        let existed = self.checked(found) == Some(true);
        if existed {
            self.set(key, None);
        }
        existed
    }

    /// Returns the keys that start with `prefix`, in ascending order, with their values.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let prefix = prefix.as_ref().to_vec();
        self.scan_from(prefix.clone())
            .take_while(move |(key, _)| key.starts_with(&prefix))
    }

    /// Returns the keys from `start` on, in ascending order, with their values.
    pub fn scan_from(&self, start: impl AsRef<[u8]>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let start = start.as_ref();
        let records = match &self.target {
            Target::Memory { before, changes } => changes.overlay(start, before.read_from(start)),
            Target::File(records) => records.scan_from(start),
        };
        records.map_while(|record| self.checked(record).filter(|_| !self.has_failed()))
    }
}
