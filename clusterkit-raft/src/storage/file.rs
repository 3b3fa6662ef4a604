//! [`Backend`]: access to a file of the Raft store. It frees reserved space when the disk is full,
//! and counts completed operations as progress.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clusterkit_base::disk::{Directory, DiskFile};
use clusterkit_core::planted;
use redb::{BackendError, StorageBackend};

/// The name and size of a file that only reserves disk space. It is deleted when the disk is full,
/// so that the node can still start and commit. The next start with enough space creates it again.
pub(super) const BALLAST_FILE: &str = "clusterkit.ballast";
pub(super) const BALLAST_BYTES: usize = 1 << 20;

/// An open file. It needs no locks, because the directory is locked.
#[derive(Debug)]
pub(super) struct Backend {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) directory: Arc<dyn Directory>,
    pub(super) progress: Arc<AtomicU64>,
}

impl Backend {
    /// Runs `change`. If the disk is full, deletes the ballast and runs it again.
    pub(super) fn with_space(&self, mut change: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        let error = match change() {
            Err(error) if is_full(&error) => error,
            changed => return changed,
        };
        if !self.directory.remove(BALLAST_FILE).unwrap_or(false) {
            return Err(error);
        }
        tracing::warn!(
            path = %self.directory.path().display(),
            "the disk is full: the Raft log uses its reserve, free some space"
        );
        change()
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read(offset, out)?)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.with_space(|| self.file.set_len(length))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        planted!(SkipFsync => return Ok(()));
        self.file.sync()?;
        self.progress.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.with_space(|| self.file.write(offset, data))?;
        self.progress.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

pub(super) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}
