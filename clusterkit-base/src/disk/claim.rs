//! [`Claim`]: only one process at a time changes a data file, even if the lock files of its
//! directory were deleted.
//!
//! A claim is an exclusive `flock` on the file itself. That lock belongs to one handle, but a
//! process may have several handles for one file, so the process keeps a table of its locks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The device and the inode of a file.
type FileId = (u64, u64);

/// The files that this process has locked: the handle that holds the lock, and the number of
/// claims.
static LOCKED: Mutex<BTreeMap<FileId, (File, usize)>> = Mutex::new(BTreeMap::new());

/// The right of this process to change a file. The lock is released with the last claim.
#[derive(Debug)]
pub(super) struct Claim(FileId);

impl Claim {
    /// Claims `file`. Fails with [`io::ErrorKind::ResourceBusy`] if another process has claimed it.
    pub(super) fn new(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let id = (metadata.dev(), metadata.ino());
        match locked().entry(id) {
            Entry::Occupied(held) => held.into_mut().1 += 1,
            Entry::Vacant(free) => {
                let holder = file.try_clone()?;
                // Any other error means that the file system has no locks. That is tolerated here:
                // only lock files require locks.
                if let Err(TryLockError::WouldBlock) = holder.try_lock() {
                    let reason = "the file is in use by another process";
                    return Err(io::Error::new(io::ErrorKind::ResourceBusy, reason));
                }
                free.insert((holder, 1));
            }
        }
        Ok(Self(id))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut locked = locked();
        let Entry::Occupied(mut held) = locked.entry(self.0) else {
            return;
        };
        held.get_mut().1 -= 1;
        if held.get().1 == 0 {
            let (holder, _) = held.remove();
            // Closing is not enough: a child process has a copy of the handle until its `exec`.
            let _ = holder.unlock();
            // Release the table before the handle is closed: closing a deleted file frees its
            // blocks, which may take long.
            drop(locked);
        }
    }
}

fn locked() -> MutexGuard<'static, BTreeMap<FileId, (File, usize)>> {
    LOCKED.lock().unwrap_or_else(PoisonError::into_inner)
}
