//! [`Opened`]: redb on a file of the node's directory. `database` decides what is in it.

use std::cell::Cell;
use std::io;

use clusterkit::disk::DiskFile;
use redb::{BackendError, StorageBackend};

use crate::on_disk::records::{Fault, guarded};

/// The first byte of a leaf in redb's file format.
const LEAF: u8 = 1;

thread_local! {
    /// Whether this thread is within [`with_checked_leaves`].
    static CHECKS_LEAVES: Cell<bool> = const { Cell::new(false) };
}

/// Runs the first `commit` on a file, and refuses any malformed leaf that it reads. The commit must
/// change no table. With a malformed leaf in its list of freed pages, redb would panic again while
/// it unwinds, and so abort the process.
pub(super) fn with_checked_leaves(commit: impl FnOnce() -> Result<(), Fault>) -> Result<(), Fault> {
    CHECKS_LEAVES.set(true);
    let result = guarded(commit);
    CHECKS_LEAVES.set(false);
    result
}

/// A leaf of redb's own tables begins with its number of entries, and the offset at which each key
/// or value ends.
fn is_malformed_leaf(page: &[u8]) -> bool {
    let [LEAF, _, low, high, rest @ ..] = page else {
        return false;
    };
    let count = usize::from(u16::from_le_bytes([*low, *high]));
    let ends = rest
        .as_chunks()
        .0
        .iter()
        .take(count)
        .map(|end| u32::from_le_bytes(*end) as usize);
    ![4 + 4 * count]
        .into_iter()
        .chain(ends)
        .chain([page.len()])
        .is_sorted()
}

/// An open redb. Closing it commits once more, which may panic on a damaged page.
#[derive(Default)]
pub(super) struct Opened(Option<redb::Database>);

impl Opened {
    pub(super) fn new(file: Box<dyn DiskFile>, cache_bytes: usize) -> Result<Self, Fault> {
        let database = redb::Database::builder()
            .set_cache_size(cache_bytes)
            .create_with_backend(Backend(file))?;
        Ok(Self(Some(database)))
    }

    pub(super) fn get(&self) -> Result<&redb::Database, Fault> {
        self.0.as_ref().ok_or_else(closed)
    }

    pub(super) fn get_mut(&mut self) -> Result<&mut redb::Database, Fault> {
        self.0.as_mut().ok_or_else(closed)
    }
}

fn closed() -> Fault {
    Fault::Failed("the store could not be reopened".into())
}

impl Drop for Opened {
    fn drop(&mut self) {
        let closed = guarded(|| {
            drop(self.0.take());
            Ok(())
        });
        if let Err(fault) = closed {
            tracing::warn!(%fault, "cannot close the store; the next start treats this as a crash");
        }
    }
}

/// Gives redb a file of the node's directory.
#[derive(Debug)]
pub(super) struct Backend(pub(super) Box<dyn DiskFile>);

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        match self.0.read(offset, out) {
            // Only a damaged pointer leads past the end of the file. Return zeros, because after an
            // error redb would refuse all partitions.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => out.fill(0),
            read => read?,
        }
        if CHECKS_LEAVES.get() && is_malformed_leaf(out) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a page is malformed").into());
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(length)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(offset, data)?)
    }
}
