//! [`Comparison`]: applies each batch to a storage and to a model, and compares their reads.
//! `workload.rs` generates the batches.

use std::fmt::Display;

use bytes::Bytes;
use fastrand::Rng;
use xxhash_rust::xxh3::xxh3_64;

use super::workload::{KEYS, Workload, set};
use crate::storage::{LogRecord, MemoryStorage, Storage, StorageError, WriteOp};
use crate::testing::StorageViolation;

/// The most bytes that [`Storage::read_log`] may add to the length of each record.
const OVERHEAD_MAX_BYTES: usize = 64;

/// The number of random ranges that are read after each step.
const RANGE_READS: usize = 4;

/// The maximum number of a batch's operations that are listed in a violation.
const LISTED_MAX: usize = 6;

pub(super) type Checked<T = ()> = Result<T, StorageViolation>;
type Open<'a> = &'a mut dyn FnMut() -> Result<Box<dyn Storage>, StorageError>;

pub(super) struct Comparison<'a> {
    open: Open<'a>,
    storage: Box<dyn Storage>,
    model: MemoryStorage,
    feature_level: Option<u32>,
    /// The values of the per-record overhead that are consistent with all size-limited reads so
    /// far.
    overheads: Vec<usize>,
    rng: Rng,
    phase: &'static str,
    seed: u64,
    /// The number of batches in this phase.
    step: usize,
    /// What was last done to the storage.
    action: String,
}

impl<'a> Comparison<'a> {
    pub(super) fn open(open: Open<'a>) -> Checked<Self> {
        let phase = "opening empty";
        let mut comparison = Self {
            storage: open().map_err(failed(phase))?,
            open,
            model: MemoryStorage::new(),
            feature_level: None,
            overheads: (0..=OVERHEAD_MAX_BYTES).collect(),
            rng: Rng::with_seed(0),
            phase,
            seed: 0,
            step: 0,
            action: String::from("open"),
        };
        comparison.compare()?;
        Ok(comparison)
    }

    /// Starts a phase, and returns the source of its operations.
    pub(super) fn begin(&mut self, phase: &'static str, seed: u64) -> Workload {
        self.phase = phase;
        self.seed = seed;
        self.step = 0;
        Workload::new(seed)
    }

    pub(super) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// Reports `level` now, and after each reopening, as a node does.
    pub(super) fn set_feature_level(&mut self, level: u32) {
        self.feature_level = Some(level);
        self.storage.set_feature_level(level);
    }

    pub(super) fn write(&mut self, batch: &[WriteOp]) -> Checked {
        self.step += 1;
        self.action = describe_batch(batch);
        self.on_both("write", |storage| storage.write(batch))?;
        self.compare()
    }

    /// Reopens the storage while the closed instance still exists, as happens when an application
    /// keeps a stopped node.
    pub(super) fn reopen(&mut self) -> Checked {
        self.storage.close();
        self.storage = (self.open)().map_err(failed("opening again after close"))?;
        if let Some(level) = self.feature_level {
            self.storage.set_feature_level(level);
        }
        self.action.push_str(" and reopening");
        self.compare()
    }

    /// Checks that a closed storage refuses either every call, or no call, as with the default of
    /// [`Storage::close`].
    pub(super) fn close_and_use(&mut self) -> Checked {
        let batch = [set(KEYS[0], Bytes::from_static(b"closing"))];
        self.write(&batch)?;
        self.storage.close();
        self.action.push_str(" and close");
        let errors = [
            ("write", self.storage.write(&batch).err()),
            ("log_bounds", self.storage.log_bounds().err()),
            ("read_log", self.storage.read_log(0, 1, 0).err()),
            ("meta", self.storage.meta(KEYS[0]).err()),
            ("snapshot", self.storage.snapshot().err()),
        ];
        let is_closed = errors.iter().any(|(_, error)| error.is_some());
        for (call, error) in errors {
            if is_closed && !matches!(error, Some(StorageError::Closed { .. })) {
                return Err(self.unexpected(call, "the error Closed", format!("{error:?}")));
            }
        }
        self.reopen()
    }

    pub(super) fn drop_and_reopen(mut self) -> Checked {
        drop(self.storage);
        self.storage = match (self.open)() {
            Ok(storage) => storage,
            Err(error @ StorageError::Corrupted { .. }) => return Err(failed(self.phase)(error)),
            // The contract lets a storage keep its lock until `close`.
            Err(_) => return Ok(()),
        };
        self.action.push_str(" and reopening");
        self.compare()?;
        self.storage.close();
        Ok(())
    }

    fn compare(&mut self) -> Checked {
        let (bounds, found) = self.on_both("log_bounds", |storage| storage.log_bounds())?;
        if found != bounds {
            return Err(self.unexpected("log_bounds", format!("{bounds:?}"), format!("{found:?}")));
        }
        for key in KEYS {
            self.compare_value(&format!("meta({key:?})"), |storage| storage.meta(key))?;
        }
        self.compare_value("snapshot", |storage| storage.snapshot())?;
        self.compare_log(0, u64::MAX, usize::MAX)?;
        let (first, last) = bounds.unwrap_or_default();
        self.compare_log(last, last + 1, 0)?;
        for _ in 0..RANGE_READS {
            let from = self.rng.u64(first.saturating_sub(2)..last + 3);
            let until = self.rng.u64(from..last + 4);
            let records = self.compare_log(from, until, usize::MAX)?;
            // Choose a size limit within one byte of the end of a record.
            let prefix = &records[..self.rng.usize(..=records.len())];
            let bytes: usize = prefix.iter().map(|record| record.bytes.len()).sum();
            let max_bytes = self.rng.usize(bytes.saturating_sub(1)..=bytes + 1);
            self.compare_log(from, until, max_bytes)?;
        }
        Ok(())
    }

    fn compare_value(
        &self,
        call: &str,
        read: impl Fn(&dyn Storage) -> Result<Option<Bytes>, StorageError>,
    ) -> Checked {
        let (expected, found) = self.on_both(call, read)?;
        if found == expected {
            return Ok(());
        }
        let describe = |value: Option<Bytes>| {
            value
                .as_deref()
                .map_or_else(|| "None".into(), describe_bytes)
        };
        Err(self.unexpected(call, describe(expected), describe(found)))
    }

    fn compare_log(&mut self, from: u64, until: u64, max_bytes: usize) -> Checked<Vec<LogRecord>> {
        let call = format!("read_log({from}, {until}, {max_bytes})");
        let (expected, found) =
            self.on_both(&call, |storage| storage.read_log(from, until, max_bytes))?;
        if let Some((expected, found)) = expected
            .iter()
            .zip(&found)
            .find(|(expected, found)| expected != found)
        {
            let describe = |record: &LogRecord| {
                format!(
                    "record {} with {}",
                    record.index,
                    describe_bytes(&record.bytes)
                )
            };
            return Err(self.unexpected(&call, describe(expected), describe(found)));
        }
        let count = |overhead| {
            let mut total = 0;
            let exceeding = expected.iter().position(|record| {
                total += record.bytes.len() + overhead;
                total > max_bytes
            });
            exceeding.map_or(expected.len(), |at| at + 1)
        };
        let expected_count = count(self.overheads[0]);
        self.overheads
            .retain(|&overhead| count(overhead) == found.len());
        if self.overheads.is_empty() {
            return Err(self.unexpected(&call, format!("{expected_count} records"), found.len()));
        }
        Ok(found)
    }

    /// Returns the results of the model and of the storage.
    fn on_both<T>(
        &self,
        call: &str,
        run: impl Fn(&dyn Storage) -> Result<T, StorageError>,
    ) -> Checked<(T, T)> {
        let expected = run(&self.model).expect("invariant: a MemoryStorage never fails");
        let found = run(&*self.storage).map_err(|source| {
            // `Failed` has no field for the seed and the step, so they are logged.
            tracing::error!("{} failed", self.place(call));
            failed(self.phase)(source)
        })?;
        Ok((expected, found))
    }

    fn unexpected(
        &self,
        call: &str,
        expected: impl Display,
        found: impl Display,
    ) -> StorageViolation {
        StorageViolation::Unexpected {
            step: self.phase,
            expected: expected.to_string(),
            found: format!("{found} in {}", self.place(call)),
        }
    }

    fn place(&self, call: &str) -> String {
        format!(
            "{call} (seed {}, step {}: {})",
            self.seed, self.step, self.action
        )
    }
}

fn failed(step: &'static str) -> impl Fn(StorageError) -> StorageViolation {
    move |source| StorageViolation::Failed { step, source }
}

fn describe_bytes(bytes: &[u8]) -> String {
    format!("{} bytes (hash {:08x})", bytes.len(), xxh3_64(bytes) >> 32)
}

fn describe_batch(batch: &[WriteOp]) -> String {
    let describe = |operation: &WriteOp| match operation {
        WriteOp::Append(record) => {
            format!("Append({}, {} bytes)", record.index, record.bytes.len())
        }
        WriteOp::SetMeta { key, value } => format!("SetMeta({key:?}, {} bytes)", value.len()),
        WriteOp::SaveSnapshot(bytes) => format!("SaveSnapshot({} bytes)", bytes.len()),
        WriteOp::TruncateFrom(_) | WriteOp::PurgeThrough(_) => format!("{operation:?}"),
    };
    let mut listed: Vec<String> = batch.iter().take(LISTED_MAX).map(describe).collect();
    if batch.len() > LISTED_MAX {
        listed.push(format!("{} more", batch.len() - LISTED_MAX));
    }
    format!("[{}]", listed.join(", "))
}
