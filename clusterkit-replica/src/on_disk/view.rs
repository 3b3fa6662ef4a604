//! What the application sees of one partition of an [`OnDisk`](crate::OnDisk) store: [`Transaction`] in `apply`, and
//! [`DiskView`] in a read.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use clusterkit::PartitionId;
use clusterkit_core::planted;
use redb::{ReadOnlyTable, ReadableTableMetadata as _};

use crate::error::Error;
use crate::on_disk::records::{Fault, Inverted, Raw, Records, Writable, guarded};

/// The data of one partition while an operation is applied: a map of byte strings, ordered by key.
///
/// Its methods return no errors, because the result of an operation must be the same on every replica. If the disk
/// fails or the data is damaged, reads find nothing from then on, the transaction is rolled back, and its result is
/// discarded.
pub struct Transaction<'a> {
    records: Writable<'a>,
    failure: OnceCell<Fault>,
    written_bytes: usize,
    freed_bytes: usize,
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}

impl<'a> Transaction<'a> {
    pub(super) const fn new(records: Writable<'a>) -> Self {
        Self {
            records,
            failure: OnceCell::new(),
            written_bytes: 0,
            freed_bytes: 0,
        }
    }

    /// Returns the number of written bytes and of those that they have replaced, or the first failure.
    pub(super) fn finish(self) -> Result<(usize, usize), Fault> {
        let bytes = (self.written_bytes, self.freed_bytes);
        self.failure.into_inner().map_or(Ok(bytes), Err)
    }

    /// Calls the application's `apply`. Returns `None` if the store has failed, whatever `apply` has made of that.
    pub(super) fn run<T>(&mut self, apply: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.has_failed() {
            return None;
        }
        let answer = catch_unwind(AssertUnwindSafe(|| apply(self)));
        planted!(StorePanicIsSkipped if self.failure.take().is_some() => resume_unwind(Box::new(())));
        (!self.has_failed()).then(|| answer.unwrap_or_else(|panic| resume_unwind(panic)))
    }

    fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    fn checked<T>(&self, result: Result<T, Fault>) -> Option<T> {
        result.map_err(|fault| self.failure.set(fault)).ok()
    }

    /// Returns whether `key` existed.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> bool {
        if self.has_failed() {
            return false;
        }
        let replaced = self.records.set(key, value);
        let replaced = self.checked(replaced).flatten();
        self.written_bytes += value.map_or(0, |it| key.len() + it.len());
        self.freed_bytes += replaced.unwrap_or(0);
        replaced.is_some()
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        if self.has_failed() {
            return None;
        }
        self.checked(self.records.get(key.as_ref()))?
    }

    /// Sets the value of `key`.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.set(key.as_ref(), Some(value.as_ref()));
    }

    /// Deletes `key`. Returns whether it existed.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> bool {
        self.set(key.as_ref(), None)
    }

    /// Returns the keys that start with `prefix`, in ascending order, with their values.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let prefix = prefix.as_ref().to_vec();
        self.scan_from(prefix.clone())
            .take_while(move |(key, _)| key.starts_with(&prefix))
    }

    /// Returns the keys from `start` on, in ascending order, with their values.
    pub fn scan_from(&self, start: impl AsRef<[u8]>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let records = self.records.scan_from(start.as_ref());
        records.map_while(|record| self.checked(record).filter(|_| !self.has_failed()))
    }
}

/// The data of one partition at one moment: a map of byte strings, ordered by key. Its methods block.
///
/// # Errors
/// Every method returns [`Error::Damaged`] if a record does not match its checksum, and [`Error::Store`] if the disk
/// fails.
pub struct DiskView {
    partition: PartitionId,
    /// `None`: the partition is empty.
    records: Result<Option<Readable>, Fault>,
    damage: Damage,
}

/// The most that is read to estimate the size of a partition.
const SAMPLED_RECORDS: usize = 64;
const SAMPLED_BYTES: usize = 64 << 10;

type Readable = Records<ReadOnlyTable<Raw, Raw>, ReadOnlyTable<Inverted, u64>>;

impl fmt::Debug for DiskView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskView").finish_non_exhaustive()
    }
}

impl DiskView {
    pub(super) const fn new(
        partition: PartitionId,
        records: Result<Option<Readable>, Fault>,
        damage: Damage,
    ) -> Self {
        Self {
            partition,
            records,
            damage,
        }
    }

    pub(super) const fn has_no_tables(&self) -> bool {
        matches!(self.records, Ok(None))
    }

    /// Returns the number of records times the mean size of the first ones. Damage is left for a real read to find.
    pub(super) fn estimated_bytes(&self) -> Option<u64> {
        let Some(records) = self.records.as_ref().ok()? else {
            return Some(0);
        };
        let (mut count, mut bytes) = (0, 0);
        for record in records.scan_from(&[]).take(SAMPLED_RECORDS) {
            let (key, value) = record.ok()?;
            (count, bytes) = (count + 1, bytes + key.len() + value.len());
            if bytes > SAMPLED_BYTES {
                break;
            }
        }
        let all = guarded(|| Ok(records.data.len()?)).ok()?;
        Some(all.saturating_mul(bytes as u64) / count.max(1))
    }

    fn records(&self) -> Result<Option<&Readable>, Error> {
        let records = self.records.as_ref().map(Option::as_ref);
        records.map_err(|fault| self.error(fault.clone()))
    }

    fn error(&self, fault: Fault) -> Error {
        let partition = self.partition;
        self.damage.note(partition, &fault);
        match fault {
            Fault::Damaged(_) => Error::Damaged { partition },
            Fault::Io(error) | Fault::Failed(error) => Error::Store(error.into()),
        }
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let found = self.records()?.map_or(Ok(None), |it| it.get(key.as_ref()));
        found.map_err(|fault| self.error(fault))
    }

    /// Returns the keys that start with `prefix`, in ascending order, with their values.
    pub fn scan(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let prefix = prefix.as_ref().to_vec();
        self.scan_from(prefix.clone()).take_while(move |it| {
            it.as_ref()
                .map_or(true, |(key, _)| key.starts_with(&prefix))
        })
    }

    /// Returns the keys from `start` on, in ascending order, with their values.
    pub fn scan_from(
        &self,
        start: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let records: Box<dyn Iterator<Item = _>> = match self.records() {
            Ok(Some(records)) => {
                let records = records.scan_from(start.as_ref());
                Box::new(records.map(|it| it.map_err(|fault| self.error(fault))))
            }
            empty => Box::new(empty.err().map(Err).into_iter()),
        };
        records
    }
}

/// The partitions in which damage was found, and the first IO error. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Damage(Arc<Found>);

#[derive(Default)]
struct Found {
    partitions: Mutex<BTreeSet<PartitionId>>,
    io_error: OnceLock<String>,
}

impl Damage {
    pub(super) fn partitions(&self) -> MutexGuard<'_, BTreeSet<PartitionId>> {
        let partitions = self.0.partitions.lock();
        partitions.unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a [`DiskView`] exists: only views have clones.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns the first [`Fault::Io`].
    pub(super) fn io_error(&self) -> Option<String> {
        self.0.io_error.get().cloned()
    }

    pub(super) fn note_io_error(&self, fault: &Fault) {
        if let Fault::Io(error) = fault {
            self.0.io_error.get_or_init(|| error.clone());
        }
    }

    pub(super) fn note(&self, partition: PartitionId, fault: &Fault) {
        self.note_io_error(fault);
        planted!(StorePanicIsSkipped => return);
        if matches!(fault, Fault::Damaged(_)) && self.partitions().insert(partition) {
            tracing::error!(%partition, "{fault}");
        }
    }

    pub(super) fn forget(&self, partition: PartitionId) {
        self.partitions().remove(&partition);
    }
}
