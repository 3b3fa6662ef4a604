//! [`FaultyStorage`]: a Raft store with faults, for the tests of `clusterkit-raft` and
//! `clusterkit`.
#![allow(dead_code, reason = "no test binary uses every fault")]

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::storage::{LogRecord, MemoryStorage, Storage, StorageError, WriteOp};

/// The longest hang. The limit lets a test terminate if it fails during a hang.
const HANG_MAX: Duration = Duration::from_secs(60);

/// A store whose writes are slow, hang or fail on demand.
#[derive(Debug, Default)]
pub(crate) struct FaultyStorage<S = MemoryStorage> {
    inner: S,
    latency: Duration,
    hangs: Mutex<bool>,
    resumed: Condvar,
    pub(crate) fails: AtomicBool,
    /// Refuses only new log entries. A follower also stores its commit index, and would stop too
    /// early if that failed.
    pub(crate) is_full: AtomicBool,
}

impl<S> FaultyStorage<S> {
    pub(crate) fn slow(inner: S, latency: Duration) -> Self {
        Self {
            inner,
            latency,
            hangs: Mutex::default(),
            resumed: Condvar::new(),
            fails: AtomicBool::default(),
            is_full: AtomicBool::default(),
        }
    }

    pub(crate) fn hang(&self, hangs: bool) {
        *self.hangs.lock().unwrap() = hangs;
        self.resumed.notify_all();
    }
}

impl<S: Storage> Storage for FaultyStorage<S> {
    fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError> {
        let (_sender, never) = mpsc::channel::<()>();
        let _ = never.recv_timeout(self.latency);
        let hangs = self.hangs.lock().unwrap();
        drop(
            self.resumed
                .wait_timeout_while(hangs, HANG_MAX, |is_hanging| *is_hanging),
        );
        if self.fails.load(Ordering::SeqCst) {
            let source = io::ErrorKind::ReadOnlyFilesystem.into();
            return Err(StorageError::of_file(&self.location(), source));
        }
        let appends = batch.iter().any(|op| matches!(op, WriteOp::Append(_)));
        if appends && self.is_full.load(Ordering::SeqCst) {
            let path = self.location();
            let source = io::ErrorKind::StorageFull.into();
            return Err(StorageError::Io { path, source });
        }
        self.inner.write(batch)
    }

    fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
        self.inner.log_bounds()
    }

    fn read_log(&self, from: u64, until: u64, max: usize) -> Result<Vec<LogRecord>, StorageError> {
        self.inner.read_log(from, until, max)
    }

    fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError> {
        self.inner.meta(key)
    }

    fn snapshot(&self) -> Result<Option<Bytes>, StorageError> {
        self.inner.snapshot()
    }

    fn close(&self) {
        self.inner.close();
    }

    fn location(&self) -> PathBuf {
        self.inner.location()
    }
}
