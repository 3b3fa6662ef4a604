//! [`DiskView`]: what a read sees of one partition of an [`OnDisk`](crate::OnDisk) store.
//! `transaction` has the counterpart for `apply`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use clusterkit::id::PartitionId;
use clusterkit_core::planted;
use redb::{ReadOnlyTable, ReadableTableMetadata as _};

use crate::error::Error;
use crate::on_disk::buffer::Changes;
use crate::on_disk::records::{Fault, Inverted, Raw, Records, Scan, guarded};

/// The data of one partition at one moment: a map of byte strings, ordered by key. Its methods
/// block.
///
/// # Errors
/// Every method returns [`Error::Damaged`] if a record does not match its checksum, and
/// [`Error::Store`] if the disk fails.
pub struct DiskView {
    partition: PartitionId,
    /// The changes that the file may lack, the newest first.
    layers: Vec<Arc<Changes>>,
    /// `None`: the file has nothing of the partition.
    records: Result<Option<Readable>, Fault>,
    damage: Damage,
}

/// The limits on the sample that is read to estimate the size of a partition.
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
        layers: Vec<Arc<Changes>>,
        records: Result<Option<Readable>, Fault>,
        damage: Damage,
    ) -> Self {
        Self {
            partition,
            layers,
            records,
            damage,
        }
    }

    /// Returns a view without a file.
    pub(super) fn of(changes: Changes) -> Self {
        Self::new(
            PartitionId(0),
            vec![Arc::new(changes)],
            Ok(None),
            Damage::default(),
        )
    }

    /// Returns whether neither the buffer nor the file knows the partition.
    pub(super) const fn is_absent(&self) -> bool {
        self.layers.is_empty() && matches!(self.records, Ok(None))
    }

    /// Estimates the size of the partition: the number of records times the mean size of the first
    /// records, plus the buffered changes. Damage is left for a real read to find.
    pub(super) fn estimated_bytes(&self) -> Option<u64> {
        let buffered = self
            .layers
            .iter()
            .map(|layer| layer.data_bytes() as u64)
            .sum();
        let Some(records) = self.records.as_ref().ok()? else {
            return Some(buffered);
        };
        let mut count = 0;
        let mut bytes = 0;
        for record in records.scan_from(&[]).take(SAMPLED_RECORDS) {
            let (key, value) = record.ok()?;
            count += 1;
            bytes += key.len() + value.len();
            if bytes > SAMPLED_BYTES {
                break;
            }
        }
        let all = guarded(|| Ok(records.data.len()?)).ok()?;
        Some((all.saturating_mul(bytes as u64) / count.max(1)).saturating_add(buffered))
    }

    fn records(&self) -> Result<Option<&Readable>, Fault> {
        self.records
            .as_ref()
            .map(Option::as_ref)
            .map_err(Fault::clone)
    }

    pub(super) fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        match self.layers.iter().find_map(|layer| layer.get(key)) {
            Some(change) => Ok(change.as_deref().map(<[u8]>::to_vec)),
            None => self.records()?.map_or(Ok(None), |records| records.get(key)),
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> Result<bool, Fault> {
        match self.layers.iter().find_map(|layer| layer.get(key)) {
            Some(change) => Ok(change.is_some()),
            None => self
                .records()?
                .map_or(Ok(false), |records| records.contains(key)),
        }
    }

    pub(super) fn read_from<'a>(&'a self, start: &[u8]) -> Scan<'a> {
        let stored = match self.records() {
            Ok(Some(records)) => records.scan_from(start),
            empty => Box::new(empty.err().map(Err).into_iter()),
        };
        self.layers
            .iter()
            .rfold(stored, |older, layer| layer.overlay(start, older))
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
        self.read(key.as_ref()).map_err(|fault| self.error(fault))
    }

    /// Returns the keys that start with `prefix`, in ascending order, with their values.
    pub fn scan(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let prefix = prefix.as_ref().to_vec();
        self.scan_from(prefix.clone()).take_while(move |record| {
            record
                .as_ref()
                .map_or(true, |(key, _)| key.starts_with(&prefix))
        })
    }

    /// Returns the keys from `start` on, in ascending order, with their values.
    pub fn scan_from(
        &self,
        start: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let records = self.read_from(start.as_ref());
        records.map(|record| record.map_err(|fault| self.error(fault)))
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
