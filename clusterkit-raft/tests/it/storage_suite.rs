//! `check_storage` notices each planted bug. `storage.rs` runs it on the storages of this crate.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{self, ThreadId};

use bytes::Bytes;
use clusterkit_base::storage::{LogRecord, Storage, StorageError, WriteOp};
use clusterkit_base::testing::{StorageViolation, check_storage};

macro_rules! flaws {
    ($($name:ident)*) => {
        #[derive(Clone, Copy, Debug, PartialEq)]
        enum Flaw { $($name),* }

        const FLAWS: &[Flaw] = &[$(Flaw::$name),*];
    };
}

flaws! {
    LittleEndianOrder DecimalOrder Index32Bits IndexZeroMeansEmpty
    TruncateKeepsItsIndex PurgeKeepsItsIndex PurgeNeedsItsIndex PurgeHasAPageLimit
        AppendNeverReplaces
    DeletesComeFirst BatchHasALimit BatchIsVisibleInParts
    RangeIncludesItsEnd ReadHasAPageLimit ReadIgnoresMaxBytes ReadStopsAtMaxBytes
        ReadStopsBeforeMaxBytes
    TruncateIsNotPersisted PurgeIsNotPersisted SnapshotIsNotPersisted PersistsOnlyInClose
    KeepsTheFirstSnapshot SnapshotKeepsALongerTail SnapshotHasALimit RecordLength16Bits
        RecordHasALimit
    EmptyValueIsMissing ValuesAreText ValuesAreTrimmed KeysAreCut KeysLoseTheirExtension
        StaleValueCache
    CloseKeepsTheLock WritesAfterClose
}

fn check(flaw: Option<Flaw>) -> Result<(), StorageViolation> {
    let disk = Arc::default();
    check_storage(|| Planted::open(&disk, flaw))
}

#[test]
fn the_storage_passes_without_a_planted_bug() {
    check(None).unwrap();
}

#[test]
fn each_planted_bug_is_noticed() {
    let missed = Vec::from_iter(FLAWS.iter().filter(|&&flaw| check(Some(flaw)).is_ok()));
    assert!(missed.is_empty(), "not noticed: {missed:?}");
}

#[test]
fn a_violation_names_the_operation_and_both_results() {
    let text = check(Some(Flaw::TruncateKeepsItsIndex))
        .unwrap_err()
        .to_string();
    for part in ["expected", "found", "seed 0, step", "TruncateFrom("] {
        assert!(text.contains(part), "{text}");
    }
    assert!(text.len() < 400, "{text}");
}

#[derive(Clone, Debug, Default)]
struct Data {
    log: BTreeMap<u64, Bytes>,
    meta: BTreeMap<String, Bytes>,
    snapshot: Option<Bytes>,
}

#[derive(Debug, Default)]
struct Disk {
    data: Mutex<Data>,
    is_locked: AtomicBool,
}

/// A storage that reads from memory, and copies its memory to the [`Disk`] after each batch.
#[derive(Debug)]
struct Planted {
    flaw: Option<Flaw>,
    disk: Arc<Disk>,
    memory: Mutex<Data>,
    value_cache: Mutex<BTreeMap<String, Bytes>>,
    is_closed: AtomicBool,
    opener: ThreadId,
    has_shown_empty_log: AtomicBool,
    log_was_read: Condvar,
}

impl Planted {
    fn open(disk: &Arc<Disk>, flaw: Option<Flaw>) -> Result<Self, StorageError> {
        if disk.is_locked.swap(true, Ordering::SeqCst) {
            return Err(StorageError::Locked {
                path: "disk".into(),
            });
        }
        Ok(Self {
            flaw,
            disk: Arc::clone(disk),
            memory: disk.data.lock().unwrap().clone().into(),
            value_cache: Mutex::default(),
            is_closed: AtomicBool::new(false),
            opener: thread::current().id(),
            has_shown_empty_log: AtomicBool::new(false),
            log_was_read: Condvar::new(),
        })
    }

    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn limit(&self, flaw: Flaw, limit: usize) -> usize {
        if self.has(flaw) { limit } else { usize::MAX }
    }

    fn memory(&self) -> Result<MutexGuard<'_, Data>, StorageError> {
        if self.is_closed.load(Ordering::SeqCst) {
            return Err(StorageError::Closed {
                path: self.location(),
            });
        }
        Ok(self.memory.lock().unwrap())
    }

    fn unlock(&self) {
        if !self.is_closed.swap(true, Ordering::SeqCst) {
            self.disk.is_locked.store(false, Ordering::SeqCst);
        }
    }

    fn key(&self, key: &str) -> String {
        match self.flaw {
            Some(Flaw::KeysAreCut) => key.chars().take(63).collect(),
            Some(Flaw::KeysLoseTheirExtension) => key.split('.').take(1).collect(),
            _ => key.into(),
        }
    }

    fn apply(&self, data: &mut Data, operation: &WriteOp) {
        let cut = |bytes: &Bytes, limit: usize| bytes.slice(..bytes.len().min(limit));
        match operation {
            WriteOp::Append(LogRecord { index, bytes }) => {
                let (index, bytes) = match self.flaw {
                    Some(Flaw::AppendNeverReplaces) if data.log.contains_key(index) => return,
                    Some(Flaw::Index32Bits) => (index & 0xffff_ffff, bytes.clone()),
                    Some(Flaw::RecordLength16Bits) => (*index, cut(bytes, bytes.len() & 0xffff)),
                    Some(Flaw::RecordHasALimit) => (*index, cut(bytes, 4 << 20)),
                    _ => (*index, bytes.clone()),
                };
                data.log.insert(index, bytes);
            }
            WriteOp::TruncateFrom(index) => {
                data.log
                    .split_off(&(index + u64::from(self.has(Flaw::TruncateKeepsItsIndex))));
            }
            WriteOp::PurgeThrough(index) => {
                let kept = match self.flaw {
                    Some(Flaw::PurgeNeedsItsIndex) if !data.log.contains_key(index) => return,
                    Some(Flaw::PurgeKeepsItsIndex) => *index,
                    Some(Flaw::PurgeHasAPageLimit) => {
                        data.log.keys().nth(1_000).unwrap_or(index).min(index) + 1
                    }
                    _ => index + 1,
                };
                data.log = data.log.split_off(&kept);
            }
            WriteOp::SetMeta { key, value } => {
                let value = match self.flaw {
                    Some(Flaw::ValuesAreText) => String::from_utf8_lossy(value).into_owned().into(),
                    Some(Flaw::ValuesAreTrimmed) => value.trim_ascii().to_vec().into(),
                    _ => value.clone(),
                };
                data.meta.insert(self.key(key), value);
            }
            WriteOp::SaveSnapshot(bytes) => {
                data.snapshot = Some(match (self.flaw, data.snapshot.take()) {
                    (Some(Flaw::KeepsTheFirstSnapshot), Some(old)) => old,
                    (Some(Flaw::SnapshotKeepsALongerTail), Some(old))
                        if old.len() > bytes.len() =>
                    {
                        [bytes, &old[bytes.len()..]].concat().into()
                    }
                    _ => cut(bytes, self.limit(Flaw::SnapshotHasALimit, 16 << 20)),
                });
            }
        }
    }

    fn persists(&self, operation: &WriteOp) -> bool {
        !matches!(
            (self.flaw, operation),
            (Some(Flaw::PersistsOnlyInClose), _)
                | (Some(Flaw::TruncateIsNotPersisted), WriteOp::TruncateFrom(_))
                | (Some(Flaw::PurgeIsNotPersisted), WriteOp::PurgeThrough(_))
                | (Some(Flaw::SnapshotIsNotPersisted), WriteOp::SaveSnapshot(_))
        )
    }
}

impl Storage for Planted {
    fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError> {
        let mut memory = match self.memory() {
            Err(_) if self.has(Flaw::WritesAfterClose) => return Ok(()),
            memory => memory?,
        };
        let mut batch = Vec::from_iter(batch.iter().take(self.limit(Flaw::BatchHasALimit, 4_096)));
        if self.has(Flaw::DeletesComeFirst) {
            batch.sort_by_key(|operation| matches!(operation, WriteOp::Append(_)));
        }
        for operation in &batch {
            self.apply(&mut memory, operation);
            // Waits for the overlapping read, so that the test does not depend on the scheduler.
            if self.has(Flaw::BatchIsVisibleInParts)
                && memory.log.is_empty()
                && thread::current().id() != self.opener
            {
                let is_unseen = |_: &mut Data| !self.has_shown_empty_log.load(Ordering::SeqCst);
                memory = self.log_was_read.wait_while(memory, is_unseen).unwrap();
            }
        }
        if batch.iter().any(|operation| self.persists(operation)) {
            *self.disk.data.lock().unwrap() = memory.clone();
        }
        Ok(())
    }

    fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
        let mut indexes = Vec::from_iter(self.memory()?.log.keys().copied());
        match self.flaw {
            Some(Flaw::LittleEndianOrder) => indexes.sort_by_key(|index| index.to_le_bytes()),
            Some(Flaw::DecimalOrder) => indexes.sort_by_key(|index| format!("{index:010}")),
            Some(Flaw::IndexZeroMeansEmpty) if indexes == [0] => indexes.clear(),
            _ => {}
        }
        Ok(indexes.first().copied().zip(indexes.last().copied()))
    }

    fn read_log(
        &self,
        from: u64,
        until: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, StorageError> {
        let memory = self.memory()?;
        self.has_shown_empty_log
            .store(memory.log.is_empty(), Ordering::SeqCst);
        self.log_was_read.notify_all();
        let until = until.saturating_add(u64::from(
            self.has(Flaw::RangeIncludesItsEnd) && from < until,
        ));
        let page = self.limit(Flaw::ReadHasAPageLimit, 4_096);
        let mut records = Vec::new();
        let mut total = 0;
        for (&index, bytes) in memory.log.range(from..until).take(page) {
            let is_full = match self.flaw {
                Some(Flaw::ReadIgnoresMaxBytes) => false,
                Some(Flaw::ReadStopsAtMaxBytes) => total >= max_bytes,
                Some(Flaw::ReadStopsBeforeMaxBytes) => total + bytes.len() > max_bytes,
                _ => total > max_bytes,
            };
            if is_full && !records.is_empty() {
                break;
            }
            total += bytes.len();
            records.push(LogRecord {
                index,
                bytes: bytes.clone(),
            });
        }
        Ok(records)
    }

    fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError> {
        let value = self.memory()?.meta.get(&self.key(key)).cloned();
        Ok(match self.flaw {
            Some(Flaw::EmptyValueIsMissing) => value.filter(|value| !value.is_empty()),
            Some(Flaw::StaleValueCache) => {
                let mut cache = self.value_cache.lock().unwrap();
                value.map(|value| cache.entry(key.into()).or_insert(value).clone())
            }
            _ => value,
        })
    }

    fn snapshot(&self) -> Result<Option<Bytes>, StorageError> {
        Ok(self.memory()?.snapshot.clone())
    }

    fn close(&self) {
        if self.has(Flaw::PersistsOnlyInClose) {
            *self.disk.data.lock().unwrap() = self.memory.lock().unwrap().clone();
        }
        if !self.has(Flaw::CloseKeepsTheLock) {
            self.unlock();
        }
    }

    fn location(&self) -> PathBuf {
        "disk".into()
    }
}

impl Drop for Planted {
    fn drop(&mut self) {
        self.unlock();
    }
}
